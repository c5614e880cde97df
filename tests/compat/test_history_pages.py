"""Lists of release 0.6.0 move to pages, and pages of format 5 open.

`python -m tests.compat.test_history_pages FOLDER ARCHIVE` wrote both archives, the first under
release 0.6.0. Each has the tiered topic `t` and the ordinary topic `plain`. Never replace them.
"""

import shutil
import sys
import tarfile
import threading
from pathlib import Path

import pytest

from ringlog.storage.fs.object_folder import ObjectFolder
from tests.compat.test_backup_index_2 import unpacked
from tests.features.backup.conftest import Site, contents
from tests.features.tiering import conftest as tiering
from tests.features.tiering.conftest import create, fill, offload, start, value_of, values_in
from tests.fixtures import clients

WHOLE_LISTS = Path(__file__).with_name("data_history_long_1.tar.xz")
PAGES = Path(__file__).with_name("data_history_2.tar.xz")
SPANS = 7
EXPECTED = [(p, n, value_of(p, n)) for p in (0, 1) for n in range(20 * SPANS)]


def write(folder, path):
    site = Site(folder, None)
    for number in range(SPANS):  # each start begins a span
        with start(site, disk_reserve_bytes=0) as broker:
            if not number:
                create(broker)
                clients.make_topic(broker.address, "plain")
            fill(broker, range(20 * number, 20 * number + 20))
            clients.fill(broker.address, "plain", 1)
            offload(broker)
            offload(broker)
    with tarfile.open(path, "w:xz") as archive:
        for one in (site.store, folder / "source"):
            archive.add(one, one.name, filter=lambda it: it.replace(uname="", gname="", deep=False))


@pytest.fixture(autouse=True)
def quick_rounds(monkeypatch):
    monkeypatch.setattr("ringlog.broker.backup.agent.PAUSE_S", 0.02)


def check_restore(site, name="target"):
    with site.target(name) as target:
        site.restore(target)
        assert values_in(contents(target)[0]) == EXPECTED
        assert len(contents(target, "plain")[0]) == SPANS


def check_after_expiry(site):
    with start(site, backup_retention_ms=1000) as broker:
        # The data directory is a copy, in which nothing expires without this.
        assert site.run("backup", "claim", "--yes", "-b", broker.address)[0] == 0
        tiering.expire_all(site, broker)
        assert values_in(contents(broker)[0]) == EXPECTED
        assert not site.now(broker)["problems"]
    assert len(tiering.pages(site)) == 4
    assert site.run("backup", "verify", "--from", site.url)[0] == 0


@pytest.mark.parametrize("archive", [WHOLE_LISTS, PAGES], ids=["whole", "pages"])
def test_both_formats_are_restored_and_continued(tmp_path, capfd, archive):
    site = unpacked(archive, tmp_path, capfd)
    assert bool(tiering.pages(site)) == (archive == PAGES)
    check_restore(site)
    check_after_expiry(site)
    check_restore(site, "later")


def test_the_migration_survives_a_kill_at_each_write(tmp_path, capfd, monkeypatch):
    site = unpacked(WHOLE_LISTS, tmp_path / "site", capfd)
    images, store, is_done = [], ObjectFolder.create, threading.Event()

    def create_and_copy(folder, key, data):
        """Keep what a kill after this write would leave. Only the round changes these files."""
        is_new = store(folder, key, data)
        if is_new and not is_done.is_set():
            image = unpacked(WHOLE_LISTS, tmp_path / str(len(images)), capfd)
            shutil.copytree(site.store, image.store, dirs_exist_ok=True)
            for name in ("source/data/registry.json", "source/data/backup.json"):
                shutil.copy(site.folder / name, image.folder / name)
            images.append(image)
            if "/spares/" in key and tiering.pages(site):
                is_done.set()
        return is_new

    monkeypatch.setattr(ObjectFolder, "create", create_and_copy)
    with start(site) as broker:
        tiering.rounds_until(broker, is_done.is_set)
    assert len(images) >= 8
    for image in images:
        check_after_expiry(image)


if __name__ == "__main__":
    write(Path(sys.argv[1]), Path(sys.argv[2]))
