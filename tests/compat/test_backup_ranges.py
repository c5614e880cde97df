"""Backups of a redrive with 1,200 gaps: one that release 0.8.0 has cut, and a whole one.

`python -m tests.compat.test_backup_ranges FOLDER PROGRAM` wrote the archive, where PROGRAM is the
`ringlog` command of release 0.8.0. Never replace it.
"""

import sys
import tarfile
from pathlib import Path

import pytest

from ringlog.tools.cli import main
from ringlog.tools.launch.broker_process import BrokerProcess
from tests.features.backup.conftest import Site
from tests.fixtures.archives import unpack
from tests.fixtures.redrive_gaps import leave_gaps, pending

ARCHIVE = Path(__file__).with_name("data_backup_ranges.tar.xz")
GAPS = 1_200


def without_owner(entry):
    entry.uname = entry.gname = ""
    return entry


def write(folder, old_program):
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        for name, program in (("cut", old_program), ("whole", Path(sys.prefix, "bin/ringlog"))):
            site = Site(folder / name, None)
            site.folder.mkdir(parents=True)
            broker = BrokerProcess(site.folder, ("--object-store", site.url), program=[program])
            broker.start()
            try:
                leave_gaps(broker.address, GAPS)
                assert main(["backup", "now", "-b", broker.address]) == 0
            finally:
                broker.stop()
            archive.add(site.store, f"{name}/{site.store.name}", filter=without_owner)


def test_all_ranges_are_restored(tmp_path, broker, capfd):
    unpack(ARCHIVE, tmp_path)
    Site(tmp_path / "whole", capfd).restore(broker)
    assert pending(broker.address) == list(range(0, 2 * GAPS, 2))


@pytest.mark.parametrize("options", [(), ("--topics", "t")])
def test_a_cut_backup_is_restored_and_its_group_is_named(tmp_path, broker, capfd, options):
    unpack(ARCHIVE, tmp_path)
    site = Site(tmp_path / "cut", capfd)
    for dry_run in (("--dry-run",), ()):
        text = site.restore(broker, *options, *dry_run, code=1)
        assert "the progress of group 'g.redrive' in" in text
        assert "may be pending again" in text
    assert pending(broker.address) == [*range(0, 2_000, 2), *range(2_000, 2 * GAPS)]


if __name__ == "__main__":
    write(Path(sys.argv[1]), sys.argv[2])
