"""Reads a partition's batches from a history: catalogue, pages, span, a pack's index and bytes.

Every method blocks. A failure of the store raises StoreFailed, and offsets that only damaged
objects have raise HistoryDamaged. No read returns less because of either.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate, takewhile
from typing import NamedTuple

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.catalogues import Catalogues
from ringlog.archive.formats import Copy, Span, damaged_page
from ringlog.archive.lineage import checksum_of
from ringlog.archive.packs import Extent, Part
from ringlog.archive.span_tree import PageCache, SpanTree
from ringlog.registry.history import HistoryRecord
from ringlog.storage.errors import DamagedState
from ringlog.storage.records.ranges import batches_from

CACHED_INDEXES = 512
SPANS_AHEAD = 16


class HistoryDamaged(Exception):
    """The store works, but the object `key` no longer has these offsets."""

    def __init__(self, offsets: range, key: str, cause: str) -> None:
        super().__init__(f"{key}: {cause}")
        self.offsets = offsets
        self.key = key
        self.cause = cause


class Place(NamedTuple):
    """A pack of a history."""

    key: str
    span: Span
    position: int
    later: Sequence[Span]
    """The partition's next spans, as far as they are known without reading a page."""


class HistoryReader:
    """Caches catalogues, pages and the indexes of packs, which never change. Thread-safe."""

    def __init__(self, archive: Archive) -> None:
        self.archive = archive
        self.index = lru_cache(CACHED_INDEXES)(archive.pack_index)
        self.pages = PageCache()
        self._catalogues: dict[tuple[bytes, int], tuple[str, Copy]] = {}

    def open(self, topic_uuid: bytes, record: HistoryRecord, partition: int) -> PartitionHistory:
        """Return a partition's history as the catalogue that the registry names lists it."""
        checksum, copy = self._catalogues.get((topic_uuid, record.id), ("", None))
        if copy is None or (copy.catalogue, checksum) != (record.catalogue, record.checksum):
            catalogues = Catalogues(self.archive, topic_uuid, record.id)
            if (copy := catalogues.find(record.catalogue, record.checksum)) is None:
                raise catalogues.absent(record.catalogue)
            self._catalogues[topic_uuid, record.id] = (record.checksum, copy)
        return PartitionHistory(self, topic_uuid, copy, partition)

    def forget(self, topic_uuid: bytes, history: int) -> None:
        """Drop a history's catalogue from the cache."""
        self._catalogues.pop((topic_uuid, history), None)

    def confirm(self, topic_uuid: bytes, copy: Copy) -> None:
        """Raise StoreFailed unless the store still has a catalogue.

        Otherwise a missing pack is no damage: the share is unmounted, or the pack has expired
        after its catalogue.
        """
        catalogues = Catalogues(self.archive, topic_uuid, copy.history)
        if catalogues.find(copy.catalogue, checksum_of(copy)) is None:
            self.forget(topic_uuid, copy.history)
            raise catalogues.absent(copy.catalogue)


class _Search(NamedTuple):
    """What the indexes of a span say about an offset."""

    span: Span
    offsets: range
    """The offsets around it that no other pack has."""
    places: list[Place]
    """The pack that has it, or else those with a damaged index that may have it."""
    extents: Sequence[Extent] = ()


