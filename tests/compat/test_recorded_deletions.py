"""A pair at feature level 3 opens, and its mirror repeats the deletions that the primary recorded.

`python -m tests.compat.test_recorded_deletions FOLDER` wrote the archive. Never replace it.
"""

import sys
import tarfile
from pathlib import Path

from tests.features.mirror.test_reconciling import catch_up, consume
from tests.fixtures import gaps
from tests.fixtures.archives import unpack
from tests.fixtures.clients import make_topic
from tests.fixtures.mirror import Pair

ARCHIVE = Path(__file__).with_name("data_recorded_deletions.tar.xz")


def write(folder):
    with Pair(folder) as pair:
        first = pair.first
        make_topic(first.address, "gone", 1)
        gaps.create(first.address, ["xx", "a"])
        gaps.compact(first.address)
        consume(first, "t", "readers", 2)
        first.admin.add_user("leaver")
        catch_up(first.client, pair.second.client, copies_access=True)
        first.admin.delete_topic("gone")
        first.admin.delete_group("readers")
        first.admin.remove_user("leaver")
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        for name in ("first/data", "second/data"):
            archive.add(
                folder / name, name, filter=lambda one: one.replace(uname="", gname="", deep=False)
            )


def test_the_recorded_deletions_reach_the_standby(tmp_path):
    unpack(ARCHIVE, tmp_path)
    with Pair(tmp_path) as pair:
        admin = pair.second.admin

        def found():
            return ["gone" in admin.list_topics(), admin.list_groups(), admin.list_users()]

        assert all(found())
        catch_up(pair.first.client, pair.second.client)
        assert not any(found())
        assert pair.second.values("t") == [b"[x]", b"[a]"]


if __name__ == "__main__":
    write(Path(sys.argv[1]))
