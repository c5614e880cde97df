"""The mount point of an unmounted share takes writes and returns them, but is not the store."""

import shutil
from contextlib import closing

import pytest

from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import BackupRequest
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.fs.object_folder import ObjectFolder
from tests.features.backup.conftest import contents, flip
from tests.features.backup.workloads import ask
from tests.features.tiering.conftest import (
    TIERED,
    alter,
    create,
    fill,
    offload,
    packs,
    problems,
    rounds_until,
    rows,
    start,
    value_of,
)
from tests.fixtures.waiting import until


def unmount_once(site, monkeypatch, *, from_write, until_write):
    """Unmount the store between the next writes of keys with these parts. Return those to come."""
    mount_point, to_come = ObjectFolder(str(site.folder / "mount point")), [from_write, until_write]

    def redirect(name):
        method = getattr(ObjectFolder, name)

        def call(store, key, *rest):
            if name == "create" and to_come and to_come[0] in key:
                del to_come[0]
            # A controller that has noticed lists the checkpoints. The share is back by then.
            if name == "under" and key.endswith("checkpoints") and len(to_come) == 1:
                to_come.clear()
            return method(mount_point if len(to_come) == 1 else store, key, *rest)

        monkeypatch.setattr(ObjectFolder, name, call)

    for name in ("create", "read", "read_range", "under"):
        redirect(name)
    return to_come


@pytest.mark.parametrize("from_write", ["/packs/", "/catalogues/"])
def test_a_catalogue_in_the_mount_point_is_not_published(site, monkeypatch, from_write):
    with start(site) as broker:
        create(broker)
        site.now(broker)
        fill(broker, range(120))
        to_come = unmount_once(site, monkeypatch, from_write=from_write, until_write="/spares/")
        offload(broker)
        assert not to_come
    with start(site) as broker:
        assert len(contents(broker)[0]) == 240


def test_a_span_is_not_replaced_by_one_in_the_mount_point(site, monkeypatch):
    with start(site) as broker:
        create(broker, partitions=1)
        fill(broker, range(120), partitions=[0])
        offload(broker)
        (pack,) = packs(site, value_of(0, 119))
        flip(pack, value_of(0, 119))
        to_come = unmount_once(site, monkeypatch, from_write="/packs/", until_write="/catalogues/")
        report = BackupRequest(damaged=((str(pack.relative_to(site.store)), "corrupt"),))
        with closing(Client(ClientConfig((broker.address,)))) as client:
            client.call(AT_CONTROLLER, report, timeout_ms=20_000)
        rounds_until(broker, lambda: not to_come and packs(site, value_of(0, 119)))
    with start(site) as broker:
        assert len(contents(broker)[0]) == 120


def test_a_checkpoint_in_the_mount_point_does_not_stop_the_backup(site, monkeypatch):
    write, lost = ObjectFolder.create, []

    def lose_both_copies(store, key, data):
        if key.split("/")[1] in {"checkpoints", "spares"} and len(lost) < 2:
            lost.append(key)
            return True
        return write(store, key, data)

    with start(site) as broker:
        site.now(broker)
        monkeypatch.setattr(ObjectFolder, "create", lose_both_copies)
        site.now(broker)
        assert lost
        assert ask(broker.address).checkpoint <= site.checkpoints()[-1].number


def test_unmounts_during_two_consecutive_checkpoints_do_not_stop_the_backup(site):
    with start(site) as broker:
        site.now(broker)
        for _ in range(2):
            with pytest.MonkeyPatch.context() as patch:
                to_come = unmount_once(site, patch, from_write="/checkpoints/", until_write="never")
                reported = site.now(broker)["checkpoint"]
            assert not to_come
            assert reported <= site.checkpoints()[-1].number
        assert not site.now(broker)["problems"]


@pytest.mark.parametrize("left", [{"checkpoints"}, {"spares"}, {"checkpoints", "spares"}])
def test_a_mount_point_with_copies_of_a_checkpoint_is_not_taken_for_the_store(site, left):
    mount_point, write, to_come = site.folder / "mount point", ObjectFolder.create, set(left)

    def divert(store, key, data):
        if (folder := key.split("/")[1]) in to_come:
            to_come.remove(folder)
            store = ObjectFolder(str(mount_point))
        return write(store, key, data)

    with start(site) as broker, pytest.MonkeyPatch.context() as patch:
        site.now(broker)
        patch.setattr(ObjectFolder, "create", divert)
        site.now(broker)
        assert not to_come
    share = site.store.rename(site.folder / "share")
    mount_point.rename(site.store)
    with start(site) as broker:
        until(lambda: ask(broker.address).stopped_ms)
    site.store.rename(mount_point)
    share.rename(site.store)
    with start(site) as broker:
        assert not site.now(broker)["problems"]


def test_packs_without_their_catalogue_let_no_segment_go(site):
    with start(site) as broker:
        create(broker, partitions=1, local_retention_bytes=50_000)
        fill(broker, range(200), partitions=[0])
        site.now(broker)
        until(lambda: rows(broker)[0].local_start)
        shutil.rmtree(*site.store.glob("*/history/*/catalogues"))
        alter(broker, TIERED)
        until(lambda: "bytes of topic t wait" in problems(broker))
        assert rows(broker)[0].size_bytes >= 50_000
