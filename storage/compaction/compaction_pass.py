"""One pass of compaction over a replica's closed segments, in small slices of work.

1. Read the records from `clean` on into a `KeyMap`, until the target or the memory limit. This
   offset is the *end* of the pass. Further passes follow if it is below the target.
2. Rewrite the segments below the end, oldest first, and merge small ones. Each new segment
   replaces the old ones atomically, and a segment that would not change is left alone.
3. Store the end as the new `clean` offset. After a crash before this step, the pass is repeated.

A batch that the producer state remembers keeps its header even if all its records are removed, so
that replaying the compacted log still detects duplicates. Batches of forgotten producers lose
their producer id, because a replay would otherwise bring back an outdated sequence number.

A one-group copy (see `storage.records.one_group`) replaces no record, because other groups skip it.
If its original is gone, as after a compaction at feature level 2, the copy loses its producer id
and epoch. That makes it an ordinary record, which every group receives.

The pass reads and writes the committed view, so an aborted value replaces nothing. Markers stay
until they are below the horizon, like tombstones, because a replica that has not compacted their
transactions still needs them.

Every segment is checked against its seal as it is read. A batch that cannot be decoded is kept,
and noted in the compaction state, so that the leader keeps the tombstones after it.
"""

from bisect import bisect_left
from collections.abc import Generator, Iterator
from itertools import pairwise
from typing import Final

from crc32c import crc32c
from msgspec.structs import replace

from ringlog.storage.compaction.key_map import ENTRY_BYTES, KeyMap
from ringlog.storage.errors import CorruptBatch, DamagedLog, FileMissing, ReadFailed
from ringlog.storage.log.committed_view import without_flag
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.producer_replay import damaged_log
from ringlog.storage.records.batch import (
    HEADER_SIZE,
    KEEP_GIL,
    NO_EPOCH,
    NO_SEQUENCE,
    BatchHeader,
    pack_header,
    read_header,
)
from ringlog.storage.records.codec import Record, decode_records
from ringlog.storage.records.gaps import gap_batch, thin_batch
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH, only_group
from ringlog.storage.records.runs import Run
from ringlog.storage.records.small_batches import JoinedBatch, join_run
from ringlog.storage.segments.index import MAX_RELATIVE_OFFSET
from ringlog.storage.segments.rewrite import RewrittenSegment, SegmentWriter
from ringlog.storage.segments.scan import BrokenChain, ScannedBatch, scan_batches, split_runs
from ringlog.storage.segments.segment import Segment, unreadable_error, verification_error
from ringlog.storage.state.producer_state import ProducerTable
from ringlog.storage.state.transaction_state import Outcomes, TransactionState
from ringlog.storage.types import NO_PRODUCER_ID, Offset

SLICE_BYTES: Final = 32 << 10
"""Work done by one call of `run`, which keeps the GIL for less than a millisecond."""

_PART_RECORDS: Final = 256
"""A slice can end after this many records of a batch."""

_BATCH_COST_BYTES: Final = 1500
_RECORD_COST_BYTES: Final = 64
"""The work for a batch or a record apart from its bytes, counted as that many more bytes."""

_READ_BYTES: Final = 1 << 18
_RUN_BYTES: Final = 64 << 10
_RUN_BATCH_COST_BYTES: Final = 128
"""The work for writing one batch of a run."""


