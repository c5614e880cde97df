"""The cluster notices a backup that is damaged or has stopped."""

import errno
import threading
from contextlib import closing

import pytest

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.selection import find_archive
from ringlog.archive.store_errors import BucketError
from ringlog.broker.backup.checker import MIN_OBJECT_BYTES, Checker
from ringlog.broker.backup.rounds import Round
from ringlog.broker.runtime.backup_state import BackupState, unit_of
from ringlog.client import Admin
from ringlog.client.errors import InvalidRequest
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import BackupRequest, BackupStatus
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.fs.object_folder import ObjectFolder
from ringlog.testing import LocalCluster
from tests.features.backup.conftest import contents, flip
from tests.features.backup.test_damage import three_rounds
from tests.features.backup.workloads import ask
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

OFTEN = {"backup_retention_ms": 7_000, "backup_check_bytes_per_second": 1 << 30}


def problems(broker):
    with Admin(broker.address) as admin:
        return [str(one) for one in admin.cluster_status().problems if one.kind == "backup"]


def refuse(*_):
    raise StoreFailed("the store is full")


def fail_packs(monkeypatch, error):
    chunks = ObjectFolder.chunks

    def fail(folder, key):
        if "/topics/" in key:
            raise error
        return chunks(folder, key)

    monkeypatch.setattr(ObjectFolder, "chunks", fail)


def test_what_verify_finds_is_a_problem_until_it_is_copied_again(site, monkeypatch):
    settings = {"backup_check_bytes_per_second": 0}
    with site.source(**settings) as source:
        pack = three_rounds(site, source)[0]
        flip(pack, b"[b]")
        with monkeypatch.context() as patch:
            patch.setattr(Round, "run", refuse)
            code, text = site.run("backup", "verify", "-b", source.address)
            assert (code, "copies again" in text) == (6, True)
            code, text = site.run("backup", "status", "-b", source.address)
            assert (code, f"{pack.name}: the object is corrupt" in text) == (1, True)
            assert any("damaged objects" in one for one in problems(source))
            until(lambda: "full" in str(ask(source.address).problems))
            assert site.run("backup", "now", "-b", source.address, "--timeout", 0)[0] == 1
        expected = contents(source)
        until(lambda: pack.name in (site.folder / "source/data/backup.json").read_text())
    with site.source(**settings) as source, site.target() as target:
        status = site.now(source)
        assert (status["problems"], status["checked_ms"], problems(source)) == ([], 0, [])
        assert "only older checkpoints" in status["notes"][0]
        site.restore(target)
        assert contents(target) == expected


def test_the_controller_finds_and_replaces_a_corrupt_object_by_itself(site):
    with site.source(**OFTEN) as source, site.target() as target:
        pack = three_rounds(site, source)[1]
        flip(pack, b"[e]")
        until(lambda: any(pack.name in note for note in ask(source.address).notes))
        assert site.run("backup", "status", "-b", source.address)[0] == 0
        site.restore(target)
        assert contents(target) == contents(source)


@pytest.fixture
def checking(site):
    """A checker for a stopped broker's backup, its state, and the pauses that it has made."""
    with site.source() as source:
        three_rounds(site, source)
    newest, state, pauses = site.checkpoints()[-1], BackupState(), []
    state.units = frozenset([str(newest.number), *(span.name for _, span in newest.spans())])
    archive = find_archive(site.url, None)
    checker = Checker(archive, state, MIN_OBJECT_BYTES, pause=pauses.append, now_ms=lambda: 7)
    return lambda: checker.run_pass(lambda: newest), state, pauses


def test_a_pass_keeps_its_rate_and_continues_where_it_was(site, checking):
    run_pass, state, pauses = checking
    run_pass()
    assert (sum(pauses), state.damage, state.checked_ms) == (5, {}, 7)
    first = site.packs()[0]
    first.unlink()
    state.checked_key = str(first.relative_to(site.store))
    run_pass()
    assert (sum(pauses), state.damage) == (7, {})
    run_pass()
    assert "the object is missing" in state.damaged(listed=True)[0]


