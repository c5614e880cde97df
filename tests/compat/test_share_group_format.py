"""A data directory and a backup with a share group open whole.

`python -m tests.compat.test_share_group_format FOLDER` wrote the archive. Never replace it.
"""

import sys
import tarfile
from pathlib import Path

import pytest

from ringlog.client import Admin
from ringlog.tools.cli import main
from tests.features.kafka import share
from tests.features.kafka.wire import KafkaBroker
from tests.fixtures.archives import unpack

ARCHIVE = Path(__file__).with_name("data_share_group.tar.xz")


def write(folder):
    """Write a group whose member holds offset 1 for the second time, and one with only settings."""
    with (
        KafkaBroker(folder, object_store=(folder / "store").as_uri()) as broker,
        broker.wire() as wire,
    ):
        broker.create_topic("t", config={"retention.ms": "-1"})
        member = share.leave_one_unfinished(wire)
        assert not member.ack(1, kind=share.RELEASE)
        assert member.take(1) == [(1, 2)]
        share.configure(wire, "unused")
        assert main(["backup", "now", "-b", broker.address]) == 0


def extract(folder):
    unpack(ARCHIVE, folder)


def test_the_member_keeps_its_lock_and_delivery_count(tmp_path):
    extract(tmp_path)
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire, Admin(broker.address) as admin:
        (stored,) = admin.describe_group("g").members
        assert share.offset_reset(wire) == "earliest"
        member = share.ShareMember(wire)
        member.member_id = stored.member_id
        assert member.fetch() == []
        assert not member.ack(1, kind=share.RELEASE)
        assert member.take(1) == [(1, 3)]


@pytest.mark.parametrize("options", [[], ["--topics", "t"]])
@pytest.mark.parametrize("prepare", [extract, write])
def test_a_backup_has_the_progress_and_the_start_setting(tmp_path, prepare, options):
    prepare(tmp_path)
    url = (tmp_path / "store").as_uri()
    with KafkaBroker(tmp_path / "target") as broker, broker.wire() as wire:
        assert main(["restore", "--from", url, "--target", broker.address, *options]) == 0
        assert share.offset_reset(wire) == "earliest"
        if not options:
            assert share.offset_reset(wire, "unused") == "earliest"
        assert share.ShareMember(wire).take(1) == [(1, 1)]


if __name__ == "__main__":
    write(source := Path(sys.argv[1]))
    with tarfile.open(ARCHIVE, "w:xz") as packed:
        for name in ("data", "store"):
            packed.add(
                source / name, name, filter=lambda one: one.replace(uname="", gname="", deep=False)
            )
