"""Recognising the store, uploading to it, and deleting from it."""

import io
import json
import os
import re
import shutil
import threading

import pytest

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.expiry import expire
from ringlog.archive.formats import Checkpoint, Copy, Span, TopicBackup
from ringlog.archive.stores import open_store
from ringlog.broker.backup import uploader
from ringlog.broker.backup.continuity import WrongStore, check_store
from ringlog.client import Admin
from ringlog.registry.backup_record import BackupRecord
from ringlog.storage.portable import Place, place_of
from ringlog.tools.bench.bucket import KEYS, Bucket
from ringlog.tools.bench.scenarios.features.backup_expiry import expiry_requests
from tests.features.backup.conftest import contents
from tests.features.backup.workloads import ask, between_reads, next_checkpoint
from tests.features.metrics.scraping import get
from tests.fixtures.clients import fill, make_topic
from tests.fixtures.seaweedfs import s3_bucket
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def keys(monkeypatch):
    for name, value in KEYS.items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize(
    ("numbers", "writer", "why"),
    [
        ([4, 5], "us", None),
        ([5, 6], "us", None),
        ([8, 9], "", None),
        ([], "", "is empty"),
        ([3, 4], "us", "ends at checkpoint 4"),
        ([3, 4], "", "ends at checkpoint 4"),
        ([4, 5], "them", "does not remember"),
        ([5, 6, 7], "us", "does not remember"),
        ([6], "us", "lacks checkpoint 5"),
    ],
)
def test_only_a_store_that_continues_the_record_is_accepted(numbers, writer, why):
    record = BackupRecord(checkpoint=5, writers=("us",))
    newest = Checkpoint(max(numbers, default=0), writer=writer)
    if why is None:
        check_store(record, numbers, newest)
    else:
        with pytest.raises(WrongStore, match=why):
            check_store(record, numbers, newest)


def test_the_backup_stops_without_its_store_until_that_returns_or_is_given_up(site):
    share = site.folder / "share"
    with site.source() as source:
        make_topic(source.address, "t", 2)
        site.now(source)
    site.store.rename(share)
    with site.source() as source, Admin(source.address) as admin:
        code, text = site.run("backup", "now", "-b", source.address)
        assert (code, "the store is empty" in text, site.store.exists()) == (3, True, False)
        assert site.run("backup", "status", "-b", source.address)[0] == 1
        until(lambda: any("ringlog backup reset" in one for one in admin.cluster_status().warnings))
        share.rename(site.store)
        site.now(source)

        with between_reads(lambda: share.exists() or site.store.rename(share)):
            assert site.run("backup", "now", "-b", source.address)[0] == 3
        assert site.run("backup", "reset", "-b", source.address)[0] == 0
        with site.restored(ask(source.address)) as target:
            assert contents(target) == contents(source)


def test_a_cluster_stops_when_its_clone_has_written(site):
    with site.source() as source:
        site.now(source)
    shutil.copytree(site.folder / "source", site.folder / "clone")
    with type(source)(site.folder / "clone", object_store=site.url) as clone:
        until(lambda: ask(clone.address).checkpoint)
        site.now(clone)
    with site.source() as source:
        assert "a copy of it" in site.run("backup", "now", "-b", source.address)[1]
        assert site.run("backup", "verify", "-b", source.address)[0] == 1


def test_a_reset_shows_foreign_checkpoints_and_asks(site, monkeypatch):
    def answering(text, command, broker):
        monkeypatch.setattr("sys.stdin", io.StringIO(text))
        return site.run("backup", command, "-b", broker.address)

    with site.source() as source:
        site.now(source)
    shutil.copytree(site.folder / "source", site.folder / "clone")
    with site.source() as source:
        last = site.now(source)["checkpoint"]
        with type(source)(site.folder / "clone", object_store=site.url) as clone:
            hint = site.run("backup", "now", "-b", clone.address)[1]
            assert hint.index("a store of its own") < hint.index("backup reset")
            for answer, wanted in (("", 2), ("n\n", 1)):
                code, text = answering(answer, "reset", clone)
                assert code == wanted
                assert re.search(rf"checkpoint {last} at \S+, 0:\d\d:\d\d ago", text)
                assert "checkpoint 1 at" not in text
            assert answering("y\n", "claim", clone)[0] == 3
            assert site.now(source)["is_shared"]
            assert answering("", "reset", source)[0] == 0
            assert answering("y\n", "reset", clone)[0] == 0
            assert site.now(clone)["is_shared"]


def test_a_clone_needs_no_consent_in_an_empty_store(site):
    with site.source() as source:
        site.now(source)
    folder = shutil.copytree(site.folder / "source", site.folder / "clone")
    with type(source)(folder, object_store=(site.folder / "own").as_uri()) as clone:
        assert site.run("backup", "reset", "-b", clone.address)[0] == 0
        assert not site.now(clone)["is_shared"]


