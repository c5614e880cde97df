"""Which offsets of a log have no record for a reader, so that records are counted without a read.

A *blank* offset belongs to a transaction's marker, to an aborted record or to a gap. A copy that
was redriven for one group is a record only for that group. Every replica notes these batches as it
appends them, and ordinary batches cost nothing.

Nothing is stored, and the memory is bounded. A count is an upper bound, and says so, if its range
- begins below `known_from`, which is where the log ended when it was opened, or
- ends inside a span. Old spans are merged, up to a 32nd of their distance from the log's end.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final, NamedTuple

from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import BatchHeader
from ringlog.storage.records.codec import decode_records
from ringlog.storage.records.markers import is_commit
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH, failed_at, is_rewound, only_group
from ringlog.storage.state.transaction_state import Outcomes
from ringlog.storage.types import Buffer

MAX_SPANS: Final = 4_096
UNMERGED_SPANS: Final = 1_024
DISTANCE_DIVISOR: Final = 32
MAX_COPY_BATCHES: Final = 2_048
MAX_COPIES: Final = 100_000

Span = tuple[int, int, int]
"""The start and the exclusive end of some offsets, and how many of them are blank."""


class Reader(NamedTuple):
    """Whose records to count."""

    group_id: bytes | None
    """Empty for a consumer without a group. With None, the copies for all groups count."""
    rewinds: Sequence[tuple[int, int, int]] = ()
    """See `broker.groups.state.rewinds`."""


class _Copies(NamedTuple):
    """A batch that was redriven for one group."""

    start: int
    end: int
    group_id: bytes
    originals: Sequence[int]
    """The offset at which each of the records had failed, or -1."""

    def count_skipped(self, start: int, end: int, reader: Reader) -> int:
        """Return how many of these records within a range the reader does not get."""
        offsets = range(max(start, self.start), min(end, self.end))
        if reader.group_id != self.group_id:
            return 0 if reader.group_id is None else len(offsets)
        rewinds = [one for one in reader.rewinds if offsets.start < one[2]]
        if not rewinds:
            return 0
        return sum(is_rewound(at, self.originals[at - self.start], rewinds) for at in offsets)


class Tally:
    """The blank offsets and the copies of one log, from `known_from` on."""

    __slots__ = (
        "_copies",
        "_copy_count",
        "_ends",
        "_open",
        "_starts",
        "_totals",
        "known_from",
        "readable_from",
    )

    def __init__(self, known_from: int) -> None:
        self.known_from = known_from
        self.readable_from: int | None = None
        """The lowest offset from which it is worth reading earlier batches, once that is known."""
        self._starts = array("q")
        self._ends = array("q")
        self._totals = array("q", [0])
        """The number of blank offsets before each span, and then in all of them."""
        self._open: dict[int, list[Span]] = {}
        """The batches of each producer's open transaction."""
        self._copies: list[_Copies] = []
        self._copy_count = 0

    def note(self, header: BatchHeader, offset: int, batch: Buffer) -> None:
        """Note a batch that follows all those noted before. An ordinary one may be left out."""
        end = offset + header.last_offset_delta + 1
        if header.is_control:
            self._end_transaction(header.producer_id, commits=is_commit(header))
            self._add(offset, end, end - offset)
        elif header.is_transactional:
            spans = self._open.setdefault(header.producer_id, [])
            start = spans.pop()[0] if spans and spans[-1][1] == offset else offset
            spans.append((start, end, end - start))
        elif header.has_gaps:
            self._add(offset, end, end - offset - header.record_count)
        elif header.producer_epoch == ONE_GROUP_EPOCH:
            self._note_copies(header, offset, batch)
        if len(self._starts) > MAX_SPANS:
            self._merge_old_spans()

    def _note_copies(self, header: BatchHeader, offset: int, batch: Buffer) -> None:
        with suppress(StorageError):  # no reader can tell whom such a batch is for
            records = decode_records(batch, 0, header)
            if (group_id := only_group(header, records[0].headers)) is not None:
                originals = array("q", [failed_at(one.headers) for one in records])
                self._copies.append(_Copies(offset, offset + len(records), group_id, originals))
                self._copy_count += len(records)
        while len(self._copies) > MAX_COPY_BATCHES or self._copy_count > MAX_COPIES:
            oldest = self._copies.pop(0)
            self._copy_count -= len(oldest.originals)
            self.known_from = self.readable_from = max(self.known_from, oldest.end)

    def _end_transaction(self, producer_id: int, *, commits: bool) -> None:
        spans = self._open.pop(producer_id, None)
        if spans and not commits:  # other producers' spans may lie between these
            self._add_all(sorted([*spans, *self._take_from(bisect_right(self._ends, spans[0][0]))]))

    def _add(self, start: int, end: int, blank: int) -> None:
        """Add a span that does not start before the last one."""
        ends, totals = self._ends, self._totals
        if ends and start <= ends[-1]:
            is_all_blank = totals[-1] - totals[-2] + blank == end - self._starts[-1]
            if start < ends[-1] or is_all_blank:
                ends[-1] = max(end, ends[-1])
                totals[-1] += blank
                return
        self._starts.append(start)
        ends.append(end)
        totals.append(totals[-1] + blank)

    def _add_all(self, spans: Iterable[Span]) -> None:
        for span in spans:
            self._add(*span)

    def _take_from(self, index: int) -> list[Span]:
        """Remove and return the spans from an index on."""
        starts, ends, totals = self._starts, self._ends, self._totals
        spans = [(starts[i], ends[i], totals[i + 1] - totals[i]) for i in range(index, len(ends))]
        del starts[index:], ends[index:], totals[index + 1 :]
        return spans

    def _merge_old_spans(self) -> None:
        log_end = self._ends[-1]
        spans = self._take_from(0)
        for start, end, blank in spans[:-UNMERGED_SPANS]:
            if self._ends and end - self._starts[-1] <= (log_end - end) // DISTANCE_DIVISOR:
                self._ends[-1] = end
                self._totals[-1] += blank
            else:
                self._add(start, end, blank)
        self._add_all(spans[-UNMERGED_SPANS:])

    def finish(self, outcomes: Outcomes) -> tuple[list[Span], list[_Copies]]:
        """End the open transactions, whose markers come later, and give up all that was noted."""
        for producer_id, spans in list(self._open.items()):
            is_aborted = outcomes.at(producer_id, spans[0][0]) == "aborted"
            self._end_transaction(producer_id, commits=not is_aborted)
        return self._take_from(0), self._copies

    def prepend(self, earlier: Tally, outcomes: Outcomes) -> None:
        """Take over the tally of the batches just below `known_from`, which are all decided."""
        spans, copies = earlier.finish(outcomes)
        self._add_all([*spans, *self._take_from(0)])
        self._copies[:0] = copies
        self._copy_count += sum(len(one.originals) for one in copies)
        self.known_from = earlier.known_from

    def is_plain_from(self, offset: int) -> bool:
        """Return True if no offset from this one on is known to be blank or a copy."""
        has_blanks = self._ends and self._ends[-1] > offset
        return not has_blanks and not (self._copies and self._copies[-1].end > offset)

    def count(self, start: int, end: int, reader: Reader) -> tuple[int, bool]:
        """Return at most how many records the reader gets from a range, and if that is exact."""
        records = end - start
        is_exact = start >= self.known_from
        first = bisect_right(self._ends, start)
        last = bisect_left(self._starts, end) - 1
        if first <= last:
            records -= self._totals[last + 1] - self._totals[first]
            for index in {first, last}:
                blank = self._totals[index + 1] - self._totals[index]
                outside = max(0, start - self._starts[index]) + max(0, self._ends[index] - end)
                records += min(blank, outside)
                is_exact &= not outside or blank == self._ends[index] - self._starts[index]
        copies = self._copies
        for index in range(bisect_right(copies, start, key=attrgetter("end")), len(copies)):
            if copies[index].start >= end:
                break
            records -= copies[index].count_skipped(start, end, reader)
        return records, is_exact or not records

    def first_record(self, start: int, end: int, reader: Reader) -> int:
        """Return the offset of the first record that `count` finds in a range that has one."""
        if self.count(start, start + 1, reader)[0]:
            return start
        ends = range(start + 1, end + 1)
        return start + bisect_left(ends, 1, key=lambda at: self.count(start, at, reader)[0])