def test_an_object_that_is_always_refused_is_damaged_unless_the_store_is_gone(
    site, checking, monkeypatch
):
    run_pass, state, _ = checking
    share = site.store.rename(site.folder / "share")
    with pytest.raises(StoreFailed):
        run_pass()
    assert state.damage == {}
    share.rename(site.store)
    fail_packs(monkeypatch, OSError("500 Internal Server Error"))
    run_pass()
    assert "Internal Server Error" in state.damaged(listed=True)[0]


def test_a_pack_that_expires_while_it_is_read_is_not_damage(checking, monkeypatch):
    run_pass, state, _ = checking
    chunks = ObjectFolder.chunks

    def expire_first(folder, key):
        if "/topics/" in key:
            state.units -= {unit_of(key)}
            folder.delete([key])
        return chunks(folder, key)

    monkeypatch.setattr(ObjectFolder, "chunks", expire_first)
    run_pass()
    assert (state.damage, state.checked_ms) == ({}, 7)


def test_one_bad_read_is_not_damage(checking, monkeypatch):
    run_pass, state, _ = checking
    chunks, garbled = ObjectFolder.chunks, [iter([b"garbled on the way"])]
    monkeypatch.setattr(
        ObjectFolder, "chunks", lambda *both: garbled.pop() if garbled else chunks(*both)
    )
    run_pass()
    assert (garbled, state.damage) == ([], {})


@pytest.mark.parametrize(
    "error", [BucketError("timed out", "wait"), OSError(errno.ETIMEDOUT, "timed out")]
)
def test_a_slow_store_is_a_problem_but_nothing_is_copied_again(site, monkeypatch, error):
    monkeypatch.setattr("ringlog.broker.backup.checker.RETRY_S", 0)
    with site.source(**OFTEN, backup_interval_ms=1_000) as source:
        packs = three_rounds(site, source)
        with monkeypatch.context() as patch:
            fail_packs(patch, error)
            until(lambda: "cannot be read back" in str(problems(source)))
            status = site.now(source)
            assert ("timed out" in status["problems"][0], status["notes"]) == (True, [])
        until(lambda: not problems(source))
        assert site.packs() == packs


def test_a_report_must_be_about_this_clusters_backup(site):
    with site.source() as source, closing(Client(ClientConfig((source.address,)))) as client:
        ours = site.now(source)["cluster_id"] + "/probe"
        for damaged in ([("other/probe", "")], [(ours, "two\nlines")], [(ours, "")] * 1_001):
            with pytest.raises(InvalidRequest):
                client.call(AT_CONTROLLER, BackupRequest(damaged=damaged)).expect(BackupStatus)
        assert ask(source.address).notes == ()


def test_a_backup_that_has_lost_its_setting_is_a_problem_until_it_is_turned_off(site):
    with site.source() as source:
        first = site.now(source)["checkpoint"]
        assert "still makes the backup" in site.run("backup", "off", "-b", source.address)[1]
    for _ in range(2):
        with InProcessBroker(site.folder / "source") as source:
            assert "ringlog backup off" in until(lambda: problems(source))[0]
            code, text = site.run("backup", "status", "-b", source.address)
            assert (code, "has no object_store" in text) == (3, True)
            assert site.run("backup", "off", "-b", source.address)[0] == 0
            until(lambda: not problems(source))
        with InProcessBroker(site.folder / "source") as source:
            until(lambda: ask(source.address).is_off)
            assert problems(source) == []
        with site.source() as source:
            assert site.now(source)["checkpoint"] > first


def test_a_store_that_hangs_from_the_start_is_a_problem(site, monkeypatch):
    with site.source() as source:
        site.now(source)
    released = threading.Event()
    monkeypatch.setattr(Archive, "ascending", lambda _: released.wait() and refuse())
    with site.source(backup_interval_ms=1_000) as source:
        try:
            assert "no recent complete checkpoint" in until(lambda: problems(source))[0]
        finally:
            released.set()


@pytest.mark.cluster
def test_a_cluster_remembers_its_backup_when_its_controller_has_no_store(site, tmp_path):
    with LocalCluster(1, directory=tmp_path / "cluster", object_store=site.url) as cluster:
        site.now(cluster)
    with LocalCluster(1, directory=tmp_path / "cluster") as cluster:
        assert "has no object_store" in until(lambda: problems(cluster))[0]
        assert site.run("backup", "off", "-b", cluster.address)[0] == 0
        until(lambda: not problems(cluster))