def change_owner(folder):
    for path in folder.rglob("*"):
        os.chown(path, os.getuid(), os.getgid())


def is_expiry_suspended(broker):
    page = get(str(broker.server.metrics_endpoint), "/metrics")[1]
    return bool(float(re.search(r"\nringlog_backup_expiry_suspended (\S+)", page)[1]))


@pytest.mark.parametrize(
    ("change", "is_copy"),
    [
        ("path", False),
        ("owner", False),
        ("path and owner", False),
        ("inode", False),
        ("copy", True),
        ("hard links", True),
        ("path and owner of a volume's root", True),
        ("copy that gets the same inode", True),
    ],
)
def test_only_a_copy_of_the_data_directory_stops_the_expiry(site, monkeypatch, change, is_copy):
    with monkeypatch.context() as patch:
        if change == "inode":  # some network and FUSE file systems number them anew at each mount
            patch.setattr(
                "ringlog.broker.server.place_of",
                lambda *names: Place(re.sub(r" \d+ ", " 1 ", place_of(*names).text)),
            )
        with site.source() as source:
            site.now(source)
    folder = site.folder / "source"
    other = site.folder / "other"
    if change == "path and owner" and not place_of(folder / "data", "broker.json").created_ns:
        pytest.skip("this file system does not record when a file was created")
    if "path" in change:
        folder = folder.rename(other)
    if "owner" in change:
        change_owner(folder)
    if "root" in change:  # a copy on another volume can look the same
        monkeypatch.setattr("pathlib.Path.is_mount", lambda _: True)
    if change == "copy":
        shutil.copytree(folder.rename(other), folder)
    if change == "hard links":
        folder = shutil.copytree(folder, other, copy_function=os.link)
    if change == "copy that gets the same inode":
        shutil.copytree(folder, other)
        folder = folder.rename(site.folder / "reused")
        for path in [path for path in folder.rglob("*") if path.is_file()]:
            path.unlink()
        shutil.copytree(other, folder, dirs_exist_ok=True)
    with type(source)(folder, object_store=site.url, metrics_listen="127.0.0.1:0") as broker:
        code, text = site.run("backup", "now", "--full", "-b", broker.address)
        assert (code, "deleted records stay in the store" in text) == (int(is_copy), is_copy)
        assert site.now(broker)["is_shared"] == is_copy
        assert is_expiry_suspended(broker) == is_copy
        assert site.run("backup", "claim", "--yes", "-b", broker.address)[0] == 0
        assert not is_expiry_suspended(broker)


def test_a_reset_asks_about_foreign_checkpoints_after_a_rename(site, monkeypatch):
    with site.source() as source:
        site.now(source)
    clone = shutil.copytree(site.folder / "source", site.folder / "clone")
    with type(source)(clone, object_store=site.url) as broker:
        site.now(broker)
    renamed = (site.folder / "source").rename(site.folder / "renamed")
    change_owner(renamed)
    with type(source)(renamed, object_store=site.url) as broker:
        monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
        code, text = site.run("backup", "reset", "-b", broker.address)
        assert (code, "does not remember writing" in text) == (1, True)


def test_uploads_overlap_and_no_checkpoint_lists_a_pack_that_failed(site, monkeypatch):
    create = Archive.create
    all_in_flight = threading.Barrier(3, timeout=WAIT_TIMEOUT_S)

    def fail_second(archive, key, data):
        if "/topics/" in key and not site.packs():
            all_in_flight.wait()
            if key.endswith("-001"):
                raise StoreFailed("the store is full")
        create(archive, key, data)

    monkeypatch.setattr(Archive, "create", fail_second)
    monkeypatch.setattr(uploader, "FETCH_BYTES", 1)
    monkeypatch.setattr(uploader, "PACK_BYTES", 1)
    with site.source() as source:
        site.now(source)
        make_topic(source.address, "t")
        for _ in range(3):
            fill(source.address, "t", 1)
        with site.restored(next_checkpoint(source.address, complete=True)) as target:
            assert contents(target) == contents(source)
    (failed,) = [one for one in site.checkpoints() if one.problems]
    assert [span.packs for _, span in failed.spans()] == [1]


@pytest.mark.usefixtures("keys")
def test_a_refused_deletion_is_reported_until_it_succeeds(site):
    with Bucket(site.store) as bucket:
        site.url = bucket.url
        bucket.may_delete = False
        with site.source(backup_retention_ms=1_000) as source:
            until(lambda: site.now(source)["problems"])
            assert "AccessDenied" in site.now(source)["problems"][0]
        with (
            site.source(backup_retention_ms=1_000, metrics_listen="127.0.0.1:0") as source,
            Admin(source.address) as admin,
        ):
            assert "AccessDenied" in site.now(source)["problems"][0]
            assert is_expiry_suspended(source)
            until(lambda: any("cannot delete" in one for one in admin.cluster_status().warnings))
            bucket.may_delete = True
            until(lambda: not site.now(source)["problems"])
            assert not is_expiry_suspended(source)


