"""Reads a copy's list of spans, whose older part is a tree of immutable *pages*.

A page is an object that lists some spans, or some other pages. Its *entry* in the list above it is
a `Span` with the totals of all below it, so most questions are answered without reading it. A
checkpoint or a catalogue has only the root's entry and the latest spans.

A page is stored twice, as the two packs of its entry. So it is checked and expires like a span. If
both copies are damaged, the entry stands for a damaged span with all those offsets.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress

from msgspec.structs import replace

from ringlog.archive.archive import Archive
from ringlog.archive.formats import PAGE_MARK, Checkpoint, Span, decode_page
from ringlog.storage.errors import DamagedState

CACHED_SHARES = 80_000
"""The size of a cache, counting each partition of each span. That is about 25 MB."""


class PageCache:
    """The pages that were used last, by their keys. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pages = OrderedDict[str, Sequence[Span]]()
        self._shares = 0

    def get(self, key: str) -> Sequence[Span] | None:
        """Return a page, if it is cached."""
        with self._lock:
            if key in self._pages:
                self._pages.move_to_end(key)
            return self._pages.get(key)

    def add(self, key: str, spans: Sequence[Span]) -> None:
        """Cache a page."""
        with self._lock:
            self._shares += _weight(spans) - _weight(self._pages.get(key, ()))
            self._pages[key] = spans
            while self._shares > CACHED_SHARES and len(self._pages) > 1:
                self._shares -= _weight(self._pages.popitem(last=False)[1])


def _weight(spans: Sequence[Span]) -> int:
    return sum(2 + len(span.ends) for span in spans)


class SpanTree:
    """Reads the pages of one topic. Methods block, and raise StoreFailed."""

    def __init__(self, archive: Archive, topic_uuid: bytes, cache: PageCache | None = None) -> None:
        self.archive = archive
        self.topic_uuid = topic_uuid
        self._cache = cache

    def children(self, entry: Span) -> Sequence[Span]:
        """Return what a page lists. That is empty only for a span or a damaged page."""
        if entry.page is None or not (spans := self._read(entry)):
            return ()
        # Moving an entry's time moves all below it, so a new steady time rewrites no page.
        if shift_ms := entry.stored_ms - max(one.stored_ms for one in spans):
            return [replace(one, stored_ms=one.stored_ms + shift_ms) for one in spans]
        return spans

    def _read(self, entry: Span) -> Sequence[Span]:
        prefix = self.archive.span_prefix(self.topic_uuid, entry)
        if self._cache is not None and (cached := self._cache.get(prefix)):
            return cached
        for key in self.archive.pack_keys(self.topic_uuid, entry):
            with suppress(DamagedState):
                spans = decode_page(key, self.archive.read(key))
                if self._cache is not None:
                    self._cache.add(prefix, spans)
                return spans
        return ()

    def walk(
        self, spans: Iterable[Span], enters: Callable[[Span], bool] = lambda _entry: True
    ) -> Iterator[Span]:
        """Yield the spans in order. A page that is damaged or not entered counts as one span."""
        for span in spans:
            if span.page is not None and enters(span) and (children := self.children(span)):
                yield from self.walk(children, enters)
            else:
                yield span

    def listed(self, spans: Iterable[Span], names: Collection[str]) -> set[str]:
        """Return those of some spans' and pages' names that are in a list.

        A damaged page can be put back, so every name in its range counts as listed.
        """
        found = set()
        for span in spans:
            if span.name in names:
                found.add(span.name)
            if not may_list(span, names):
                continue
            if children := self.children(span):
                found |= self.listed(children, names)
            else:
                found.update(name for name in names if may_list(span, [name]))
        return found


def may_list(entry: Span, names: Iterable[str]) -> bool:
    """Return False unless this is a page that may have one of these spans or pages below it."""
    page = entry.page
    return page is not None and any(
        page.height > 1 if PAGE_MARK in name else page.lowest <= name <= page.highest
        for name in names
    )


def listed_units(
    archive: Archive, checkpoint: Checkpoint, keys: Collection[str], cache: PageCache | None = None
) -> set[str]:
    """Return the names of the checkpoint's spans and pages that have one of these objects."""
    found = set()
    for topic_uuid, span in checkpoint.spans():
        folder = archive.span_prefix(topic_uuid, span).removesuffix(span.name)
        names = {key[len(folder) :].rpartition("-")[0] for key in keys if key.startswith(folder)}
        found |= SpanTree(archive, topic_uuid, cache).listed([span], names)
    return found


class Inventory:
    """All spans and pages of some lists, without their offsets, which would take much memory."""

    def __init__(self, archive: Archive) -> None:
        self.packs: dict[str, int] = {}
        """The number of objects of each span and page, by the common start of their keys."""
        self.sizes: dict[str, int] = {}
        self.incomplete: set[str] = set()
        """The folders with a damaged page. It is unknown which of their objects are in use."""
        self._archive = archive

    def add(self, spans: Iterable[tuple[bytes, Span]]) -> None:
        """Add spans, each after its topic's UUID. Reads each new page. Raises StoreFailed."""
        for topic_uuid, span in spans:
            prefix = self._archive.span_prefix(topic_uuid, span)
            if span.packs <= self.packs.get(prefix, 0):
                continue
            self.packs[prefix] = span.packs
            self.sizes[prefix] = span.size_bytes if span.page is None else 0
            children = SpanTree(self._archive, topic_uuid).children(span)
            if span.page is not None and not children:
                self.incomplete.add(prefix.rpartition("/")[0])
            self.add((topic_uuid, one) for one in children)
