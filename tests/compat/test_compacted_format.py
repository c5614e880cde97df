"""A data directory with a compacted partition, in format 2, opens with all its contents.

The archive was written by `python -m tests.compat.test_compacted_format FOLDER`. Never replace it.
"""

import sys
import tarfile
from pathlib import Path

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.integrity.verify import verify_data_directory
from tests.fixtures.archives import unpack
from tests.fixtures.broker import InProcessBroker

ARCHIVE = Path(__file__).with_name("data_compacted.tar.xz")
KEPT = {"retention.ms": -1}


def write(folder):
    """Write thinned batches, empty batches with and without a producer, and a kept tombstone."""
    with (
        InProcessBroker(folder) as broker,
        Admin(broker.address) as admin,
        BatchProducer(broker.address, compression="lz4", linger_ms=1000) as producer,
    ):
        admin.create_topic("plain", config=KEPT)
        producer.send("plain", b"value")
        config = {"cleanup.policy": "compact", "delete.retention.ms": 2**53}
        admin.create_topic("prices", config=config)
        for number in range(20):
            for key in (b"a", b"b", b"first" if number == 0 else b"a"):
                producer.send("prices", b"%0100d" % number, key=key)
            producer.flush()
        producer.send("prices", None, key=b"b").result(10)
        admin.compact_topic("prices")
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        archive.add(
            folder / "data", "data", filter=lambda one: one.replace(uname="", gname="", deep=False)
        )


def extract(folder):
    unpack(ARCHIVE, folder)


def test_broker_opens_a_compacted_partition(tmp_path):
    extract(tmp_path)
    reports = verify_data_directory(RealDirectory(tmp_path / "data"))
    assert [report.findings for report in reports] == [[], []]
    with InProcessBroker(tmp_path) as broker, Consumer(bootstrap_servers=broker.address) as reader:
        records = [(one.offset, one.key, one.value) for one in reader.replay("prices")]
    assert records == [(2, b"first", b"%0100d" % 0), (59, b"a", b"%0100d" % 19), (60, b"b", None)]
    assert b'"format":2' in (tmp_path / "data/prices-0/start-state").read_bytes()
    assert b'"format":1' in (tmp_path / "data/plain-0/start-state").read_bytes()


if __name__ == "__main__":
    write(Path(sys.argv[1]))