class CompactionPass:
    """A pass over one log. Call `run` on a worker and `apply` on the reactor, in turns.

    Attributes:
        read_bytes: The number of bytes read so far.
        total_bytes: The number of bytes that the pass reads if all keys fit in memory.
        is_done: True once the pass has ended, or was abandoned because the log changed.
    """

    def __init__(self, log: PartitionLog, segments: list[Segment], memory_bytes: int) -> None:
        """Use `plan` instead."""
        assert log.start_state is not None
        self._log = log
        self._state, self._config, self._rewrites = log.compaction, log.config, log.rewrites
        self._segments, self._log_start = segments, log.log_start
        self._epoch_at = log.raft_log.frozen_epoch_at()
        self._control_entries = log.raft_log.frozen_entries()
        self._control_offsets: set[Offset] = set()
        self._keys = KeyMap(memory_bytes)
        # The map takes a run whole, so a run must be small beside it.
        self._run_bytes = min(_RUN_BYTES, memory_bytes // ENTRY_BYTES)
        self._producers = ProducerTable()
        self._producers.restore(log.start_state.producers)
        self._transactions = log.transactions if log.markers else TransactionState()
        self._has_markers = False
        self._remembered: set[Offset] = set()
        self._undecodable: tuple[Offset, Offset] | None = None
        self._end = self._state.target
        self._slices = self._compact()
        self._work = 0
        self._writer: SegmentWriter | None = None
        self._ready: tuple[list[Segment], RewrittenSegment] | None = None
        self._is_complete = False
        self.read_bytes = 0
        self.total_bytes = 2 * sum(segment.size_bytes for segment in segments)
        self.is_done = False

    @classmethod
    def plan(cls, log: PartitionLog, memory_bytes: int) -> CompactionPass | None:
        """Return a pass, or None until the segments below the target are closed and written.

        The log's last stable offset must have reached the target.
        """
        if log.start_state is None or log.is_replacing or log.end.offset < log.compaction.target:
            return None
        segments = [one for one in log.segments() if one.base_offset < log.compaction.target]
        if any(segment.sealed_bytes is None for segment in segments):
            return None
        return cls(log, segments, memory_bytes)

    # -- on the reactor

    @property
    def is_stale(self) -> bool:
        """True if the log was reset or repaired since the pass began. Errors then mean nothing."""
        log = self._log
        return log.rewrites != self._rewrites or log.compaction.target < self._state.target

    def apply(self, now_ms: int) -> None:
        """Apply the result of the last `run` to the log, whose next job then stores it."""
        log = self._log
        if self.is_stale or (self._ready and not log.replace_segments(*self._ready)):
            self.is_done = True
            return
        self._ready, self._rewrites = None, log.rewrites
        if self._is_complete:
            self.is_done = True
            log.set_compaction(log.compaction.after_pass(
                self._end, self._state.horizon,
                found_tombstones=self._keys.has_tombstones or self._has_markers,
                undecodable=self._undecodable, now_ms=now_ms,
            ))  # fmt: skip

    # -- on a worker

    def run(self) -> None:
        """Do the next slice of work. After an error, only `close` may be called.

        Raises:
            DamagedLog: A segment is damaged or unreadable.
            DiskFull, LogDirFailed, FileMissing: The new segment could not be written.
        """
        self._work, read_before = 0, self.read_bytes
        for _ in self._slices:
            if self._work + self.read_bytes - read_before >= SLICE_BYTES or self._ready:
                return
        self._is_complete = True

    def close(self) -> None:
        """Remove the files of a segment that was not applied."""
        if self._writer is not None:
            self._writer.discard()
        if self._ready is not None:
            self._ready[1].discard()

    def _compact(self) -> Iterator[None]:
        self._control_offsets = {entry.offset for entry in self._control_entries()}
        self._end = yield from self._map_keys()
        rows = self._producers.snapshot().expanded().producers
        self._remembered = {batch.base_offset for row in rows for batch in row.batches}
        left = [one for one in reversed(self._segments) if one.base_offset < self._end]
        while left:
            if self._is_deleted(left[-1]):
                left.pop()
            else:
                yield from self._rewrite_group(left)
        while self._keys.release_some():
            self._work += SLICE_BYTES // 8
            yield

    def _map_keys(self) -> Generator[None, None, Offset]:
        """Fill the key map and the producer table, and return the end of the pass."""
        clean, target = self._state.clean, self._state.target
        for segment in self._segments:
            for header, _position, data in self._batches(segment):
                if header.base_offset >= target:
                    return target
                is_new = header.next_offset > clean
                if is_new and not self._keys.has_room_for(header.record_count):
                    return header.base_offset
                if header.is_control:
                    self._has_markers |= is_new
                    yield
                    continue
                if is_new or header.producer_epoch == ONE_GROUP_EPOCH:
                    for _start, part in self._parts(header, _decode(data, header)):
                        if _is_copy(header, part):
                            self._keys.add_copies(part, are_new=is_new)
                        elif is_new:
                            self._keys.add(part)
                        yield
                self._producers.note(header, header.base_offset)
                yield
        return target

    def _rewrite_group(self, left: list[Segment]) -> Iterator[None]:
        """Pop the next segments from `left`, and rewrite them into one."""
        self._writer = writer = SegmentWriter(self._log.files, left[-1].base_offset, "cleaner")
        group: list[Segment] = []
        while left and (not group or self._can_merge(group[0], writer, left[-1])):
            group.append(left.pop())
            for header, _position, data in self._batches(group[-1]):
                yield from self._copy(header, data, writer)
                yield
            if self._is_deleted(group[0]):
                left.extend(reversed(group[1:]))
                writer.discard()
                return
        new = writer.finish(max(segment.rolled_ms or 0 for segment in group))
        if len(group) == 1 and new.segment.written_crc == group[0].written_crc:
            new.discard()
        else:
            self._ready = group, new
        self._writer = None
        yield

    def _can_merge(self, first: Segment, writer: SegmentWriter, following: Segment) -> bool:
        """Return True if the segments fit together, and retention would delete both as soon."""
        config = self._config
        limits = [config.segment_size_bytes, config.retention_size_bytes]
        periods = {one.last_time_ms // config.roll_age_ms for one in (first, following)}
        return (
            writer.size_bytes + following.size_bytes <= min(one for one in limits if one >= 0)
            and following.next_offset - first.base_offset <= MAX_RELATIVE_OFFSET
            and (config.retention_ms < 0 or len(periods) == 1)
        )

    def _copy(self, header: BatchHeader, data: memoryview, writer: SegmentWriter) -> Iterator[None]:
        """Write what remains of one batch or run."""
        is_needed_marker = header.is_control and header.base_offset >= self._state.horizon
        if header.base_offset >= self._end or header.is_lost or is_needed_marker:
            writer.add(data, header)
            return
        records = [] if header.is_control else _decode(data, header)
        kept: list[int] = []
        for start, part in self._parts(header, records):
            kept += [start + index for index in self._keys.survivors(part, self._state.horizon)]
            yield
        if isinstance(header, Run):
            yield from self._copy_run(header, [records[index] for index in kept], writer)
        else:
            self._copy_batch(header, data, records, kept, writer)

    def _copy_batch(
        self,
        header: BatchHeader,
        data: memoryview,
        records: list[Record],
        kept: list[int],
        writer: SegmentWriter,
    ) -> None:
        if is_copy := _is_copy(header, records):
            # A redrive writes one batch for each producer id, so no sequence can be outdated.
            drops_producer = self._keys.lack_originals(records[index] for index in kept)
        else:
            drops_producer = self._is_forgotten(header)
        if drops_producer or not is_copy:
            self._keys.note_originals(records[index] for index in kept)
        if len(records) != header.record_count and not header.is_control:
            if header.next_offset > self._log_start:
                begin = self._undecodable[0] if self._undecodable else header.base_offset
                self._undecodable = begin, header.next_offset
            writer.add(data, header)
        elif not kept and header.base_offset not in self._remembered:
            extend = header.base_offset not in self._control_offsets
            writer.add_gap(header.next_offset, header.leader_epoch, extend=extend)
        elif drops_producer:
            anonymous = replace(
                header,
                producer_id=NO_PRODUCER_ID,
                producer_epoch=NO_EPOCH,
                base_sequence=NO_SEQUENCE,
            )
            writer.add(thin_batch(data, anonymous, records, kept))
        elif len(kept) < len(records):
            writer.add(thin_batch(data, header, records, kept))
        else:
            writer.add(data, header)

    def _copy_run(self, run: Run, kept: list[Record], writer: SegmentWriter) -> Iterator[None]:
        """Write what remains of a run. Most of its batches stay or go as a whole."""
        self._keys.note_originals(kept)
        kept_offsets = [record.offset for record in kept]
        passed = 0
        for position, (begin, end) in zip(run.positions, pairwise(run.offsets), strict=False):
            count = bisect_left(kept_offsets, end, passed) - passed
            passed += count
            self._work += _RUN_BATCH_COST_BYTES
            if not count and begin not in self._remembered:
                extend = begin not in self._control_offsets
                writer.add_gap(Offset(end), run.leader_epoch, extend=extend)
                continue
            header = read_header(run.data, position)
            data = run.data[position : position + header.size_bytes]
            if count == header.record_count and not self._is_forgotten(header):
                writer.add(data, header)
            else:
                self._work += _BATCH_COST_BYTES
                records = _decode(data, header)
                survivors = self._keys.survivors(records, self._state.horizon)
                self._copy_batch(header, data, records, survivors, writer)
            yield

    def _is_forgotten(self, header: BatchHeader) -> bool:
        return header.producer_id != NO_PRODUCER_ID and header.producer_id not in self._producers

    def _parts(
        self, header: BatchHeader, records: list[Record]
    ) -> Iterator[tuple[int, list[Record]]]:
        """Split a batch's records, and yield each part with the index of its first record.

        Each part counts as its share of the batch's bytes, which spreads the throttle's pauses.
        """
        for start in range(0, len(records), _PART_RECORDS):
            part = records[start : start + _PART_RECORDS]
            self.read_bytes += header.size_bytes * len(part) // len(records)
            self._work += _RECORD_COST_BYTES * len(part)
            yield start, part

    def _is_deleted(self, segment: Segment) -> bool:
        return segment.next_offset <= self._log.base.offset

    def _batches(self, segment: Segment) -> Iterator[ScannedBatch]:
        """Yield a segment's verified batches. Stop early if retention deletes the segment."""
        outcomes = Outcomes(self._transactions, segment.base_offset, segment.next_offset)
        try:
            batches = () if self._is_deleted(segment) else self._scan(segment)
            for batch in split_runs(split_runs(batches, self._state.clean), self._end):
                header = batch.header
                if isinstance(header, Run) and not _can_join(header):
                    for at, (data, one) in zip(header.positions, header.batches(), strict=False):
                        self._work += _BATCH_COST_BYTES
                        yield ScannedBatch(one, batch.position + at, data)
                    continue
                is_decided = header.is_transactional and header.base_offset < self._end
                yield _decided(batch, outcomes) if is_decided and not header.is_control else batch
        except DamagedLog:
            if not self._is_deleted(segment):
                raise

    def _scan(self, segment: Segment) -> Iterator[ScannedBatch]:
        files, expected = self._log.files, segment.sealed_bytes
        assert expected is not None
        crc = files.seed
        try:
            segment.check(files, self._epoch_at)
            for batch in scan_batches(
                segment.file(files), begin=0, end=segment.size_bytes,
                first_offset=segment.base_offset, epoch_at=self._epoch_at, read_bytes=_READ_BYTES,
                run_bytes=self._run_bytes,
            ):  # fmt: skip
                crc = crc32c(batch.data, crc, KEEP_GIL)
                read_bytes = self.read_bytes + len(batch.data)
                self._work += _BATCH_COST_BYTES
                yield batch
                self.read_bytes = read_bytes
        except BrokenChain as error:
            raise damaged_log(files, segment, error) from error
        except (FileMissing, ReadFailed) as error:
            raise unreadable_error(files, segment, error) from error
        if crc != expected.crc:
            raise verification_error(files, segment.base_offset, expected)


def has_compacted_copies(log: PartitionLog) -> bool:
    """Return True if the compacted part of the log may have one-group copies without originals.

    A compaction at feature level 2 left them only for remembered producers.
    """
    clean = log.compaction.clean
    rows = log.producers.snapshot().expanded().producers if clean and log.knows_producers else ()
    return any(
        row.producer_epoch == ONE_GROUP_EPOCH
        and log.log_start <= row.batches[0].base_offset < clean
        for row in rows
    )


def _decided(batch: ScannedBatch, outcomes: Outcomes) -> ScannedBatch:
    """Return a transactional batch as an ordinary one, without records unless it has committed."""
    header, outcome = without_flag(batch.header), outcomes.of(batch.header)
    if outcome == "committed":
        data = pack_header(header, batch.data[HEADER_SIZE:]) + batch.data[HEADER_SIZE:]
    elif outcome == "aborted":
        data = thin_batch(batch.data, header, (), ())
    else:
        data = gap_batch(header.base_offset, header.next_offset, header.leader_epoch, lost=True)
    return ScannedBatch(read_header(data), batch.position, memoryview(data))


def _is_copy(header: BatchHeader, records: list[Record]) -> bool:
    return bool(records) and only_group(header, records[0].headers) is not None


def _can_join(run: Run) -> bool:
    """Return True if a run has about one record in each batch, and all can be decoded at once."""
    return run.record_count <= 2 * run.batch_count and _joined(run) is not None


def _joined(run: Run) -> JoinedBatch | None:
    joined = join_run(run.data, read_header(run.data), run.record_count + 1)
    return joined if joined and joined.stored_bytes == run.size_bytes else None


def _decode(data: memoryview, header: BatchHeader) -> list[Record]:
    """Return a batch's records, or none if they are invalid or exceed a decompression limit."""
    if isinstance(header, Run):
        joined = _joined(header)
        assert joined is not None
        return decode_records(joined.data, 0, joined.header)
    try:
        return decode_records(data, 0, header) if header.record_count else []
    except CorruptBatch:
        return []
