"""The cases in which expiry keeps a pack that neither its oldest nor its newest catalogue lists."""

import pytest
from msgspec.structs import replace

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.expiry import expire
from ringlog.archive.formats import Checkpoint, Copy, Page, Span, TopicBackup
from ringlog.archive.lineage import checksum_of
from ringlog.archive.stores import open_store
from ringlog.registry.history import HistoryRecord

HISTORY = Copy("1-a", 0, history=1, catalogue=5)
ORDINARY = Copy("1-a", 0)
PAGE = Span("000000000001-pageb", 0, packs=2, page=Page(1, "0", "1"))
GROWING = Span("000000000001-a", 0, packs=1, history=1)


@pytest.fixture
def is_kept(tmp_path_factory):
    return lambda *copies: outlasts_expiry(tmp_path_factory.mktemp("store"), *copies)


def outlasts_expiry(folder, oldest, newest, published=None):
    archive = Archive(open_store(folder.as_uri()), "cluster")
    key = archive.pack_key(b"t", replace(GROWING, history=newest.history), 1)
    archive.create(key, b"records")
    for number, copy in enumerate((oldest, newest), 1):
        topics = (TopicBackup("t", b"t", 0, {}, copy),)
        archive.add_checkpoint(Checkpoint(number, time_ms=number, topics=topics))
    named = published or newest
    record = HistoryRecord(1, "active", named.catalogue, checksum=checksum_of(named))
    expire(archive, archive.checkpoint(2), 1, lambda: None, {(b"t", 1): record})
    return archive.has(key)


@pytest.mark.parametrize("copy", [HISTORY, ORDINARY], ids=["history", "ordinary"])
def test_a_page_is_missing(is_kept, copy):
    paged = replace(copy, spans=(replace(PAGE, history=copy.history),))
    assert not is_kept(copy, copy)
    assert is_kept(paged, copy)
    assert is_kept(copy, paged)


def test_the_oldest_checkpoint_is_from_before_a_fork(is_kept):
    assert is_kept(HISTORY, replace(HISTORY, catalogue=7, fork=6))
    assert not is_kept(HISTORY, replace(HISTORY, catalogue=7, fork=5))


def test_the_registry_names_another_catalogue(is_kept):
    assert is_kept(HISTORY, HISTORY, replace(HISTORY, generation="1-b"))


def test_its_span_may_still_grow(is_kept):
    copy = replace(HISTORY, spans=(GROWING,))
    assert is_kept(copy, copy)


def test_the_store_is_unmounted_while_a_checkpoint_is_deleted(tmp_path, monkeypatch):
    store = open_store(tmp_path.as_uri())
    archive = Archive(store, "cluster")
    span = replace(GROWING, history=0)
    archive.create(key := archive.pack_key(b"t", span, 0), b"records")
    for number, copy in enumerate((replace(ORDINARY, spans=(span,)), ORDINARY), 1):
        topics = (TopicBackup("t", b"t", 0, {}, copy),)
        archive.add_checkpoint(Checkpoint(number, time_ms=number, topics=topics))
    monkeypatch.setattr(store, "delete", lambda keys: monkeypatch.undo())  # once, without effect
    with pytest.raises(StoreFailed, match="unmounted"):
        expire(archive, archive.checkpoint(2), 2, lambda: None)
    assert archive.has_checkpoint(1)
    assert archive.has(key)
    expire(archive, archive.checkpoint(2), 2, lambda: None)
    assert not archive.has_checkpoint(1)
    assert not archive.has(key)
