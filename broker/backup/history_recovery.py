"""Decides what a history continues when the store's newest catalogue is not the cluster's own.

| What is found                             | Cause                     | The history continues    |
|-------------------------------------------|---------------------------|--------------------------|
| A log starts beyond the registry's end    | The registry went back    | The newest catalogue     |
| The registry's catalogue, and later ones  | A clone of the cluster    | The registry's           |
| The registry's catalogue is gone          | Older store, or a clone   | Our spans of the nearest |

In the last case, each range that those spans lack gets a *placeholder*: a span whose only pack does
not exist. Readers, restores and repairs treat it as any other damage. A span that lacks a pack
becomes a placeholder too, because the lost catalogue may have a repaired copy of it.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping

from msgspec.structs import replace

from ringlog.archive import lineage
from ringlog.archive.catalogues import Catalogues
from ringlog.archive.formats import Copy, PartitionCopy, Share, Span
from ringlog.archive.span_editor import SpanEditor
from ringlog.broker.backup.clones import CLONE_PREFIX
from ringlog.broker.backup.history_repair import Repair
from ringlog.broker.backup.source import Bounds
from ringlog.broker.backup.uploader import Writer
from ringlog.client.errors import RinglogError
from ringlog.registry.history import HistoryRecord


class Recovery:
    """The recovery of one history. Methods block, and raise RinglogError."""

    def __init__(
        self,
        writer: Writer,
        editor: SpanEditor,
        repair: Repair,
        *,
        record: HistoryRecord,
        bounds: Mapping[int, Bounds],
        new_span: Callable[[], Span],
    ) -> None:
        """`record` must have been read after `bounds`."""
        self._writer = writer
        self._editor = editor
        self._repair = repair
        self._record = record
        self._bounds = bounds
        self._new_span = new_span
        self._catalogues = Catalogues(writer.archive, editor.tree.topic_uuid, record.id)
        self._placeholders: list[Span] = []

    def run(self, empty: Copy, saved: Copy | None, highest: int) -> Copy:
        """Return the catalogue to continue. `saved` is the last checkpoint's, whoever wrote it."""
        record = self._record
        numbers = sorted({*self._catalogues.numbers(), *([saved.catalogue] if saved else [])})
        earlier = [one for one in numbers if one <= record.catalogue]
        later = numbers[len(earlier) :]
        newest = next(self._intact(reversed(later), saved), None)
        if newest is not None and self._has_registry_gone_back(newest):
            return lineage.forked(self._last_of_original(later, saved) or newest, record, highest)
        if newest is None and later and not record.catalogue:
            raise self._catalogues.absent(highest)  # it is unknown whether the logs rely on it
        if newest is not None and lineage.writer_of(newest) not in self._writer.own_ids:
            self._repair.give_up_foreign(newest, record, self._bounds)
        if not record.catalogue:
            return lineage.forked(empty, record, highest)
        for copy in self._intact([*reversed(earlier), *later], saved):
            if lineage.is_named(copy, record.catalogue, record.checksum):
                return lineage.forked(copy, record, highest)
            if own := self._last_own_number(copy):
                return self._rebuilt(copy, own, highest)
        copy = self._rebuilt(empty, 0, highest)
        # This is most likely the wrong store, so nothing is written to it without consent.
        if not self._repair.gives_up_all(copy, self._bounds):
            raise self._catalogues.absent(record.catalogue)
        return copy

    def _intact(self, numbers: Iterable[int], saved: Copy | None) -> Iterator[Copy]:
        for number in numbers:
            if found := next(self._catalogues.intact_copies(number), None):
                yield found
            elif saved is not None and saved.catalogue == number:
                yield saved

    def _last_of_original(self, numbers: list[int], saved: Copy | None) -> Copy | None:
        """Return the newest catalogue that no clone has written, if the logs continue it.

        A registry that has gone back has forgotten its latest writers, so only their ids tell.
        """
        if self._writer.id.startswith(CLONE_PREFIX):
            return None
        for copy in self._intact(reversed(numbers), saved):
            if not lineage.writer_of(copy).startswith(CLONE_PREFIX):
                ends = dict(enumerate(max(one.start, one.end) for one in copy.partitions))
                has_gap = any(ends.get(n, 0) < one.local_start for n, one in self._bounds.items())
                return None if has_gap else copy
        return None

    def _has_registry_gone_back(self, newest: Copy) -> bool:
        """Return True if a leader has deleted segments that only a later catalogue can have had.

        A leader does that only after this cluster has published the catalogue. No clone of the
        cluster can cause it.
        """
        is_active = self._record.stage == "active"
        for number, theirs in enumerate(newest.partitions[: len(self._bounds)]):
            row = self._record.row(number)
            local_start = self._bounds[number].local_start
            may_rely = is_active or (newest.is_only_copy and theirs.start < local_start)
            if may_rely and local_start > max(row.first, row.end):
                return True
        return False

    def _last_own_number(self, copy: Copy) -> int:
        """Return the catalogue up to which a list's spans have this cluster's records, or 0."""
        record = self._record
        # In another generation, the same offsets may have other records.
        if record.generation == copy.generation and lineage.continues(copy, record):
            return copy.catalogue
        lasts = (
            min(one.last, record.catalogue)
            for one in lineage.branches_of(copy)
            if one.writer in {"", record.writer, *self._writer.own_ids}
            if record.generation in {"", one.generation} and one.first <= record.catalogue
        )
        return max(lasts, default=0)

    def _rebuilt(self, found: Copy, own: int, highest: int) -> Copy:
        """Return a catalogue with the registry's offsets, from the spans up to number `own`."""
        record = self._record
        if len(record.rows) > len(self._bounds):
            raise RinglogError("its partitions have changed during the round")
        ends = {number: row.end for number, row in enumerate(record.rows)}
        local_starts = {n: min(end, self._bounds[n].local_start) for n, end in ends.items()}
        starts = {n: min(record.row(n).first, local_starts[n]) for n in ends}
        covered = dict(starts)
        present = self._present_packs()

        def change(span: Span) -> Iterator[Span]:
            is_own = span.number <= own
            begins = {n: one.begin for n, one in span.shares.items() if one.begin < ends.get(n, 0)}
            if is_own and begins:
                yield from self._fill(covered, begins)
                is_whole = all(present[span.name] & (1 << at) for at in range(span.packs))
                if span.page is None and not is_whole:
                    self._placeholders.append(span)
                yield span
                covered.update({n: max(covered[n], span.ends[n]) for n in begins})

        spans = self._editor.edited(found.spans, lambda _entry: True, change)
        # What the disks still have gets a span of its own, so that it waits for no operator.
        spans += (*self._fill(covered, local_starts), *self._fill(covered, ends))
        source = (record.catalogue, record.checksum)
        # `found` may be from the middle of an earlier recovery. If that has ended since, what its
        # placeholders wait for has expired, and only the registry's catalogue has their records.
        waiting = [*(one.name for one in self._placeholders), *found.placeholders]
        copy = replace(
            found,
            generation=record.generation or found.generation,
            partitions=tuple(PartitionCopy(start=starts[n], end=end) for n, end in ends.items()),
            spans=spans,
            is_only_copy=found.is_only_copy or record.stage == "active" or starts != local_starts,
            placeholders=dict.fromkeys(waiting, source),
            earlier_sources={name: found.sources_of(name) for name in found.placeholders},
        )
        return self._repair.cut_off(lineage.forked(copy, record, highest))

    def _present_packs(self) -> defaultdict[str, int]:
        """Return a bit mask of each span's packs in the store. Sets would be too large."""
        masks = defaultdict[str, int](int)
        topic_uuid = self._editor.tree.topic_uuid
        for pack in self._writer.archive.history_packs(topic_uuid, self._record.id):
            if pack.is_finished:
                masks[pack.span] |= 1 << pack.position
        return masks

    def _fill(self, covered: dict[int, int], ends: Mapping[int, int]) -> Iterator[Span]:
        """Yield a placeholder if offsets are missing below these ends, and advance `covered`."""
        lacking = {number: end for number, end in ends.items() if covered[number] < end}
        if lacking:
            shares = {n: Share(covered[n], 0, 0, self._record.row(n).last_ms) for n in lacking}
            span = replace(self._new_span(), packs=1, ends=lacking, shares=shares)
            self._placeholders.append(span)
            covered |= lacking
            yield span
