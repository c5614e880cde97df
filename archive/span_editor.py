"""Changes a tree of pages (`span_tree.py`), by writing new pages from the change up to the root.

Nothing refers to a new page until a catalogue or a checkpoint has its root. An interrupted change,
including the first one of a list without pages (format 4), therefore leaves only unused objects.
"""

from collections.abc import Callable, Collection, Iterable, Sequence

from ringlog.archive.archive import StoreFailed
from ringlog.archive.formats import PAGE_MARK, Page, PartitionCopy, Share, Span, encode_page
from ringlog.archive.span_tree import SpanTree, may_list
from ringlog.storage.errors import DamagedState

PAGE_ENTRIES = 16
HEAD_ENTRIES = 4
"""A list with more entries than this is moved to pages."""
PAGE_COPIES = 2

Spans = tuple[Span, ...]


class SpanEditor:
    """Edits the lists of one topic. Methods block, and raise StoreFailed."""

    def __init__(self, tree: SpanTree, new_name: Callable[[], str]) -> None:
        """`new_name` returns a name as for a new span."""
        self.tree = tree
        self._new_name = new_name
        self._unchecked: list[str] = []

    def folded(self, spans: Spans) -> Spans:
        """Return the list as one root, followed by its last span, which may still grow."""
        # Open the pages at the right edge of the tree, which are those that may have room.
        entries = [spans[0]]
        while children := self.tree.children(entries[-1]):
            entries[-1:] = children
        entries += spans[1:-1]
        height = 0
        while len(entries) > 1:
            height += 1
            first = len(entries)
            while first and _height(entries[first - 1]) < height:
                first -= 1
            starts = range(first, len(entries), PAGE_ENTRIES)
            entries[first:] = [self._write(entries[n : n + PAGE_ENTRIES], height) for n in starts]
        return entries[0], spans[-1]

    def replaced(self, spans: Spans, old: Span, new: Span) -> Spans:
        """Return the list with another span in place of one. An empty span is left out."""

        def change(span: Span) -> Iterable[Span]:
            if span.name != old.name:
                return [span]
            return [new] if new.packs else []

        edited = self.edited(spans, lambda entry: may_list(entry, [old.name]), change)
        if edited == spans:
            raise StoreFailed(f"the page that lists span {old.name} can no longer be read")
        return edited

    def trimmed(
        self, spans: Spans, before: Sequence[PartitionCopy], now: Sequence[PartitionCopy]
    ) -> Spans:
        """Drop the spans with only deleted records. Reads the pages that a start has moved in."""
        old = {number: one.start for number, one in enumerate(before)}

        def is_needed(span: Span) -> bool:
            return any(now[number].start < end for number, end in span.ends.items())

        def enters(entry: Span) -> bool:
            return is_needed(entry) and any(
                max(old.get(number, 0), share.begin) < min(now[number].start, entry.ends[number])
                for number, share in entry.shares.items()
            )

        return self.edited(spans, enters, lambda span: [span] if is_needed(span) else [])

    def renewed(self, spans: Spans, damaged: Collection[str]) -> Spans:
        """Store each damaged page again, if one of its copies is intact."""
        names = {name for name in damaged if PAGE_MARK in name}

        def change(span: Span) -> Iterable[Span]:
            if span.name in names and (children := self.tree.children(span)):
                return [self._write(self.renewed(tuple(children), names), _height(span))]
            return [span]

        return self.edited(
            spans, lambda one: one.name not in names and may_list(one, names), change
        )

    def edited(
        self,
        spans: Iterable[Span],
        enters: Callable[[Span], bool],
        change: Callable[[Span], Iterable[Span]],
    ) -> Spans:
        """Replace each span that `SpanTree.walk` would yield with the result of `change`."""
        result: list[Span] = []
        for span in spans:
            if span.page is None or not enters(span) or not (old := self.tree.children(span)):
                result += change(span)
            elif (new := self.edited(old, enters, change)) == tuple(old):
                result.append(span)
            elif new:
                result.append(self._write(new, span.page.height))
        return tuple(result)

    def read_back(self, check_mounted: Callable[[], None]) -> None:
        """Check the new pages. Nothing that lists them may be stored before this has returned."""
        if self._unchecked:
            check_mounted()
        try:
            for key in self._unchecked:
                self.tree.archive.check(key)
        except DamagedState as error:
            raise StoreFailed(f"the object store has not kept {error}") from None
        self._unchecked = []

    def _write(self, spans: Sequence[Span], height: int) -> Span:
        entry = _entry_for(self._new_name().replace("-", PAGE_MARK), spans, height)
        for key in self.tree.archive.pack_keys(self.tree.topic_uuid, entry):
            self.tree.archive.create(key, encode_page(key, spans))
            self._unchecked.append(key)
        return entry


def _height(span: Span) -> int:
    return 0 if span.page is None else span.page.height


def _entry_for(name: str, spans: Sequence[Span], height: int) -> Span:
    ends: dict[int, int] = {}
    shares: dict[int, Share] = {}
    for span in spans:
        ends |= span.ends
        for number, end in span.ends.items():
            # Outside a history, a span's last offset is the only one that is known.
            share = span.shares.get(number) or Share(end - 1, 0, 0, 0)
            shares[number] = shares[number].followed_by(share) if number in shares else share
    return Span(
        name=name,
        began_ms=min(one.began_ms for one in spans),
        packs=PAGE_COPIES,
        size_bytes=sum(one.size_bytes for one in spans),
        ends=ends,
        history=spans[0].history,
        stored_ms=max(one.stored_ms for one in spans),
        shares=shares,
        page=Page(
            height=height,
            lowest=min(one.page.lowest if one.page else one.name for one in spans),
            highest=max(one.page.highest if one.page else one.name for one in spans),
        ),
    )
