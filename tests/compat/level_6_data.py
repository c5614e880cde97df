"""Write and check what release 0.6.0 can store beyond `sample_data`. Do not change the sample.

Its histories, Delta tables and ACLs have archives of their own. To write this one, copy this folder
into a checkout of the release, and run there:

    python -m tests.compat.level_6_data data_0_6_0.tar.xz
"""

import asyncio
import sys
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path
from unittest import mock

from ringlog.client import Admin, Consumer, ImportJob
from ringlog.queue import PulsingBackend
from ringlog.tools.cli import main
from tests.compat import sample_data
from tests.compat.level_4_data import KEPT
from tests.features.backup.workloads import values
from tests.fixtures.broker import InProcessBroker

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""
NUMBERS = [b"%d" % number for number in range(3000)]
GAP = 1000


def import_files(folder, address, *added):
    for topic, *options in (["lines"], ["rows", "--format", "csv", "--csv-as-json"]):
        words = ["produce", topic, str(folder / topic), "--job", "nightly", *added, *options]
        assert main([*words, "-b", address]) == 0


def write_jobs(folder):
    """Leave the positions of a log, a CSV file, a finished part and an unfinished one."""

    def interrupted():
        yield from NUMBERS
        raise OSError

    for name, text in (("lines/app.log", "a\nb\nunfini"), ("rows/day=1/a.csv", "id\n1\n")):
        (folder / name).parent.mkdir(parents=True)
        (folder / name).write_text(text)
    with InProcessBroker(folder) as broker, Admin(broker.address) as admin:
        for topic in ("lines", "rows", "parts"):
            admin.create_topic(topic, partitions=1, config=KEPT)
        import_files(folder, broker.address)
        with ImportJob("parts", "backfill", broker.address) as job:
            job.send_many("done", [b"first"])
            with suppress(OSError), mock.patch("ringlog.client.jobs.writer.COMMIT_INTERVAL_MS", 0):
                job.send_many("half", interrupted(), NUMBERS)


def check_jobs(folder, address):
    (folder / "lines/app.log").write_text("a\nb\nunfinished\n")
    (folder / "rows/day=1/a.csv").write_text("id\n1\n2\n")
    import_files(folder, address, "--files-are=logs", "--format=bytes")
    assert values(address, "lines") == [b"a", b"b", b"unfinished"]
    assert values(address, "rows") == [b'{"id":"%d","day":1}' % number for number in (1, 2)]
    with ImportJob("parts", "backfill", address) as job:
        assert job.is_done("done")
        assert job.send_many("half", NUMBERS, NUMBERS) == len(NUMBERS) - 1024
    assert values(address, "parts") == [b"first", *NUMBERS]


async def put_and_count(address, number):
    """Add a record to a queue, and read each by its position, which does not count a gap."""
    backend = PulsingBackend(0, "", bootstrap_servers=address, topic="q")
    try:
        await backend.put_batch([{"id": number}])
        return [row["id"] for count in range(5) for row in await backend.get(1, count)]
    finally:
        await backend.close()


def write_gap(folder):
    """Leave a queue that was restored with `--offset-gap`."""
    with tempfile.TemporaryDirectory() as lost:
        url = Path(lost, "store").as_uri()
        with (
            InProcessBroker(Path(lost), object_store=url) as source,
            InProcessBroker(folder) as target,
            Admin(source.address) as admin,
        ):
            asyncio.run(put_and_count(source.address, 0))
            admin.alter_topic("q", KEPT)
            assert main(["backup", "now", "-b", source.address]) == 0
            words = ["restore", "--from", url, "--target", target.address]
            assert main([*words, "--offset-gap", str(GAP)]) == 0
            asyncio.run(put_and_count(target.address, 1))


def check_gap(address):
    assert asyncio.run(put_and_count(address, 2)) == [0, 1, 2]
    with Consumer(bootstrap_servers=address) as consumer:
        assert [record.offset for record in consumer.replay("q")] == [0, GAP + 1, GAP + 2]


def write(folder):
    with InProcessBroker(folder) as broker:
        sample_data.write(broker.address)
    write_jobs(folder / "jobs")
    write_gap(folder / "gap")


def check(folder, **settings):
    """Assert that the jobs continue where they stopped, and that the gap is still known."""
    with InProcessBroker(folder / "jobs", **settings) as broker:
        check_jobs(folder / "jobs", broker.address)
    with InProcessBroker(folder / "gap", **settings) as broker:
        check_gap(broker.address)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=lambda one: one.replace(uname="", gname="", deep=False))
