"""The record format of `__groups`, and the replay that rebuilds group state from it.

Snapshots (Raft, section 7) are stored as ordinary records in the same log:

    record           key       value                    header `snapshot`
    commands         group id  commands                 none
    snapshot begin   none      none                     b"begin"
    snapshot part    group id  commands that rebuild    b"part"
                               the group
    snapshot end     none      none                     b"end"

Every batch of a snapshot except the last holds at least `PART_BYTES`, and exceeds that by at most
one record.

- A replay either applies every committed record or fails. A record that this version cannot read
  raises `UnreadableCommands` and is never skipped.
- A snapshot without its end record is ignored, since the records before it are still in the log.
- A log whose start offset is above 0 must begin with a snapshot.
- Reads run on worker threads. The reactor applies about `SLICE_BYTES` at a time, except that a
  batch of commands or a part of a snapshot is applied whole.
- A command that cannot be applied makes this partition's groups unavailable, but does not crash the
  broker.
- If the log is damaged, the replay waits for as long as another replica may be able to repair it.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Protocol

import msgspec

from ringlog.broker.groups.state.commands import (
    Command,
    UnreadableCommands,
    decode_commands,
    encode_commands,
)
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error
from ringlog.broker.runtime.interface import Runtime
from ringlog.client.errors import BrokerError, InternalError, PartitionDamaged
from ringlog.storage.errors import OffsetOutOfRange, StorageError
from ringlog.storage.log.read import ReadPlan
from ringlog.storage.records.batch import BatchHeader, iter_batches
from ringlog.storage.records.codec import Record, decode_records, encode_batch
from ringlog.storage.types import Buffer, Offset, Position

_log = logging.getLogger(__name__)


PART_BYTES = 1 << 20
SNAPSHOT = "snapshot"
BEGIN, PART, END = b"begin", b"part", b"end"


class Entry(msgspec.Struct, frozen=True):
    """One decoded record. `mark` is `BEGIN`, `PART` or `END` in a snapshot, and else empty."""

    offset: int
    mark: bytes
    group_id: str
    commands: Sequence[Command]
    batch_bytes: int
    """Size of the batch if this is its first record, otherwise 0."""
    written_ms: int
    """Wall-clock time of the coordinator that wrote the record."""


def commands_batch(group_id: str, commands: Sequence[Command], now_ms: int) -> bytes:
    """Encode one group's commands as a batch with the wall-clock timestamp `now_ms`."""
    return encode_batch([encode_commands(commands)], keys=[group_id.encode()], timestamps=now_ms)


def snapshot_batches(
    parts: Iterable[tuple[str, Sequence[Command]]], now_ms: int
) -> Iterator[bytes]:
    """Yield the batches of a complete snapshot from (group id, commands) pairs."""
    rows: list[tuple[bytes | None, bytes | None, bytes]] = [(None, None, BEGIN)]
    size_bytes = 0
    for group_id, commands in parts:
        value = encode_commands(commands)
        rows.append((group_id.encode(), value, PART))
        size_bytes += len(value)
        if size_bytes >= PART_BYTES:
            yield _batch(rows, now_ms)
            rows, size_bytes = [], 0
    rows.append((None, None, END))
    yield _batch(rows, now_ms)


def _batch(rows: Sequence[tuple[bytes | None, bytes | None, bytes]], now_ms: int) -> bytes:
    return encode_batch(
        [value for _, value, _ in rows],
        keys=[key for key, _, _ in rows],
        headers=[((SNAPSHOT, mark),) for _, _, mark in rows],
        timestamps=now_ms,
    )


def read_entries(batch: Buffer, position: int, header: BatchHeader, first: int) -> list[Entry]:
    """Decode a batch's records, starting at offset `first`. Raises UnreadableCommands."""
    records = decode_records(batch, position, header, from_offset=first)
    size_bytes = header.size_bytes
    entries = []
    for record in records:
        try:
            entries.append(_entry(record, size_bytes))
        except (UnreadableCommands, UnicodeDecodeError) as error:
            raise UnreadableCommands(f"offset {record.offset}: {error}") from error
        size_bytes = 0
    return entries


def _entry(record: Record, size_bytes: int) -> Entry:
    mark = dict(record.headers).get(SNAPSHOT) or b""
    if mark in {BEGIN, END}:
        return Entry(record.offset, mark, "", (), size_bytes, record.timestamp)
    if mark not in {b"", PART} or record.key is None or record.value is None:
        raise UnreadableCommands("unknown record type")
    commands = decode_commands(record.value)
    group_id = record.key.decode()
    return Entry(record.offset, mark, group_id, commands, size_bytes, record.timestamp)


SLICE_BYTES = 64 << 10
SLICE_COMMANDS = 2_000
"""How many commands of a snapshot are applied in one turn of the reactor."""

REPAIR_POLL_MS = 200
"""Interval between read attempts while damaged records are repaired from another replica."""


class GroupState(Protocol):
    """The state machine of one `__groups` partition, implemented by `state.group.Groups`."""

    def apply(self, group_id: str, command: Command) -> None:
        """Apply a command. The same commands in the same order must give the same state."""

    def restore(self, group_id: str, commands: Sequence[Command]) -> None:
        """Apply one of the parts that `snapshot_parts` yielded."""

    def snapshot_parts(self) -> Iterable[tuple[str, Sequence[Command]]]:
        """Yield (group id, commands) pairs of at most about 1 MiB that rebuild this state."""

    def clear(self) -> None:
        """Remove all groups."""


