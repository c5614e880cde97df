"""A cluster continues only its own history, and an older store loses only what it lacks."""

import shutil
import time
from contextlib import suppress

import pytest

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.broker.tiering.reads import FAILURE_MS
from ringlog.client import Admin
from ringlog.client.errors import PartitionDamaged
from ringlog.storage.portable import Place
from tests.features.backup.conftest import contents, flip
from tests.features.backup.workloads import ask, next_checkpoint
from tests.features.tiering.conftest import (
    alter,
    create,
    expire_all,
    fetch,
    fill,
    offload,
    packs,
    problems,
    rounds_until,
    rows,
    start,
    value_of,
)
from tests.fixtures.broker import InProcessBroker


@pytest.fixture
def records(site):
    """The contents of a stopped broker's topic, which is mostly in the store."""
    with start(site) as broker:
        create(broker)
        fill(broker, range(300))
        offload(broker)
        return contents(broker)


def staging(site, **settings):
    folder = shutil.copytree(site.folder / "source", site.folder / "staging")
    return InProcessBroker(
        folder, object_store=site.url, retention_check_interval_ms=50, **settings
    )


def reset(site, broker):
    code, text = site.run("backup", "reset", "--yes", "--timeout", 60, "-b", broker.address)
    return code, " ".join(text.split())


def claim(site, broker):
    assert site.run("backup", "claim", "--yes", "-b", broker.address)[0] == 0


def accept(site, broker):
    code, text = site.run("backup", "accept-loss", "t", "--yes", "-b", broker.address)
    assert code == 0, text
    time.sleep(FAILURE_MS / 1000)
    return text


def test_the_retention_of_a_copy_deletes_nothing_from_the_original(site, records):
    with staging(site) as copy:
        alter(copy, {"retention.ms": "1"})
        rounds_until(copy, lambda: all(row.log_start == 300 for row in rows(copy)))
        site.now(copy)
    with start(site, backup_retention_ms=1000) as broker:
        assert contents(broker) == records
        assert reset(site, broker)[0] == 0
        expire_all(site, broker)
    with start(site) as broker, site.target() as target:
        site.restore(target)
        assert contents(broker) == contents(target) == records


@pytest.mark.parametrize("expires", [pytest.param(False, marks=pytest.mark.long), True])
def test_the_records_of_a_copy_are_listed_and_never_served(site, records, expires):
    with staging(site, backup_retention_ms=1000 if expires else 10**8) as copy:
        fill(copy, range(300, 400), word=b"staging")
        offload(copy)
        if expires:
            claim(site, copy)
            expire_all(site, copy)
    with start(site, backup_retention_ms=1000) as broker:
        fill(broker, range(300, 440))
        code, text = reset(site, broker)
        assert (code, "offsets 300 to 399 of t-0" in text) == (3, True)
        expire_all(site, broker)
        assert "gave up 200 offsets" in accept(site, broker)
        offload(broker)
        rounds_until(broker, lambda: not packs(site, b"<staging"))
        found = [one[4] for one in contents(broker)[0]]
        assert found == [value_of(p, n) for p in (0, 1) for n in range(440)]


@pytest.mark.parametrize("sign", ["copied or moved", "has tried to use the store"])
def test_a_clone_deletes_nothing_that_the_original_needs(site, monkeypatch, request, sign):
    is_snapshot = sign != "copied or moved"
    if is_snapshot:
        monkeypatch.setattr("ringlog.broker.server.place_of", lambda *_: Place("the same"))
    records = request.getfixturevalue("records")
    before = packs(site)
    with staging(site, backup_retention_ms=1000) as clone:
        site.now(clone)
        if is_snapshot:
            with start(site) as broker:
                assert site.run("backup", "now", "-b", broker.address)[0] == 3
        alter(clone, {"retention.ms": "1"})
        rounds_until(clone, lambda: all(row.log_start == 300 for row in rows(clone)))
        expired_ms = site.now(clone)["time_ms"] + 2_000
        rounds_until(clone, lambda: ask(clone.address).time_ms > expired_ms)
        assert sign in problems(clone)
    assert set(packs(site)) >= set(before)
    with start(site) as broker:
        assert reset(site, broker)[0] == 0
        assert contents(broker) == records
        assert not ask(broker.address).is_shared


def test_what_a_copy_has_deleted_from_the_store_is_reported(site, records):
    with staging(site, backup_retention_ms=1000) as copy:
        claim(site, copy)
        alter(copy, {"retention.ms": "1"})
        rounds_until(copy, lambda: not packs(site))
    with start(site) as broker:
        assert reset(site, broker)[0] == 3
        assert "offsets 0 to " in problems(broker)
        with pytest.raises(PartitionDamaged):
            fetch(broker, 0)


