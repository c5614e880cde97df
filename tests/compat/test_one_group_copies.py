"""Keys that release 0.2.0 left only as one-group copies reach every group after an upgrade.

That release wrote the archive, with `python -m tests.compat.test_one_group_copies FOLDER`.
"""

import sys
import tarfile
from pathlib import Path

from ringlog.client import Admin, Consumer
from ringlog.storage.records.batch import iter_batches
from tests.fixtures import gaps
from tests.fixtures.archives import unpack
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

ARCHIVE = Path(__file__).with_name("data_one_group_0_2_0.tar.xz")


def drain(broker, group_id, handler):
    with Consumer("t", group_id=group_id, bootstrap_servers=broker.address, max_attempts=1) as one:
        one.run(handler, until_end=True)


def write(folder):
    with InProcessBroker(folder) as broker, Admin(broker.address) as admin:
        gaps.create(broker.address, ["abc"])
        drain(broker, "g", lambda record: 1 / (record.key == b"b"))
        admin.redrive("t", "g", only_this_group=True)
        admin.compact_topic("t")
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        archive.add(
            folder / "data", "data", filter=lambda one: one.replace(uname="", gname="", deep=False)
        )


def test_copies_without_originals_become_ordinary_records(tmp_path):
    def epochs():
        data = (tmp_path / f"data/t-0/{0:020}.log").read_bytes()
        return [header.producer_epoch for _, header in iter_batches(data)]

    unpack(ARCHIVE, tmp_path)
    assert epochs() == [-1, 2**15 - 1]
    seen = []
    with InProcessBroker(tmp_path) as broker:
        until(lambda: epochs() == [-1, -1])
        drain(broker, "other", lambda record: seen.append((record.offset, record.key)))
    assert seen == [(1, b"b"), (3, b"a"), (4, b"c")]


if __name__ == "__main__":
    write(Path(sys.argv[1]))
