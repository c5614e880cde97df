"""Write and check what release 0.8.0 can store beyond `sample_data`. Do not change the sample.

Its backup record has an archive of its own. To write this one, copy this folder into a checkout of
the release, and run there:

    python -m tests.compat.level_8_data data_0_8_0.tar.xz
"""

import sys
import tarfile
import tempfile
from pathlib import Path

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.cli import main
from tests.compat import sample_data
from tests.compat.level_4_data import KEPT
from tests.features.backup.workloads import values
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""

LETTERS = 200
RING_PARTITIONS = {b"user-0": 1, b"user-2": 5, b"user-8": 2, b"user-12": 4}


def import_logs(folder, address):
    options = ["--job", "nightly", "--files-are", "logs", "--format=csv", "--csv-as-json"]
    assert main(["produce", "rows", str(folder / "logs"), *options, "-b", address]) == 0


def write_job(folder, address):
    """Leave the position of a CSV log whose header is only in a file that is gone."""
    log = folder / "logs/app.csv"
    log.parent.mkdir()
    log.write_text("a;b\n1;2\n")
    import_logs(folder, address)
    rotated = log.rename(log.with_name("app.csv.1"))
    log.write_text("3;4\n")
    import_logs(folder, address)
    rotated.unlink()


def write_redrive(admin, address):
    """Leave the progress of a filtered redrive, whose batches are larger than before 0.8.0."""
    with BatchProducer(address, raise_on_failure=True) as producer:
        producer.send_many("numbers", map(str, range(LETTERS)))
    with Consumer("numbers", group_id="g", bootstrap_servers=address) as consumer:
        consumer.run(lambda record: consumer.reject(record, "no"), until_end=True)
    until(lambda: admin.count_dead_letters("numbers", "g") == LETTERS)
    admin.alter_topic("numbers.g.dlq", KEPT)
    assert admin.redrive("numbers", "g", match=lambda one: one.offset % 2).redriven == LETTERS // 2


def write_scheduled(admin, address):
    """Leave scheduled records that the ring partitioner places when they are due."""
    with BatchProducer(address, partitioner="ring") as producer:
        for key in RING_PARTITIONS:
            producer.schedule("later", b"due", key, delay_ms=60_000).result()
    assert len(admin.list_scheduled("later")) == len(RING_PARTITIONS)


def write(folder):
    with InProcessBroker(folder) as broker:
        sample_data.write(broker.address)
    with InProcessBroker(folder / "new") as broker, Admin(broker.address) as admin:
        for topic, partitions in {"rows": 1, "numbers": 1, "later": 6}.items():
            admin.create_topic(topic, partitions=partitions, config=KEPT)
        write_job(folder / "new", broker.address)
        write_redrive(admin, broker.address)
        write_scheduled(admin, broker.address)


def check(folder, **settings):
    """Assert that the job and the redrive continue, and that the scheduled records arrive."""
    with (
        InProcessBroker(folder / "new", **settings) as broker,
        Admin(broker.address) as admin,
        Consumer(bootstrap_servers=broker.address) as reader,
    ):
        with (folder / "new/logs/app.csv").open("a") as log:
            log.write("5;6\n")
        import_logs(folder / "new", broker.address)
        rows = [b'{"a":"%d","b":"%d"}' % (number, number + 1) for number in (1, 3, 5)]
        assert values(broker.address, "rows") == rows

        assert admin.redrive("numbers", "g", only_this_group=False).redriven == LETTERS // 2
        copies = [int(one.value) for one in reader.replay("numbers", start={0: LETTERS})]
        assert copies == [*range(1, LETTERS, 2), *range(0, LETTERS, 2)]

        until(lambda: len(list(reader.replay("later"))) == len(RING_PARTITIONS))
        assert {one.key: one.partition for one in reader.replay("later")} == RING_PARTITIONS


def without_owner(entry):
    entry.uname = entry.gname = ""
    return entry


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=without_owner)