class Replay:
    """A single, cancellable replay of a `__groups` partition. Reactor thread only.

    Attributes:
        commands: Number of commands applied since the last snapshot.
        size_bytes: Size of the batches read since the last snapshot.
        snapshot_bytes: Size of the last snapshot.
        earliest_ms: The wall-clock timestamp of the first record, or 0 if there is none.
        latest_ms: The highest wall-clock timestamp in the log.
    """

    def __init__(
        self,
        shell: Runtime,
        partition: Partition,
        state: GroupState,
        on_done: Callable[[BrokerError | None], None],
    ) -> None:
        """Prepare a replay. Reading begins with `start`.

        Args:
            shell: Provides worker threads and timers.
            partition: The partition to read, which this broker leads.
            state: The state to clear and rebuild.
            on_done: Called once with None or an error, unless the replay is cancelled.
        """
        self.commands = self.size_bytes = self.snapshot_bytes = 0
        self.earliest_ms = self.latest_ms = 0
        self._runtime = shell
        self._partition = partition
        self._state = state
        self._on_done = on_done
        self._end = Offset(0)
        self._begin = self._offset = Offset(0)
        self._snapshot_begin = 0
        self._parts: list[Entry] | None = None
        self._is_cancelled = False

    def start(self, end: Position) -> None:
        """Replay the log up to `end` (exclusive), which must be committed and stored locally."""
        self._end = end.offset
        self._restart()

    def cancel(self) -> None:
        """Stop the replay without calling `on_done`. Idempotent."""
        self._is_cancelled = True

    def _restart(self) -> None:
        self._state.clear()
        self._parts = None
        self.commands = self.size_bytes = self.snapshot_bytes = 0
        self._begin = self._offset = self._partition.log.log_start
        self._read()

    def _read(self) -> None:
        if self._is_cancelled:
            return
        if self._offset >= self._end:
            self._done(None)
            return
        try:
            self._partition.check_open()
            plan = self._partition.log.plan_read(self._offset, SLICE_BYTES, end=self._end)
        except OffsetOutOfRange:
            self._restart()  # a log start change made by an earlier leader just took effect
            return
        except (BrokerError, StorageError) as error:
            self._failed(error)
            return
        if plan is None:
            self._done(
                InternalError(f"partition {self._partition.key} ends before its commit position")
            )
            return
        offset = self._offset
        self._runtime.run(lambda: _read_slice(plan, offset), self._on_read)

    def _on_read(self, entries: list[Entry] | None, error: Exception | None) -> None:
        if self._is_cancelled:
            return
        if error is not None:
            self._failed(error)
        elif entries is None:
            self._read()  # the log changed after the read was planned
        else:
            self._apply_slice(self._apply_entries(entries))

    def _apply_slice(self, slices: Iterator[bool]) -> None:
        if self._is_cancelled:
            return
        try:
            has_more = next(slices, False)
        except UnreadableCommands as unreadable:
            self._failed(unreadable)
            return
        # An uncaught bug here would crash each broker in turn as it became the leader.
        except Exception as bug:  # noqa: BLE001
            _log.exception("replay of partition %s failed", self._partition.key)
            self._failed(bug)
            return
        if has_more:
            self._runtime.post(lambda: self._apply_slice(slices))
        else:
            self._read()

    def _apply_entries(self, entries: list[Entry]) -> Iterator[bool]:
        """Apply entries, and yield True wherever the reactor should serve others first."""
        if self._offset == self._begin > 0 and entries[0].mark != BEGIN:
            raise UnreadableCommands(f"the log starts at offset {self._begin} without a snapshot")
        for entry in entries:
            if entry.mark == BEGIN:
                self._parts, self._snapshot_begin = [], self.size_bytes
            elif entry.mark == PART:
                if self._parts is not None:
                    self._parts.append(entry)
            elif entry.mark == END:
                yield from self._end_snapshot()
            else:
                self._parts = None
                self._apply(entry)
            self.size_bytes += entry.batch_bytes
            self.earliest_ms = self.earliest_ms or entry.written_ms
            self.latest_ms = max(self.latest_ms, entry.written_ms)
        self._offset = Offset(entries[-1].offset + 1)

    def _end_snapshot(self) -> Iterator[bool]:
        parts, self._parts = self._parts, None
        if parts is None:
            return
        self._state.clear()
        count = 0
        for entry in parts:
            self._state.restore(entry.group_id, entry.commands)
            count += len(entry.commands)
            if count >= SLICE_COMMANDS:
                count = 0
                yield True
        self.snapshot_bytes = self.size_bytes - self._snapshot_begin
        self.size_bytes = self.commands = 0

    def _apply(self, entry: Entry) -> None:
        for command in entry.commands:
            self._state.apply(entry.group_id, command)
        self.commands += len(entry.commands)

    def _failed(self, error: Exception) -> None:
        partition = self._partition
        if isinstance(error, UnreadableCommands):
            self._done(
                PartitionDamaged(
                    f"partition {partition.key} contains unreadable group state: {error}",
                    hint="if a newer version of ringlog wrote it, upgrade this broker too",
                )
            )
            return
        answer = broker_error(error)
        if isinstance(error, DAMAGE) and partition.closed_by is None:
            answer = partition.on_damaged(error)
            if answer.retriable and partition.closed_by is None:
                self._runtime.call_at(self._runtime.monotonic_ms() + REPAIR_POLL_MS, self._read)
                return
        self._done(partition.closed_by or answer)

    def _done(self, error: BrokerError | None) -> None:
        if not self._is_cancelled:
            self._is_cancelled = True
            self._on_done(error)


def _read_slice(plan: ReadPlan, offset: int) -> list[Entry] | None:
    """Read and decode entries from `offset` on a worker. Return None if the plan is stale."""
    result = plan.run(cached_only=False)
    if result is None:
        return None
    if not result.data:
        raise UnreadableCommands(f"committed offset {offset} is missing from the log")
    entries = []
    for position, header in iter_batches(result.data):
        entries += read_entries(result.data, position, header, offset)
    return entries
