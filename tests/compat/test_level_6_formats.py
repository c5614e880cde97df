"""ACLs for dead letters and checkpoints with a steady time, as feature level 6 first stored them.

`python -m tests.compat.test_level_6_formats FOLDER` wrote the archive's contents. Never replace it.
"""

import subprocess
import sys
from pathlib import Path

from ringlog.client import Admin
from ringlog.tools.cli import main
from tests.features.backup.workloads import values
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic

ARCHIVE = Path(__file__).with_name("data_dead_letter_rights.tar.xz")


def write(folder):
    with (
        InProcessBroker(folder, object_store=(folder / "store").as_uri()) as broker,
        Admin(broker.address) as admin,
    ):
        make_topic(broker.address, "t", 2)
        admin.add_user("billing")
        admin.allow("billing", "purge,redrive", topic="t")
        assert main(["backup", "now", "-b", broker.address]) == 0


def test_the_rules_are_in_the_registry_and_in_the_backup(tmp_path):
    subprocess.run(["tar", "-xf", ARCHIVE, "-C", tmp_path], check=True)
    with InProcessBroker(tmp_path) as stored, InProcessBroker(tmp_path / "new") as restored:
        url = (tmp_path / "store").as_uri()
        assert main(["restore", "--from", url, "--target", restored.address, "--insecure"]) == 0
        assert len(values(restored.address, "t")) == 2
        for broker in (stored, restored):
            with Admin(broker.address) as admin:
                assert [one.operation for one in admin.list_acls()] == ["purge", "redrive"]


if __name__ == "__main__":
    write(Path(sys.argv[1]))
