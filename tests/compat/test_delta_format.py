"""A Delta table of release 0.6.0 is continued from its offsets.

`python -m tests.compat.test_delta_format FOLDER` wrote the archive's contents. Never replace it.
"""

import subprocess
import sys
from pathlib import Path

import polars

from ringlog.client import Admin, BatchProducer
from ringlog.tools.cli import main
from tests.fixtures.broker import InProcessBroker

ARCHIVE = Path(__file__).with_name("data_delta.tar.xz")


def send_and_export(folder, value):
    with InProcessBroker(folder) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", config={"retention.ms": "-1"}, exist_ok=True)
        with BatchProducer(broker.address) as producer:
            producer.send("t", value)
        assert main(["export", "t", f"{folder}/table", "--format=delta", "-b", broker.address]) == 0


def test_only_new_records_are_appended(tmp_path):
    subprocess.run(["tar", "-xf", ARCHIVE, "-C", tmp_path], check=True)
    send_and_export(tmp_path, b'{"n": 2}')
    assert sorted(polars.read_delta(str(tmp_path / "table"))["n"]) == [1, 2]


if __name__ == "__main__":
    send_and_export(Path(sys.argv[1]), b'{"n": 1}')