class PartitionHistory:
    """One partition in one catalogue."""

    def __init__(self, reader: HistoryReader, topic_uuid: bytes, copy: Copy, number: int) -> None:
        self.number = number
        self.spans = [span for span in copy.spans if number in span.ends]
        """The spans and pages at the top of the list."""
        self.on_read: Callable[[], None] = lambda: None
        """Called after each page and index that has been read."""
        self._tree = SpanTree(reader.archive, topic_uuid, reader.pages)
        self._reader = reader
        self._archive = reader.archive
        self._topic_uuid = topic_uuid
        self._copy = copy
        self._last_read: Sequence[Part] = ()

    def require(self, begin: int, end: int) -> None:
        """Raise StoreFailed unless the catalogue lists these offsets."""
        rows = self._copy.partitions[self.number : self.number + 1]
        if not any(row.start <= begin and end <= row.end for row in rows):
            raise StoreFailed(
                f"catalogue {self._copy.catalogue} does not list offsets {begin} to {end - 1}",
                hint="this broker may be behind the registry; see ringlog cluster status",
            )

    def confirm(self) -> None:
        """Raise StoreFailed unless the store has the catalogue, which may have been cached."""
        self._reader.confirm(self._topic_uuid, self._copy)

    def children(self, entry: Span) -> list[Span]:
        """Return the partition's spans and pages in a page."""
        if children := self._tree.children(entry):
            self.on_read()
            return [span for span in children if self.number in span.ends]
        self.confirm()
        key = self._archive.pack_key(self._topic_uuid, entry, 0)
        offsets = range(entry.shares[self.number].begin, entry.ends[self.number])
        raise HistoryDamaged(offsets, key, str(damaged_page(key)).removeprefix(f"{key}: "))

    def read(self, offset: int, end: int) -> tuple[bytes, int]:
        """Return some batches from `offset` up to `end`, and the offset after them."""
        if (part := part_with(self._last_read, offset)) is None:
            _, self._last_read = self.parts_at(offset)
            part = part_with(self._last_read, offset)
        assert part is not None
        extent, data = part
        return batches_from(data, offset, end, extent.size_bytes)

    def extent_at(self, offset: int) -> Extent:
        """Return the extent that has an offset. Its batches are read only after damage."""
        extents = self._search(offset).extents or [one for one, _ in self.parts_at(offset)[1]]
        return next(one for one in extents if offset < one.end)

    def parts_at(self, offset: int) -> tuple[Place, Sequence[Part]]:
        """Return the pack that has an offset, and the partition's intact batches in it."""
        found = self._search(offset)
        if found.extents:
            with suppress(DamagedState):
                return found.places[0], self.parts_of(found.places[0], found.offsets.stop)
        return self._salvage(offset, found)

    def parts_from(self, offset: int, max_bytes: int) -> tuple[Place, Sequence[Part], bool]:
        """Do as `parts_at`, but from the offset's extent on, and within a size if that fits.

        Also return whether these are the partition's last extents in the pack.
        """
        found = self._search(offset)
        if rest := [one for one in found.extents if offset < one.end]:
            sizes = list(accumulate(one.size_bytes for one in rest))
            count = max(1, bisect_right(sizes, max_bytes))
            place = found.places[0]
            with suppress(DamagedState):
                index = self._reader.index(place.key)
                parts = self._archive.pack_parts(place.key, index, rest[:count])
                return place, parts, count == len(rest)
        return *self._salvage(offset, found), True

    def parts_of(self, place: Place, end: int) -> Sequence[Part]:
        """Return the partition's extents in a pack that begin below `end`. Raises DamagedState."""
        index = self._reader.index(place.key)
        extents = [one for one in index.of(self.number) if one.begin < end]
        return self._archive.pack_parts(place.key, index, extents) if extents else ()

    def after(self, place: Place) -> Iterator[Place]:
        """Yield some of the packs that follow one, without reading anything."""
        for position in range(place.position + 1, place.span.packs):
            yield self._place(place.span, position, place.later)
        for number, span in enumerate(place.later):
            later = place.later[number + 1 :]
            for position in range(span.packs):
                yield self._place(span, position, later)

    def _span_with(self, offset: int) -> tuple[Span, list[Span]]:
        """Return the span that has an offset, and `Place.later`."""
        spans = self.spans
        while True:
            at = bisect_right(spans, offset, key=lambda span: span.ends[self.number])
            later = spans[at + 1 : at + 1 + SPANS_AHEAD]
            if spans[at].page is None:
                return spans[at], list(takewhile(lambda span: span.page is None, later))
            spans = self.children(spans[at]) + later

    def _place(self, span: Span, position: int, later: Sequence[Span]) -> Place:
        key = self._archive.pack_key(self._topic_uuid, span, position)
        return Place(key, span, position, later)

    def _search(self, offset: int) -> _Search:
        """Bisect a span's packs, passing over those that are damaged or lack the partition."""
        self.require(offset, offset + 1)
        span, later = self._span_with(offset)
        begin, end = span.shares[self.number].begin, span.ends[self.number]
        positions = list(range(span.packs))
        damaged: list[Place] = []
        while positions:
            middle = 0 if offset == begin else len(positions) // 2
            place = self._place(span, positions[middle], later)
            try:
                extents = self._reader.index(place.key).of(self.number)
            except DamagedState:
                damaged.append(place)
                extents = []
            self.on_read()
            if not extents:
                del positions[middle]
            elif offset < extents[0].begin:
                end, positions = extents[0].begin, positions[:middle]
                damaged = [one for one in damaged if one.position < place.position]
            elif offset >= extents[-1].end:
                begin, positions = extents[-1].end, positions[middle + 1 :]
                damaged = [one for one in damaged if one.position > place.position]
            else:
                return _Search(span, range(extents[0].begin, extents[-1].end), [place], extents)
        return _Search(span, range(begin, end), damaged)

    def _salvage(self, offset: int, found: _Search) -> tuple[Place, Sequence[Part]]:
        """Read damaged packs as a restore does, to lose no batch that is still intact."""
        begin, end = found.offsets.start, found.offsets.stop
        span = found.span
        key, cause = f"{self._archive.span_prefix(self._topic_uuid, span)}-*", "no pack has them"
        for place in found.places:
            pack = self._archive.pack(self._topic_uuid, span, place.position)
            parts = [part for part in pack.parts if part[0].partition == self.number]
            if part_with(parts, offset) is not None:
                # These are copies, so that they do not keep the whole pack in memory.
                return place, [(extent, memoryview(bytes(data))) for extent, data in parts]
            begin = max([begin, *(one.end for one, _ in parts if one.end <= offset)])
            end = min([end, *(one.begin for one, _ in parts if one.begin > offset)])
            if pack.damage is not None:
                key, cause = place.key, str(pack.damage).removeprefix(f"{place.key}: ")
        self.confirm()
        raise HistoryDamaged(range(begin, end), key, cause)


def part_with(parts: Sequence[Part], offset: int) -> Part | None:
    """Return the one of a partition's extents that has an offset."""
    return next((part for part in parts if part[0].begin <= offset < part[0].end), None)
