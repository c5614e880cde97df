"""Write and check what release 0.10.0 can store beyond `sample_data`. Do not change the sample.

To write the archive, copy this folder into a checkout of the release, and run there:

    python -m tests.compat.level_10_data data_0_10_0.tar.xz
"""

import io
import os
import sys
import tarfile
import tempfile
from contextlib import redirect_stdout
from pathlib import Path
from unittest import mock

import msgspec

from ringlog.client import Admin
from ringlog.tools.cli import main
from tests.compat import sample_data
from tests.compat.level_4_data import KEPT
from tests.compat.level_8_data import without_owner
from tests.features.backup.workloads import values
from tests.fixtures.avro_files import avro_file, record
from tests.fixtures.broker import InProcessBroker

TOPICS = []
"""What this adds to the directory of `sample_data`: nothing, because it has its own."""

ROWS = [{"n": n} for n in range(1000, 1300)]
KCAT_LINE = b'{"ts":1700000000000,"headers":["h","1"],"key":"k","payload":"%d"}\n'


def import_avro(folder, address, *options):
    words = ["produce", "avro", str(folder / "rows.avro"), "--job", "hourly", *options]
    return main([*words, "-b", address])


def import_dump(folder, address):
    options = ["--job", "hourly", "--files-are", "logs", "--format", "kcat"]
    return main(["produce", "kcat", str(folder / "dump.json"), *options, "-b", address])


def write_jobs(folder, address):
    """Leave a position inside an Avro file that was cut off, and one in a dump of kcat."""
    whole = avro_file(record(n="long"), ROWS, codec="deflate", sync_interval=200)
    (folder / "rows.avro").write_bytes(whole[:-30])
    (folder / "rows.rest").write_bytes(whole[-30:])
    assert import_avro(folder, address) == 2
    assert 0 < len(values(address, "avro")) < len(ROWS)

    (folder / "dump.json").write_bytes(KCAT_LINE % 1)
    assert import_dump(folder, address) == 0


def write(folder):
    with InProcessBroker(folder) as broker:
        sample_data.write(broker.address)
    with InProcessBroker(folder / "new") as broker, Admin(broker.address) as admin:
        for topic in ("avro", "kcat"):
            admin.create_topic(topic, partitions=1, config=KEPT)
        write_jobs(folder / "new", broker.address)
    with mock.patch.dict(os.environ, XDG_CONFIG_HOME=str(folder / "config")):
        assert main(["context", "add", "eu.prod", "-b", "127.0.0.1:1", "--confirm"]) == 0


def check(folder, **settings):
    """Assert that both jobs continue, and that the context still demands confirmation."""
    new = folder / "new"
    with (new / "rows.avro").open("ab") as file:
        file.write((new / "rows.rest").read_bytes())
    with (new / "dump.json").open("ab") as file:
        file.write(KCAT_LINE % 2)
    with InProcessBroker(new, **settings) as broker:
        assert import_avro(new, broker.address, "--files-are=logs") == 0
        assert values(broker.address, "avro") == [msgspec.json.encode(row) for row in ROWS]
        assert import_dump(new, broker.address) == 0
        assert values(broker.address, "kcat") == [b"1", b"2"]

    with (
        mock.patch.dict(os.environ, XDG_CONFIG_HOME=str(folder / "config")),
        redirect_stdout(io.StringIO()) as printed,
    ):
        assert main(["context", "list", "--json"]) == 0
    assert msgspec.json.decode(printed.getvalue()) == [
        {"name": "eu.prod", "bootstrap_servers": "127.0.0.1:1", "credentials": "", "confirm": True}
    ]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, tarfile.open(sys.argv[1], "w:xz") as tar:
        write(Path(root))
        for path in sorted(Path(root).iterdir()):
            tar.add(path, path.name, filter=without_owner)