def test_checkpoints_continue_while_a_deletion_hangs(site, monkeypatch):
    began = threading.Event()
    released = threading.Event()
    monkeypatch.setattr(Archive, "delete", lambda *_: began.set() or released.wait())
    with site.source() as source:
        assert began.wait(WAIT_TIMEOUT_S)
        assert site.now(source)["checkpoint"] < site.now(source)["checkpoint"]
        released.set()


def test_a_write_that_met_a_conflicting_request_is_repeated(site, monkeypatch):
    store = open_store(site.url)
    attempts = [store.create, lambda *_, **__: False]
    monkeypatch.setattr(store, "create", lambda key, data: attempts.pop()(key, data=data))
    Archive(store, "cluster").create("key", b"data")
    assert store.read("key") == b"data"


@pytest.mark.parametrize("width", [1, 12])
def test_expiry_keeps_what_the_remaining_checkpoints_need(site, monkeypatch, width):
    monkeypatch.setattr("ringlog.archive.expiry.PAGE_KEYS", 1)
    archive = Archive(open_store(site.url), "cluster")
    spans = {number: Span(f"{number:0{width}}-a", 0, packs=1) for number in range(1, 14)}
    for number, span in spans.items():
        if number != 11:
            archive.create(archive.pack_key(b"t", span, 0), b"")
    for number in range(2, 13):
        copy = Copy("", 0, spans=(spans[1], spans[number - 1], spans[number]))
        newest = Checkpoint(number, number, topics=(TopicBackup("t", b"t", 0, {}, copy),))
        archive.add_checkpoint(newest)
    (site.store / archive.checkpoint_key(7)).write_bytes(b"corrupt")
    assert expire(archive, newest, 7, lambda: None) == {archive.span_prefix(b"t", spans[11])}
    assert list(archive.ascending()) == list(range(6, 13))
    assert {one.number for one in archive.packs()} == spans.keys() - {2, 3, 4, 11}


def test_expiry_deletes_nothing_from_a_store_that_was_swapped(site):
    archive = Archive(open_store(site.url), "cluster")
    for number in (1, 2):
        archive.add_checkpoint(Checkpoint(number, number, writer="them"))
    with pytest.raises(StoreFailed, match="another store"):
        expire(archive, Checkpoint(2, 2, writer="us"), 3, lambda: None)
    assert list(archive.ascending()) == [1, 2]


@pytest.mark.long
@pytest.mark.usefixtures("keys")
def test_ten_times_the_checkpoints_take_at_most_twice_the_requests(tmp_path):
    few, many = (expiry_requests(tmp_path / str(count), count) for count in (2_016, 20_160))
    assert many <= 2 * few


def test_the_backup_of_a_dead_cluster_is_shown_until_it_is_deleted(site):
    with site.source() as source:
        make_topic(source.address, "t", 2)
        dead = site.now(source)["cluster_id"]
    (site.store / "unrelated").mkdir()
    with type(source)(site.folder / "new", object_store=site.url) as new:
        until(lambda: dead in site.run("backup", "status", "-b", new.address)[1])
        rows = json.loads(site.run("backup", "list", "--from", site.url, "--json")[1])
        assert sorted((one["cluster_id"] == dead, one["topics"]) for one in rows) == [
            (0, 0),
            (1, 1),
        ]
        delete = ("backup", "delete", "-b", new.address, "--yes", "--cluster")
        for other in ("unrelated", "..", ""):
            assert "holds no backup" in site.run(*delete, other)[1]
        assert "may still be running" in site.run(*delete, dead)[1]
        assert site.run(*delete, dead, "--force")[0] == 0
        assert not (site.store / dead).exists()
        until(lambda: not site.now(new)["notes"])


@pytest.mark.peers
def test_a_bucket_with_object_lock_and_versions(site, tmp_path, monkeypatch):
    with s3_bucket(tmp_path / "s3", monkeypatch, "-withLock") as site.url:
        with site.source(backup_retention_ms=1_000) as source, Admin(source.address) as admin:
            for name in ("t", "u", "gone"):
                make_topic(source.address, name, 2)
            archive = Archive(open_store(site.url), site.now(source)["cluster_id"])
            admin.delete_topic("gone")
            until(lambda: site.now(source) and len(list(archive.packs())) == 2)
            first, second = archive.packs()
            assert list(archive.packs(after=first.key)) == [second]
            status = next_checkpoint(source.address)
            assert ("versioning" in status.notes[0], status.problems) == (True, ())
            with site.restored(status) as target:
                assert contents(target) == contents(source)
        words = ("--from", site.url, "--cluster", archive.cluster_id, "--force", "--yes")
        assert "noncurrent versions" in site.run("backup", "delete", *words)[1]
        assert not archive.exists()