@pytest.mark.parametrize("has_clone", [False, True])
def test_a_registry_that_went_back_takes_up_the_history_that_the_logs_rely_on(
    site, records, has_clone
):
    data = site.folder / "source" / "data"
    old = {name: (data / name).read_bytes() for name in ("registry.json", "backup.json")}
    with start(site) as broker:
        fill(broker, range(300, 500))
        offload(broker)
        before = contents(broker)
    if has_clone:
        with staging(site) as clone:
            alter(clone, {"retention.ms": "1"})
            rounds_until(clone, lambda: all(row.log_start == 500 for row in rows(clone)))
            site.now(clone)
    for name, text in old.items():
        (data / name).write_bytes(text)
    with start(site) as broker:
        assert reset(site, broker)[0] == 0
        assert contents(broker) == before


def go_back(site, config):
    """Upload more records, and then put back the earlier store. Return the topic's contents."""
    older = shutil.copytree(site.store, site.folder / "older")
    with start(site) as broker:
        alter(broker, config)
        fill(broker, range(300, 500))
        site.now(broker)
        if config["local.retention.bytes"] != "-2":
            offload(broker)
        before = contents(broker)
    site.store.rename(site.folder / "newer")
    older.rename(site.store)
    return before


def put_back(site, name):
    """Give the store the objects of the history that only the store in this folder has."""
    for part in ("packs", "catalogues"):
        for path in (site.folder / name).glob(f"*/history/*/{part}/*"):
            with suppress(FileExistsError):
                (site.store / path.relative_to(site.folder / name)).hardlink_to(path)


def test_an_older_store_gets_the_difference_from_the_disks(site, records):
    before = go_back(site, {"local.retention.bytes": "-2"})
    with start(site) as broker, site.target() as target:
        assert reset(site, broker)[0] == 0
        site.restore(target)
        assert contents(broker) == contents(target) == before


@pytest.mark.parametrize("is_put_back", [pytest.param(False, marks=pytest.mark.long), True])
def test_what_only_a_newer_store_had_is_ordinary_damage(site, records, is_put_back):
    before = go_back(site, {"local.retention.bytes": "20000"})[0]
    with start(site, backup_retention_ms=1000) as broker:
        end = rows(broker)[0].local_start
        code, text = reset(site, broker)
        assert (code, f"offsets 300 to {end - 1} of t-0" in text) == (3, True)
        assert value_of(0, 299) in fetch(broker, 299)
        with pytest.raises(PartitionDamaged, match=f"300 to {end - 1}"):
            fetch(broker, 300)
        if is_put_back:
            (newer,) = site.folder.glob("newer/*/history/*")
            (folder,) = site.store.glob("*/history/*")
            for part in ("packs", "catalogues"):
                expire_all(site, broker)
                shutil.copytree(newer / part, folder / part, dirs_exist_ok=True)
            rounds_until(broker, lambda: not ask(broker.address).losses)
        else:
            accept(site, broker)
            before = [one for one in before if not 300 <= one[1] < end]
        expire_all(site, broker)
        assert not site.now(broker)["problems"]
        assert contents(broker)[0] == before


@pytest.mark.parametrize("returns", ["its repair", "the pack"])
def test_an_older_store_lacks_a_pack_that_the_newer_one_had_repaired(site, returns):
    with start(site) as broker:
        create(broker, local_retention_bytes=-2)
        fill(broker, range(300))
        site.now(broker)
    (pack,) = packs(site, value_of(0, 101))
    aside = pack.rename(site.folder / "aside")
    before = go_back(site, {"local.retention.bytes": "20000"})
    with start(site, backup_retention_ms=1000) as broker:
        assert reset(site, broker)[0] == 3
        if returns == "the pack":
            aside.rename(pack)
            rounds_until(broker, lambda: len(ask(broker.address).losses) == 1)
        put_back(site, "newer")
        rounds_until(broker, lambda: not ask(broker.address).losses)
        expire_all(site, broker)
        assert not site.now(broker)["problems"]
        assert contents(broker) == before
        oldest = pack.parent.parent / "catalogues" / f"{1:012}"
        rounds_until(broker, lambda: not oldest.exists())  # no placeholder holds up the expiry


def test_a_store_that_went_back_twice_is_healed_by_both_lost_catalogues(site, records):
    before = go_back(site, {"local.retention.bytes": "20000"})
    older = shutil.copytree(site.store, site.folder / "older")
    with start(site) as broker:
        assert reset(site, broker)[0] == 3
        (first,) = ask(broker.address).losses
    site.store.rename(site.folder / "between")
    older.rename(site.store)
    with start(site) as broker:
        assert reset(site, broker)[0] == 3
        put_back(site, "between")
        rounds_until(broker, lambda: ask(broker.address).losses[0].objects == first.objects)
        put_back(site, "newer")
        rounds_until(broker, lambda: not ask(broker.address).losses)
        assert not site.now(broker)["problems"]
        assert contents(broker) == before


