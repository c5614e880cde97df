"""Write and check what release 0.12.0 can store beyond `sample_data`. Do not change the sample.

To write the archive, copy this folder into a checkout of the release, and run there:

    python -m tests.compat.level_12_data data_0_12_0.tar.xz
"""

import sys
import tarfile
import tempfile
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, OffsetOutOfRange
from ringlog.tools.cli import main
from tests.compat import sample_data
from tests.compat.level_4_data import KEPT
from tests.compat.level_8_data import without_owner
from tests.features.backup.workloads import values
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.mirror import Pair
from tests.fixtures.waiting import until

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""

TIME_MS = 1_700_000_000_000
GAP = 10**10
WIDE = 100
"""The restore of a topic with this many partitions stores a setting of over 1,024 characters."""


def send(address, topic, numbers, **options):
    with BatchProducer(address) as producer:
        for number in numbers:
            producer.send(topic, b"%d" % number, timestamp_ms=TIME_MS + number, **options).result(
                30
            )


def import_rows(folder, address):
    words = ["produce", "rows", str(folder / "rows.csv"), "--job", "hourly", "--files-are=logs"]
    assert main([*words, "-b", address]) == 0


def work_off(address, group_id, handler, **options):
    with Consumer("numbers", group_id=group_id, bootstrap_servers=address) as consumer:
        consumer.run(handler, until_end=True, **options)


def write_rewind(admin, address):
    """Leave a group that reads its dead letter's original again, and so must skip the copy."""
    send(address, "numbers", range(3))
    options = {"group_id": "rewound", "bootstrap_servers": address, "retry_order": "continue"}
    with Consumer("numbers", **options) as consumer:
        consumer.run(lambda one: one.offset == 1 and consumer.reject(one), until_end=True)
    until(lambda: admin.count_dead_letters("numbers", "rewound") == 1)
    admin.alter_topic("numbers.rewound.dlq", KEPT)
    assert admin.redrive("numbers", "rewound").redriven == 1
    admin.reset_group("rewound", "numbers", "earliest")


def write_gaps(folder, admin, address):
    """Leave a backup with a deleted time, and its restore with gaps and a long setting."""
    store = (folder / "store").as_uri()
    with (
        tempfile.TemporaryDirectory() as root,
        InProcessBroker(Path(root), object_store=store) as source,
        Admin(source.address) as there,
    ):
        there.create_topic("wide", partitions=WIDE, config=KEPT)
        send(source.address, "wide", range(3), partition=0)
        there.delete_records("wide", 0, 1)
        assert main(["backup", "now", "-b", source.address]) == 0
        # The second restore then stores end offsets with eleven digits.
        there.delete_topic("wide")
        restore(folder, source.address, "--topics", "wide")
        assert main(["backup", "now", "-b", source.address]) == 0
    restore(folder, address)
    assert max(map(len, admin.describe_topic("wide").config.values())) > 1024


def restore(folder, address, *options):
    words = ["restore", "--from", (folder / "store").as_uri(), "--target", address]
    assert main([*words, "--offset-gap", str(GAP), *options]) == 0


def write_promotion(folder):
    """Leave a site that was promoted by force, with a gap in its log and in its lineage."""
    with Pair(folder) as pair:
        pair.first.admin.create_topic("t", partitions=1, config=KEPT)
        send(pair.first.address, "t", range(2))
        pair.copy("t")
        pair.lose_first()
        send(pair.second.address, "t", [2])


def check_promotion(folder, **settings):
    with (
        InProcessBroker(folder / "second", **settings) as broker,
        Admin(broker.address) as admin,
        Consumer(bootstrap_servers=broker.address) as reader,
    ):
        send(broker.address, "t", [3])
        [(start, end)] = admin.describe_topic("t").partitions[0].gaps
        assert start == 2
        assert [one.offset for one in reader.replay("t")] == [0, 1, end, end + 1]


def write(folder):
    with InProcessBroker(folder) as broker:
        sample_data.write(broker.address)
    write_promotion(folder / "sites")
    new = folder / "new"
    with InProcessBroker(new) as broker, Admin(broker.address) as admin:
        write_gaps(new, admin, broker.address)
        for topic in ("numbers", "doubled", "rows"):
            admin.create_topic(topic, partitions=1, config=KEPT)
        write_rewind(admin, broker.address)
        work_off(broker.address, "doubler", lambda one: one.value * 2, output="doubled")
        (new / "rows.csv").write_text("a;b\n1;x\n")
        import_rows(new, broker.address)


def check_gaps(address):
    with Admin(address) as admin, Consumer(bootstrap_servers=address) as reader:
        first, *others = admin.describe_topic("wide").partitions
        assert first.gaps == ((3, 3 + GAP), (3 + GAP, 3 + 2 * GAP))
        assert [one.gaps for one in others] == [((0, GAP), (GAP, 2 * GAP))] * (WIDE - 1)
        kept = reader.replay("wide", TIME_MS + 1, require_complete=False)
        assert [one.value for one in kept] == [b"1", b"2"]
        with pytest.raises(OffsetOutOfRange, match="restored from a backup"):
            list(reader.replay("wide", TIME_MS + 1))
        with pytest.raises(OffsetOutOfRange, match=r"times up to .*20\.000Z"):
            list(reader.replay("wide", TIME_MS))


def check(folder, **settings):
    """Assert that the groups and the job continue, and that the gaps and deleted times are kept."""
    check_promotion(folder / "sites", **settings)
    new = folder / "new"
    with InProcessBroker(new, **settings) as broker, Admin(broker.address) as admin:
        check_gaps(broker.address)

        seen = []
        work_off(broker.address, "rewound", lambda one: seen.append(one.offset))
        assert seen == [0, 1, 2]
        assert admin.describe_group("rewound").settings["retry_order"] == "continue"

        send(broker.address, "numbers", [3])
        work_off(broker.address, "doubler", lambda one: one.value * 2, output="doubled")
        assert values(broker.address, "doubled") == [b"00", b"11", b"22", b"33"]

        with (new / "rows.csv").open("a") as file:
            file.write("2;y\n")
        import_rows(new, broker.address)
        assert values(broker.address, "rows") == [b'{"a":"1","b":"x"}', b'{"a":"2","b":"y"}']
    with InProcessBroker(folder / "restored", **settings) as broker:
        restore(new, broker.address)
        check_gaps(broker.address)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=without_owner)
