"""Write and check what release 0.11.0 can store beyond `sample_data`. Do not change the sample.

To write the archive, copy this folder into a checkout of the release, and run there:

    python -m tests.compat.level_11_data data_0_11_0.tar.xz
"""

import sys
import tarfile
import tempfile
from pathlib import Path

import msgspec

from ringlog.client import Admin, BatchProducer
from ringlog.tools.cli import main
from tests.compat import sample_data
from tests.compat.level_4_data import KEPT
from tests.compat.level_8_data import without_owner
from tests.features.backup.workloads import values
from tests.fixtures.avro_files import avro_file
from tests.fixtures.broker import InProcessBroker

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""

ROWS = [("int" if n % 2 else "long", n) for n in range(300)]
REPEATED = [b"the same line " * 400_000]
"""This compresses so well that the release stores it as padded gzip."""


def import_avro(folder, address):
    options = ["--job", "hourly", "--files-are", "deliveries", "--avro-union-names"]
    return main(["produce", "avro", str(folder / "rows.avro"), *options, "-b", address])


def write_job(folder, address):
    """Leave a position inside an Avro file that was cut off, and whose branches are named."""
    whole = avro_file(["int", "long"], ROWS, sync_interval=100)
    (folder / "rows.avro").write_bytes(whole[:-30])
    (folder / "rows.rest").write_bytes(whole[-30:])
    assert import_avro(folder, address) == 2
    assert 0 < len(values(address, "avro")) < len(ROWS)


def write(folder):
    with InProcessBroker(folder) as broker:
        sample_data.write(broker.address)
    with InProcessBroker(folder / "new") as broker, Admin(broker.address) as admin:
        admin.create_topic("avro", partitions=1, config=KEPT)
        admin.create_topic("repeated", config=KEPT | {"max.message.bytes": 8_000_000})
        write_job(folder / "new", broker.address)
        with BatchProducer(broker.address, compression="zstd") as producer:
            for value in REPEATED:
                producer.send("repeated", value)


def check(folder, **settings):
    """Assert that the job continues, and that the padded batch is read."""
    new = folder / "new"
    with (new / "rows.avro").open("ab") as file:
        file.write((new / "rows.rest").read_bytes())
    with InProcessBroker(new, **settings) as broker:
        assert import_avro(new, broker.address) == 0
        stored = [msgspec.json.decode(value) for value in values(broker.address, "avro")]
        assert stored == [{"-type": branch, "value": n} for branch, n in ROWS]
        assert values(broker.address, "repeated") == REPEATED


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=without_owner)
