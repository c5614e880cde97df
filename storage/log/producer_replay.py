"""Rebuilding the idempotent producer state from a log's files.

The state at an offset is the state in `start-state` plus all batches from the base to that offset.
As in Kafka, snapshot files shorten the replay:

- `producer-snapshot` is written at a clean shutdown and describes the log end.
- `producer-snapshot-roll` is written at each roll and describes the start of the active segment. It
  is used after a crash or a truncation into the active segment.
"""

from collections.abc import Iterable
from typing import Final

from ringlog.storage.errors import DamagedLog, FileMissing, ReadFailed
from ringlog.storage.records.runs import MAX_RUN_BYTES
from ringlog.storage.segments.scan import BrokenChain, EpochAt, scan_batches, split_runs
from ringlog.storage.segments.segment import (
    PartitionFiles,
    Segment,
    read_cache,
    segment_name,
    unreadable_error,
    write_whole,
)
from ringlog.storage.state.producer_state import (
    SNAPSHOT_NAME,
    ProducerTable,
    TableSnapshot,
    decode_snapshot,
)
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import Offset, Position

ROLL_SNAPSHOT_NAME: Final = f"{SNAPSHOT_NAME}-roll"
PRODUCER_CACHES: Final = (SNAPSHOT_NAME, ROLL_SNAPSHOT_NAME)


def save_producers(
    files: PartitionFiles, name: str, producers: TableSnapshot, at: Position
) -> None:
    """Write a snapshot file with the producer state at position `at`."""
    table = ProducerTable()
    table.restore(producers)
    write_whole(files.directory, name, table.encode_snapshot(at, seed=files.seed))


def replay_producers(
    table: ProducerTable,
    files: PartitionFiles,
    segment: Segment,
    epoch_at: EpochAt,
    *,
    begin: Offset | None = None,
    end: Offset | None = None,
) -> None:
    """Replay the batches of `segment` in [`begin`, `end`) into `table`. None means unbounded.

    Raises:
        DamagedLog: A batch or the whole segment is damaged or unreadable.
    """
    try:
        segment.check(files, epoch_at)
        batches = scan_batches(
            segment.file(files),
            begin=0,
            end=segment.size_bytes,
            first_offset=segment.base_offset,
            epoch_at=epoch_at,
            run_bytes=MAX_RUN_BYTES,
        )
        for header, _position, _data in split_runs(split_runs(batches, begin), end):
            if begin is None or header.base_offset >= begin:
                table.note(header, header.base_offset)
            if end is not None and header.next_offset >= end:
                # Stop here, because later batches may not have been written to the file yet.
                return
    except BrokenChain as error:
        raise damaged_log(files, segment, error) from error
    except (FileMissing, ReadFailed) as error:
        raise unreadable_error(files, segment, error) from error


def producers_at(
    offset: Offset,
    files: PartitionFiles,
    start: StartState,
    segments: Iterable[Segment],
    epoch_at: EpochAt,
    *,
    is_past_damage: bool = False,
) -> TableSnapshot:
    """Rebuild the producer state at `offset` from the nearest snapshot at or below it.

    Args:
        offset: A batch boundary at or above the base of `start`.
        files: The partition's directory and checksum seed.
        start: The stored `start-state`.
        segments: All segments of the log, in order.
        epoch_at: Returns the expected leader epoch for an offset.
        is_past_damage: Skip damaged segments, for when they cannot be repaired. Their sequence
            numbers are unknown, so only producers that wrote after the damage are remembered.
            Transactions whose outcomes those segments may hold count as lost.

    Raises:
        DamagedLog: A batch that must be replayed is damaged.
    """
    begin, snapshot = start.base_offset, start.producers
    for name in PRODUCER_CACHES:
        data = read_cache(files.directory, name)
        found = None if data is None else decode_snapshot(data, seed=files.seed)
        if found is not None and begin <= found[0].offset <= offset:
            begin, snapshot = found[0].offset, found[1]
    table = ProducerTable()
    table.restore(snapshot)
    for segment in segments:
        if begin < segment.next_offset and segment.base_offset < offset:
            try:
                replay_producers(table, files, segment, epoch_at, begin=begin, end=offset)
            except DamagedLog as error:
                if not is_past_damage:
                    raise
                known, table = table.transactions or start.producers.transactions, ProducerTable()
                if known:
                    first = max(begin, min(error.first_offset, segment.next_offset))
                    table.transactions = known.after_loss(first, min(offset, segment.next_offset))
    return table.snapshot()


def damaged_log(files: PartitionFiles, segment: Segment, error: BrokenChain) -> DamagedLog:
    """Convert a scan error into a DamagedLog with the file, position and affected offsets."""
    index = segment.index_if_loaded()
    following = None if index is None else index.offset_after(error.position)
    return DamagedLog(
        str(error),
        path=f"{files.directory.path}/{segment_name(segment.base_offset)}",
        position=error.position,
        first_offset=error.offset,
        end_offset=max(segment.next_offset if following is None else following, error.offset),
    )
