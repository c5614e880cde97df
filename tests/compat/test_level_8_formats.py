"""The backup's record with its anchor and the places of data directories, as 0.8.0 first stored it.

`python -m tests.compat.test_level_8_formats FOLDER` wrote the archive's contents. Never replace it.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from ringlog.tools.cli import main
from tests.features.backup.workloads import values
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic

ARCHIVE = Path(__file__).with_name("data_backup_record_8.tar.xz")


def broker_in(folder):
    return InProcessBroker(folder, object_store=(folder / "store").as_uri())


def write(folder):
    with broker_in(folder) as broker:
        make_topic(broker.address, "t", 2)
        assert main(["backup", "now", "-b", broker.address]) == 0


@pytest.fixture
def stored(tmp_path):
    subprocess.run(["tar", "-xf", ARCHIVE, "-C", tmp_path], check=True)
    return tmp_path


def test_the_backup_continues_and_knows_that_its_directory_is_a_copy(stored, capsys):
    with broker_in(stored) as broker, InProcessBroker(stored / "new") as restored:
        make_topic(broker.address, "later", 3)
        main(["backup", "now", "-b", broker.address])
        assert "ringlog backup claim" in "".join(capsys.readouterr())
        url = (stored / "store").as_uri()
        assert main(["restore", "--from", url, "--target", restored.address]) == 0
        assert [len(values(restored.address, topic)) for topic in ("t", "later")] == [2, 3]


if __name__ == "__main__":
    write(Path(sys.argv[1]))
