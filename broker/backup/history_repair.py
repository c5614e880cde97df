"""Rewrites spans of a history: to heal them, to remove deleted records, or to accept a loss.

The new span has every intact batch of the old one. What is damaged comes from the log, if that
still has it. Otherwise it is a *loss*, and the span stays as it is until the object is back or an
operator accepts those offsets. No leader will check the new packs against its log, so each is read
back before a catalogue lists it.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from msgspec.structs import replace

from ringlog.archive.catalogues import Catalogues
from ringlog.archive.expiry import expiry_interval_ms
from ringlog.archive.formats import Copy, PartitionCopy, Span
from ringlog.archive.history_comparison import first_difference
from ringlog.archive.history_reader import HistoryDamaged, HistoryReader, PartitionHistory
from ringlog.archive.history_retention import deleted_bytes
from ringlog.archive.packs import checked_extent
from ringlog.archive.span_editor import SpanEditor
from ringlog.archive.span_tree import may_list
from ringlog.broker.backup.source import Bounds
from ringlog.broker.backup.uploader import FETCH_BYTES, SpanWriter, Writer, batches_below
from ringlog.broker.cluster.context import Context
from ringlog.broker.runtime.backup_state import unit_of
from ringlog.client.errors import RinglogError
from ringlog.client.protocol.backup import HistoryLoss
from ringlog.client.protocol.leader_epochs import GAP_EPOCH
from ringlog.registry.history import HistoryRecord
from ringlog.registry.model import TopicInfo
from ringlog.storage.errors import DamagedState
from ringlog.storage.records.gaps import MAX_GAP, gap_batch
from ringlog.storage.records.ranges import batches_from
from ringlog.storage.types import Buffer

WASTEFUL_HISTORY = 1 / 3
WASTEFUL_SPAN = 1 / 4
"""If the first share of a history is deleted records, spans with the second share are rewritten.

