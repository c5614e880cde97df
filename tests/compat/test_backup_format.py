"""A backup in format 1 is restored.

`python -m tests.compat.test_backup_format FOLDER` wrote the archive. Never replace it.
"""

import sys
import tarfile
from pathlib import Path

from ringlog.client import Admin
from ringlog.tools.cli import main
from tests.features.backup.conftest import contents
from tests.features.backup.test_restore import work
from tests.fixtures import gaps
from tests.fixtures.archives import unpack
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

ARCHIVE = Path(__file__).with_name("data_backup_1.tar.xz")


def write(folder):
    with (
        InProcessBroker(folder, object_store=(folder / "store").as_uri()) as broker,
        Admin(broker.address) as admin,
    ):
        gaps.create(broker.address)
        gaps.compact(broker.address)
        work(broker, len(gaps.KEPT), bad={b"[b]"})
        until(lambda: admin.list_dead_letters("t", "g"))
        admin.add_user("reader")
        admin.set_password("reader", "a long password")
        admin.allow("reader", "read", topic="t")
        assert main(["backup", "now", "-b", broker.address, "--insecure"]) == 0
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        archive.add(
            folder / "store",
            "store",
            filter=lambda one: one.replace(uname="", gname="", deep=False),
        )


def test_format_1_is_restored(tmp_path, broker):
    unpack(ARCHIVE, tmp_path)
    url = (tmp_path / "store").as_uri()
    assert main(["restore", "--from", url, "--target", broker.address, "--insecure"]) == 0
    assert [record[1] for record in contents(broker)[0]] == gaps.KEPT
    with Admin(broker.address) as admin:
        (row,) = admin.describe_group("g").partitions
        assert row.gaps == ((gaps.END, row.committed),)
        assert [one.record.value for one in admin.list_dead_letters("t", "g")] == [b"[b]"]
        assert admin.list_users()[0].scram_mechanisms
        assert [one.pattern for one in admin.list_acls("reader")] == ["t"]


if __name__ == "__main__":
    write(Path(sys.argv[1]))
