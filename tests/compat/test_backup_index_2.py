"""A backup with spare checkpoints and version 2 of the packs' index survives damage.

`python -m tests.compat.test_backup_index_2 FOLDER` wrote the archive. Never replace it.
"""

import sys
import tarfile
from pathlib import Path

from ringlog.registry.backup_record import BackupRecord, Damage
from ringlog.registry.zookeeper import znodes
from ringlog.tools.cli import main
from tests.features.backup.conftest import Site, contents, flip
from tests.fixtures import archives, gaps

ARCHIVE = Path(__file__).with_name("data_backup_index_2.tar.xz")


def write(folder):
    site = Site(folder, None)
    with site.source(disk_reserve_bytes=0) as broker:
        gaps.create(broker.address, "abc")
        assert main(["backup", "now", "-b", broker.address]) == 0
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        archive.add(
            site.store,
            site.store.name,
            filter=lambda one: one.replace(uname="", gname="", deep=False),
        )


def unpacked(archive, tmp_path, capfd):
    archives.unpack(archive, tmp_path)
    return Site(tmp_path, capfd)


def test_the_spare_and_the_second_index_are_read(tmp_path, broker, capfd):
    site = unpacked(ARCHIVE, tmp_path, capfd)
    assert site.run("backup", "verify", "--from", site.url)[0] == 0
    max(site.store.glob("*/checkpoints/*")).unlink()
    (pack,) = site.packs()
    pack.write_bytes(bytes(20) + pack.read_bytes()[20:])
    flip(pack, b"[b]")
    assert "offsets 1 to 1" in site.restore(broker, "--skip-damaged", code=6)
    assert [record[3] for record in contents(broker)[0]] == [b"a", b"c"]


def test_a_damaged_pack_of_release_0_4_0_is_left_out_whole(tmp_path, broker, capfd):
    site = unpacked(ARCHIVE.with_name("data_backup_2.tar.xz"), tmp_path, capfd)
    flip(next(one for one in site.packs() if b"aborted" in one.read_bytes()), b"aborted")
    assert "t-0 lacks the offsets 1 to" in site.restore(broker, "--skip-damaged", code=6)
    assert [record[4] for record in contents(broker)[0]] == [b"0"]


def test_the_znode():
    data = b'{"format":1,"checkpoint":7,"complete_ms":5,"is_off":true,"checked_key":"k",'
    data += b'"checked_ms":4,"damage":[{"key":"d","cause":"corrupt","needed_ms":3}]}'
    expected = BackupRecord(1, 7, (), "", 5, True, (Damage("d", "corrupt", 3),), "k", 4)
    assert znodes.decode(znodes.BACKUP, data, BackupRecord) == expected


if __name__ == "__main__":
    write(Path(sys.argv[1]))