Even partitions pass a span at about the same time, so it is dropped whole before it comes to that.
"""

_Hole = tuple[int, int, int]
"""A partition, an offset and the offset at which the hole ends."""


class Repair:
    """The repairs of one history in one round. Methods raise RinglogError."""

    def __init__(
        self,
        context: Context,
        writer: Writer,
        topic: TopicInfo,
        editor: SpanEditor,
        *,
        now_ms: int,
        may_go_on: Callable[[int], bool],
    ) -> None:
        self._state = context.backup
        self._erase_after_ms = expiry_interval_ms(context.config.backup_retention_ms)
        self._writer = writer
        self._editor = editor
        self._tree = editor.tree
        self._reader = HistoryReader(writer.archive)
        self._topic = topic
        self._now_ms = now_ms
        self._may_go_on = may_go_on
        self._damage: dict[str, DamagedState] = {}
        """The damaged packs of the span that was read last."""
        self._awaited: dict[tuple[int, str], Copy | None] = {}
        """The lost catalogues that its holes have led to, with None for those that are not back."""

    def rewrite_spans(self, copy: Copy, damaged: Collection[str]) -> Iterator[Copy]:
        """Yield the copy after each span that is replaced, for as long as there is time."""
        if damaged:
            copy = replace(copy, spans=self._editor.renewed(copy.spans, damaged))
            yield copy
        damaged = {*damaged, *copy.placeholders}
        waste_bytes = deleted_bytes(self._tree, copy, copy.spans)
        is_wasteful = waste_bytes > WASTEFUL_HISTORY * copy.size_bytes

        def enters(entry: Span) -> bool:
            may_shrink = is_wasteful and any(
                one.begin < copy.partitions[n].start for n, one in entry.shares.items()
            )
            is_due = may_shrink or self._has_erased(copy, entry) or may_list(entry, damaged)
            return is_due and any(_wanted(copy, entry).values())

        for span in self._tree.walk(copy.spans, enters):
            must_erase = self._must_shrink(copy, span, is_wasteful=is_wasteful)
            if not (must_erase or span.name in damaged) or self._is_known_loss(span):
                continue
            if not any(_wanted(copy, span).values()):  # it is dropped at the end of the round
                continue
            self._writer.packs.finish()  # the span may have grown in this round
            if self._writer.packs.error is not None:
                return
            lost = self._accepted_holes(copy, span)
            if lost is not None and (must_erase or self._damage):
                copy = self._rewritten(copy, span, lost)
                yield copy
            elif lost is not None and span.name in copy.placeholders:  # its own packs are back
                others = {name: one for name, one in copy.placeholders.items() if name != span.name}
                copy = replace(copy, placeholders=others)
                yield copy
            if not self._may_go_on(0):
                return

    def _must_shrink(self, copy: Copy, span: Span, *, is_wasteful: bool) -> bool:
        # Without this wait, frequent deletions would copy the same span in every round.
        if span.page is not None or abs(self._now_ms - span.began_ms) < self._erase_after_ms:
            return False
        waste_bytes = deleted_bytes(self._tree, copy, (span,)) if is_wasteful else 0
        return waste_bytes > WASTEFUL_SPAN * span.size_bytes or self._has_erased(copy, span)

    def _has_erased(self, copy: Copy, span: Span) -> bool:
        record = self._topic.history
        assert record is not None
        return any(
            share.begin < min(record.row(number).erased, copy.partitions[number].start)
            for number, share in span.shares.items()
        )

    # -- damage ----------------------------------------------------------------------------

    def _is_known_loss(self, span: Span) -> bool:
        """Return True if nothing has changed for a loss. This reads only its damaged objects."""
        loss = self._state.histories.losses.get(span.name)
        if loss is None or span.name in self._state.histories.accepted:
            return False
        assert self._topic.history is not None
        if all(end <= self._topic.history.row(number).first for number, _, end in loss.ranges):
            return False
        for key in loss.objects:
            try:
                self._writer.archive.check(key)
            except DamagedState:
                continue
            return False
        return True

    def _accepted_holes(self, copy: Copy, span: Span) -> list[_Hole] | None:
        """Read a span, and return the offsets that are lost. Return None if nobody accepts that."""
        state = self._state
        holes = [(n, one) for n, one in self._pieces(copy, span) if isinstance(one, range)]
        if not self._damage:
            state.damage.pop(span.name, None)
        else:
            self._writer.check_mounted()
        bounds = self._writer.source.bounds(self._topic, sorted({number for number, _ in holes}))
        lost = sorted(
            (number, offsets.start, min(offsets.stop, bounds[number].local_start))
            for number, offsets in holes
            if offsets.start < bounds[number].local_start
        )
        if not lost:
            state.histories.losses.pop(span.name, None)
            state.histories.accepted.pop(span.name, None)
            return []
        for key, error in self._damage.items():
            state.add_damage(key, str(error).removeprefix(f"{key}: "), self._now_ms)
        objects = tuple(self._damage)
        if span.name in copy.placeholders:
            absent = [source for source, found in self._awaited.items() if found is None]
            sources = absent or copy.sources_of(span.name)
            catalogues = tuple(self._catalogues(copy).key(number) for number, _ in sources)
            # The pack of a span without bytes has never existed, so nobody can put it back.
            objects = (*catalogues, *objects) if span.size_bytes else catalogues
        loss = HistoryLoss(span.name, self._topic.name, tuple(lost), objects)
        return lost if self._is_accepted(loss) else None

    def _is_accepted(self, loss: HistoryLoss) -> bool:
        """Report a loss, and return True if an operator has accepted all its offsets."""
        self._state.histories.losses[loss.id] = loss
        accepted = self._state.histories.accepted.pop(
            loss.id, None
        )  # a client that still waits asks again
        return accepted is not None and all(_is_in(one, accepted.ranges) for one in loss.ranges)

    def _catalogues(self, copy: Copy) -> Catalogues:
        return Catalogues(self._writer.archive, self._topic.topic_uuid, copy.history)

    # -- what a recovery gives up ------------------------------------------------------------

    def give_up_foreign(
        self, foreign: Copy, record: HistoryRecord, bounds: Mapping[int, Bounds]
    ) -> None:
        """Raise RinglogError if another writer's catalogue has further records, until accepted.

        They may be this cluster's after all, if its data directories have been put back.
        """
        lost = []
        for number, row in enumerate(foreign.partitions):
            ours = bounds.get(number, Bounds())
            begin = max(row.start, record.row(number).end, ours.local_start)
            end = self._same_until(foreign, number, ours._replace(local_start=begin))
            if end < row.end:
                lost.append((number, end, row.end))
        name = f"{self._topic.topic_uuid.hex()}/foreign"
        loss = HistoryLoss(name, self._topic.name, tuple(lost), is_foreign=True)
        if lost and not self._is_accepted(loss):
            raise RinglogError(loss.describe())
        self._state.histories.accepted[name] = loss  # the recovery may need another consent

    def gives_up_all(self, copy: Copy, bounds: Mapping[int, Bounds]) -> bool:
        """For a copy of only placeholders, return True if it loses nothing that is not accepted."""
        lost = tuple(
            (number, row.start, end)
            for number, row in enumerate(copy.partitions)
            if row.start < (end := min(row.end, bounds[number].local_start))
        )
        if not lost:
            return True
        span = copy.spans[0].name
        key = self._catalogues(copy).key(copy.placeholders[span][0])
        loss = HistoryLoss(f"{self._topic.topic_uuid.hex()}/all", self._topic.name, lost, (key,))
        if is_accepted := self._is_accepted(loss):
            self._state.histories.accepted[span] = loss
        return is_accepted

    # -- a log that has been replaced --------------------------------------------------------

    def without_replaced(self, copy: Copy) -> Copy:
        """Return the copy up to where the logs still agree with it, if that loss is accepted.

        It ends at the first difference, and not at the local start, because a leader may be
        deleting the segments in between.
        """
        state = self._state
        if (
            copy.generation in state.histories.losses
            and copy.generation not in state.histories.accepted
        ):
            raise RinglogError(state.histories.losses[copy.generation].describe())
        rows = list(copy.partitions)
        lost = []
        for number, bounds in self._writer.source.bounds(self._topic, range(len(rows))).items():
            row = rows[number]
            old_end = max(row.start, row.end)
            if (end := self._same_until(copy, number, bounds)) < old_end:
                lost.append((number, end, old_end))
                rows[number] = PartitionCopy(start=min(row.start, end), end=end)
        loss = HistoryLoss(copy.generation, self._topic.name, tuple(lost))
        if lost and not self._is_accepted(loss):
            raise RinglogError(loss.describe())
        if lost:
            copy = replace(copy, generation=self._writer.new_name(), partitions=tuple(rows))
            copy = self.cut_off(copy)
        state.histories.differing.discard(self._topic.topic_uuid)
        return copy

    def cut_off(self, copy: Copy) -> Copy:
        """Rewrite the spans that go beyond the ends of a copy's partitions."""
        ends = {number: one.end for number, one in enumerate(copy.partitions)}

        def is_too_long(span: Span) -> bool:
            return any(end > ends.get(number, 0) for number, end in span.ends.items())

        for span in filter(is_too_long, self._tree.walk(copy.spans, is_too_long)):
            if (holes := self._accepted_holes(copy, span)) is None:
                raise RinglogError(self._state.histories.losses[span.name].describe())
            copy = self._rewritten(copy, span, holes)
        return copy

    def _same_until(self, copy: Copy, number: int, bounds: Bounds) -> int:
        row = copy.partitions[number]
        offset, end = bounds.local_start, min(row.end, bounds.end)
        if offset < row.start:
            return offset
        history = PartitionHistory(self._reader, self._topic.topic_uuid, copy, number)
        for data, offsets in self._from_log(number, range(offset, end)):
            try:
                if (different := first_difference(history, data, offsets)) is not None:
                    return different
            except HistoryDamaged as error:  # no leader can delete past this either
                return max(offsets.start, error.offsets.start)
        return max(offset, end)

    # -- writing ---------------------------------------------------------------------------

    def _rewritten(self, copy: Copy, old: Span, lost: list[_Hole]) -> Copy:
        """Start to store a span again, and return the copy that has it in place of the old one."""
        empty = replace(self._writer.new_span(copy, self._now_ms), stored_ms=old.stored_ms)
        output = SpanWriter(self._writer, self._topic.topic_uuid, empty, reads_back=True)
        for number, piece in self._pieces(copy, old):
            for data in self._fill(number, piece, lost) if isinstance(piece, range) else [piece]:
                output.add(checked_extent(number, data)[0], data)
        new = output.finish()
        # A batch is kept whole, so it can begin below the first offset. That needs no more erasing.
        shares = {
            number: replace(share, begin=max(share.begin, copy.partitions[number].start))
            for number, share in new.shares.items()
        }
        spans = self._editor.replaced(copy.spans, old, replace(new, shares=shares))
        return self._with_suspects(replace(copy, spans=spans))

    def _with_suspects(self, copy: Copy) -> Copy:
        """Mark as placeholders the spans that a returned catalogue no longer lists.

        It may have replaced them because of a corrupt pack, which a listing does not show.
        Such a span must be read before expiry deletes its repaired copy.
        """
        suspects: dict[str, tuple[int, str]] = {}
        for source, found in self._awaited.items():
            if found is None:
                continue
            kept = {span.name for span in self._tree.walk(found.spans)} - found.placeholders.keys()
            for span in self._tree.walk(copy.spans):
                is_older = span.page is None and span.number <= found.catalogue
                if is_older and span.name not in kept and span.name not in copy.placeholders:
                    suspects.setdefault(span.name, source)
                    self._state.histories.losses.pop(span.name, None)  # it is decided again
        return replace(copy, placeholders=copy.placeholders | suspects)

    def _pieces(self, copy: Copy, span: Span) -> Iterator[tuple[int, bytes | range]]:
        """Yield what the copy needs of a span, by partition: intact batches, and holes."""
        self._awaited = {}
        for number, piece in self._own_pieces(copy, span):
            if isinstance(piece, range):
                yield from self._returned_pieces(copy, span.name, number, piece)
            else:
                yield number, piece

    def _own_pieces(self, copy: Copy, span: Span) -> Iterator[tuple[int, bytes | range]]:
        wanted = _wanted(copy, span)
        covered = {number: offsets.start for number, offsets in wanted.items()}
        self._damage = {}
        for position in range(span.packs):
            pack = self._writer.archive.pack(self._topic.topic_uuid, span, position)
            self._may_go_on(span.size_bytes // span.packs)  # half a span is of no use
            if pack.damage is not None:
                key = self._writer.archive.pack_key(self._topic.topic_uuid, span, position)
                self._damage[key] = pack.damage
            for extent, data in pack.parts:
                number = extent.partition
                offset = max(covered[number], extent.begin)
                end = min(extent.end, wanted[number].stop)
                if covered[number] < offset < end:
                    yield number, range(covered[number], offset)
                while offset < end:
                    batches, offset = batches_from(data, offset, end, len(data))
                    covered[number] = offset
                    yield number, batches
        for number, offsets in wanted.items():
            if covered[number] < offsets.stop:
                yield number, range(covered[number], offsets.stop)

    def _returned_pieces(
        self, copy: Copy, span_name: str, number: int, hole: range
    ) -> Iterator[tuple[int, bytes | range]]:
        """Do as `_pieces` for a hole in a span, if it waits for a catalogue that is back."""
        if (found := self._returned_catalogue(copy, span_name)) is None:
            yield number, hole
            return
        history = PartitionHistory(self._reader, self._topic.topic_uuid, found, number)
        offset = hole.start
        while offset < hole.stop:
            try:
                data, offset = history.read(offset, hole.stop)
            except HistoryDamaged as error:
                # If the store has gone back twice, this catalogue has placeholders too.
                part = range(offset, min(error.offsets.stop, hole.stop))
                yield from self._returned_pieces(found, unit_of(error.key), number, part)
                offset = error.offsets.stop
            else:
                self._may_go_on(len(data))
                yield number, data

    def _returned_catalogue(self, copy: Copy, span_name: str) -> Copy | None:
        for source in copy.sources_of(span_name):
            if source not in self._awaited:
                self._awaited[source] = self._catalogues(copy).find(*source)
            if self._awaited[source] is not None:
                return self._awaited[source]
        return None

    def _fill(self, number: int, hole: range, lost: list[_Hole]) -> Iterator[Buffer]:
        """Yield batches for a hole. New damage makes the leader's read fail, and leaves no gap."""
        offset = hole.start
        for partition, begin, end in lost:
            while partition == number and begin <= offset < min(end, hole.stop):
                stop = min(end, hole.stop, offset + MAX_GAP)
                yield gap_batch(offset, stop, GAP_EPOCH, lost=True)
                offset = stop
        for data, _ in self._from_log(number, range(offset, hole.stop)):
            yield data

    def _from_log(self, number: int, offsets: range) -> Iterator[tuple[Buffer, range]]:
        offset = offsets.start
        while offset < offsets.stop:
            fetched = dict(self._writer.source.fetch(self._topic, {number: offset}, FETCH_BYTES))
            if not (data := batches_below(fetched[number], offsets.stop)):
                raise RinglogError("records were deleted during the round")
            self._may_go_on(len(data))
            end = min(offsets.stop, checked_extent(number, data)[0].end)
            yield data, range(offset, end)
            offset = end


def _wanted(copy: Copy, span: Span) -> Mapping[int, range]:
    rows = defaultdict(PartitionCopy, enumerate(copy.partitions))
    return {
        number: range(
            max(span.shares[number].begin, rows[number].start), min(end, rows[number].end)
        )
        for number, end in span.ends.items()
    }


def _is_in(hole: _Hole, others: Iterable[_Hole]) -> bool:
    number, begin, end = hole
    return any(number == other and low <= begin and end <= high for other, low, high in others)