@pytest.mark.parametrize("returns", ["healed", "newer"])
def test_a_store_goes_back_to_the_middle_of_a_recovery(site, records, returns):
    before = go_back(site, {"local.retention.bytes": "20000"})
    with start(site) as broker:
        assert reset(site, broker)[0] == 3
        awaited = ask(broker.address).losses[0].objects[0]
    middle = shutil.copytree(site.store, site.folder / "middle")
    put_back(site, "newer")
    with start(site, backup_retention_ms=1000) as broker:
        rounds_until(broker, lambda: not any(site.store.glob(f"{awaited}*")))
    site.store.rename(site.folder / "healed")
    middle.rename(site.store)
    with start(site) as broker:
        assert reset(site, broker)[0] == 3
        put_back(site, returns)
        rounds_until(broker, lambda: not ask(broker.address).losses)
        assert not site.now(broker)["problems"]
        assert contents(broker) == before


@pytest.mark.parametrize("is_noticed", [False, pytest.param(True, marks=pytest.mark.long)])
def test_an_older_store_has_a_corrupt_pack_that_the_newer_one_had_repaired(site, is_noticed):
    with start(site) as broker:
        create(broker, local_retention_bytes=-2)
        fill(broker, range(300))
        site.now(broker)
    (pack,) = packs(site, value_of(0, 101))
    flip(pack, value_of(0, 101))
    before = go_back(site, {"local.retention.bytes": "20000"})
    with start(site, backup_retention_ms=1000) as broker:
        assert reset(site, broker)[0] == 3
        if is_noticed:
            with pytest.raises(PartitionDamaged):
                fetch(broker, 101)
            rounds_until(broker, lambda: len(ask(broker.address).losses) == 2)
        put_back(site, "newer")
        rounds_until(broker, lambda: not pack.exists())
        expire_all(site, broker)
        assert not site.now(broker)["problems"]
        assert contents(broker) == before


def test_a_history_goes_on_in_an_empty_store_once_its_loss_is_accepted(site, records):
    shutil.rmtree(site.store)
    with start(site) as broker:
        end = rows(broker)[0].local_start
        assert reset(site, broker)[0] == 3
        assert f"gave up {2 * end} offsets" in accept(site, broker)
        assert not site.now(broker)["problems"]
        assert packs(site, value_of(0, end))


def test_nothing_is_published_before_a_checkpoint_has_it(site, records, monkeypatch):
    def refuse(*_):
        raise StoreFailed("no checkpoints")

    monkeypatch.setattr(Archive, "add_checkpoint", refuse)
    with start(site) as broker:
        stored = rows(broker)[0].remote_bytes
        fill(broker, range(300, 400))
        while not packs(site, value_of(0, 399)):
            site.run("backup", "now", "--timeout", 1, "-b", broker.address)
        assert (rows(broker)[0].remote_bytes, rows(broker)[0].local_start <= 300) == (stored, True)


def test_an_upload_that_is_behind_can_be_restored(site, monkeypatch):
    with start(site) as broker:
        create(broker, partitions=1, local_retention_bytes=0)
        site.now(broker)
        fill(broker, range(2000), [0])
        allowance = "ringlog.broker.backup.agent.BackupAgent.allowance"
        monkeypatch.setattr(allowance, lambda _: lambda _bytes: False)
        next_checkpoint(broker.address)
        offloaded = rounds_until(broker, lambda: rows(broker)[0].local_start)
    with site.target() as target:
        assert "not complete" in site.restore(target, code=1)
        assert len(contents(target)[0]) >= offloaded


def test_tiering_that_a_copy_turned_on_first_is_another_history(site):
    with start(site) as broker:
        create(broker, partitions=1, remote_storage_enable="false")
        fill(broker, range(100), [0])
        site.now(broker)
    with staging(site) as copy:
        alter(copy, {"remote.storage.enable": "true"})
        fill(copy, range(100, 200), [0], word=b"staging")
        offload(copy)
    with start(site) as broker, Admin(broker.address) as admin:
        fill(broker, range(100, 400), [0])
        admin.delete_records("t", 0, 200)
        before = contents(broker)
        assert reset(site, broker)[0] == 0
        alter(broker, {"remote.storage.enable": "true"})
        offload(broker)
        assert not any(b"staging" in one[4] for one in contents(broker)[0])
        assert contents(broker) == before


def test_a_topic_that_a_copy_has_deleted_keeps_its_history(site, records):
    with staging(site) as copy, Admin(copy.address) as admin:
        admin.delete_topic("t")
        rounds_until(copy, lambda: any(site.store.glob("*/history/retired/*")))
    with start(site, backup_retention_ms=1000) as broker:
        assert reset(site, broker)[0] == 0
        expire_all(site, broker)
        assert not any(site.store.glob("*/history/retired/*"))
        assert contents(broker) == records
