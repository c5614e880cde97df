"""Rewrites spans of a history: to heal them, to erase deleted records, or to accept a loss.

The new span has every intact batch of the old one. What is damaged comes from the log, if that
still has it. Otherwise it is a *loss*, and the span stays as it is until the object is back or an
operator accepts those offsets. No leader will check the new packs against its log, so each is read
back before a catalogue lists it.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping

from msgspec.structs import replace

from ringlog.broker.backup.source import Bounds
from ringlog.broker.backup.uploader import FETCH_BYTES, SpanWriter, Writer, batches_below
from ringlog.broker.cluster.context import Context
from ringlog.client.errors import RinglogError
from ringlog.client.protocol.backup import HistoryLoss
from ringlog.client.protocol.leader_epochs import GAP_EPOCH
from ringlog.copying.expiry import expiry_interval_ms
from ringlog.copying.formats import Copy, PartitionCopy, Span
from ringlog.copying.history_comparison import first_difference
from ringlog.copying.history_reader import HistoryDamaged, HistoryReader, PartitionHistory
from ringlog.copying.packs import checked_extent
from ringlog.registry.model import TopicInfo
from ringlog.storage.errors import DamagedState
from ringlog.storage.records.gaps import MAX_GAP, gap_batch
from ringlog.storage.records.ranges import batches_from
from ringlog.storage.types import Buffer

_Hole = tuple[int, int, int]
"""A partition, an offset and the offset at which the hole ends."""


class Repair:
    """The repairs of one history in one round. Methods raise RinglogError."""

    def __init__(
        self,
        context: Context,
        writer: Writer,
        topic: TopicInfo,
        now_ms: int,
        may_go_on: Callable[[int], bool],
    ) -> None:
        self._state = context.backup
        self._erase_after_ms = expiry_interval_ms(context.config.backup_retention_ms)
        self._writer = writer
        self._reader = HistoryReader(writer.archive)
        self._topic = topic
        self._now_ms = now_ms
        self._may_go_on = may_go_on
        self._damage: dict[str, DamagedState] = {}
        """The damaged packs of the span that was read last."""

    def rewrite_spans(self, copy: Copy, damaged: Container[str]) -> Iterator[Copy]:
        """Yield the copy after each span that is replaced, for as long as there is time."""
        for span in copy.spans:
            must_erase = self._must_erase(copy, span)
            if not (must_erase or span.name in damaged) or self._is_known_loss(span):
                continue
            self._writer.packs.finish()  # the span may have grown in this round
            if self._writer.packs.error is not None:
                return
            lost = self._accepted_holes(copy, span)
            if lost is not None and (must_erase or self._damage):
                copy = self._rewritten(copy, span, lost)
                yield copy
            if not self._may_go_on(0):
                return

    def _must_erase(self, copy: Copy, span: Span) -> bool:
        record = self._topic.history
        assert record is not None
        # Without this wait, frequent deletions would copy the same span in every round.
        return abs(self._now_ms - span.began_ms) >= self._erase_after_ms and any(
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
        elif copy.catalogue:
            self._reader.confirm(self._topic.topic_uuid, copy)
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
        loss = HistoryLoss(span.name, self._topic.name, tuple(lost), tuple(self._damage))
        return lost if self._is_accepted(loss) else None

    def _is_accepted(self, loss: HistoryLoss) -> bool:
        """Report a loss, and return True if an operator has accepted all its offsets."""
        self._state.histories.losses[loss.id] = loss
        accepted = self._state.histories.accepted.pop(
            loss.id, None
        )  # a client that still waits asks again
        return accepted is not None and all(_is_in(one, accepted.ranges) for one in loss.ranges)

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
        for span in copy.spans:
            if any(span.ends.get(number, 0) > end for number, end, _ in lost):
                if (holes := self._accepted_holes(copy, span)) is None:
                    raise RinglogError(state.histories.losses[span.name].describe())
                copy = self._rewritten(copy, span, holes)
        state.histories.differing.discard(self._topic.topic_uuid)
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
        spans = (replace(new, shares=shares) if one is old else one for one in copy.spans)
        return replace(copy, spans=tuple(one for one in spans if one.packs))

    def _pieces(self, copy: Copy, span: Span) -> Iterator[tuple[int, bytes | range]]:
        """Yield what the copy needs of a span, by partition: intact batches, and holes."""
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
    rows = copy.partitions
    return {
        number: range(
            max(span.shares[number].begin, rows[number].start), min(end, rows[number].end)
        )
        for number, end in span.ends.items()
    }


def _is_in(hole: _Hole, others: Iterable[_Hole]) -> bool:
    number, begin, end = hole
    return any(number == other and low <= begin and end <= high for other, low, high in others)
