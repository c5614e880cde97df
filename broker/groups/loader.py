"""The state of all groups of a partition, made again from its log.

Owns how the log is read, slice by slice, and which records count. Must not know what commands do.

Invariants:
    RY1 What was replayed is the state after every committed record, or an error is told: nothing
        is passed over, and no state that lacks something is ever handed out.
    RY2 A snapshot counts only with its end; without one its parts are passed over, since the
        records before it are still there.
    RY3 The reactor never waits for a disk, and applies at most `SLICE_BYTES` of the log at a time
        (a batch, or a snapshot, is applied whole).
    RY4 A log that begins behind offset 0 begins with a snapshot.
    RY5 Commands that cannot be applied cost the groups of this partition, never the broker.
    RY6 What is damaged here is waited for as long as another replica may have it.

Source: Raft section 7 (log compaction), with the snapshot in the log itself.

Records of `__groups`: commands of one group, and snapshots of all groups of a partition.

Owns keys, headers and batches. Must not know what commands do, nor how a log is read or written.

    record           key       value                header `snapshot`
    commands         group id  commands             none
    snapshot begins  none      none                 b"begin"
    its parts        group id  commands that make   b"part"
                               a group from nothing
    snapshot ends    none      none                 b"end"

Invariants:
    KR1 A record that this version cannot read raises `UnreadableCommands`: nothing is passed over.
    KR2 A batch of a snapshot that is not its last part or end alone has at least `PART_BYTES`;
        none is longer than that and one record.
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
from ringlog.broker.runtime.interface import Shell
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
    """One record. `mark` is empty, or `BEGIN`, `PART`, `END` of a snapshot."""

    offset: int
    mark: bytes
    group_id: str
    commands: Sequence[Command]
    batch_bytes: int
    """Size of the batch that begins with it; 0 for the others of a batch."""
    written_ms: int
    """Wall clock of the coordinator that wrote it."""


def commands_batch(group_id: str, commands: Sequence[Command], now_ms: int) -> bytes:
    """One batch with commands of one group. `now_ms` is the wall clock."""
    return encode_batch([encode_commands(commands)], keys=[group_id.encode()], timestamps=now_ms)


def snapshot_batches(
    parts: Iterable[tuple[str, Sequence[Command]]], now_ms: int
) -> Iterator[bytes]:
    """Batches of a whole snapshot, in order; `parts` are (group id, commands that make it)."""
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
    """What the records of a batch from offset `first` on say. Raises UnreadableCommands."""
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
        raise UnreadableCommands("a record of a kind that this broker does not know")
    commands = decode_commands(record.value)
    group_id = record.key.decode()
    return Entry(record.offset, mark, group_id, commands, size_bytes, record.timestamp)


SLICE_BYTES = 64 << 10

MENDING_MS = 200
"""Between two looks at whether others have brought back what was damaged."""


class GroupState(Protocol):
    """All groups of one partition, as a state machine: `broker.groups.state.group.Groups`."""

    def apply(self, group_id: str, command: Command) -> None:
        """Change the state. The same commands in the same order give the same state."""

    def images(self) -> Iterable[tuple[str, Sequence[Command]]]:
        """Commands that make this state from nothing, as (group id, at most about 1 MiB)."""

    def clear(self) -> None:
        """Have no groups."""


class Replay:
    """One replay. Use `start` once; `cancel` any time. On the reactor thread.

    Attributes:
        commands: number applied since the last snapshot.
        size_bytes: size of the batches read since the last snapshot.
        snapshot_bytes: size of the batches of the last snapshot.
        latest_ms: the latest time at which something was written, wall clock.
    """

    def __init__(
        self,
        shell: Shell,
        partition: Partition,
        state: GroupState,
        on_done: Callable[[BrokerError | None], None],
    ) -> None:
        """Read nothing yet.

        Args:
            shell: workers.
            partition: led by this broker.
            state: is cleared, then gets every command in order.
            on_done: called once, unless cancelled.
        """
        self.commands = self.size_bytes = self.snapshot_bytes = 0
        self.latest_ms = 0
        self._shell = shell
        self._partition = partition
        self._state = state
        self._on_done = on_done
        self._end = Offset(0)
        self._begin = self._offset = Offset(0)
        self._snapshot_begin = 0
        self._parts: list[Entry] | None = None
        self._is_cancelled = False

    def start(self, end: Position) -> None:
        """Read up to `end` (exclusive), which is committed and stored here."""
        self._end = end.offset
        self._restart()

    def cancel(self) -> None:
        """Call back no more. Idempotent."""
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
            self._restart()  # an earlier leader's move of the log start was carried out meanwhile
            return
        except (BrokerError, StorageError) as error:
            self._failed(error)
            return
        if plan is None:
            self._done(InternalError(f"partition {self._partition.key} ends before its commit"))
            return
        offset = self._offset
        self._shell.run(lambda: _read_slice(plan, offset), self._have_read)

    def _have_read(self, entries: list[Entry] | None, error: Exception | None) -> None:
        if self._is_cancelled:
            return
        if error is not None:
            self._failed(error)
        elif entries is None:
            self._read()  # the log changed under the plan
        else:
            try:
                self._take(entries)
            except UnreadableCommands as unreadable:
                self._failed(unreadable)
                return
            # A bug there would end one broker after another, each as it comes to lead (RY5).
            except Exception as bug:  # noqa: BLE001
                _log.exception("replay of partition %s", self._partition.key)
                self._failed(bug)
                return
            self._read()

    def _take(self, entries: list[Entry]) -> None:
        if self._offset == self._begin > 0 and entries[0].mark != BEGIN:
            raise UnreadableCommands(
                f"the log begins at offset {self._begin}, and not with a snapshot"
            )
        for entry in entries:
            if entry.mark == BEGIN:
                self._parts, self._snapshot_begin = [], self.size_bytes
            elif entry.mark == PART:
                if self._parts is not None:
                    self._parts.append(entry)
            elif entry.mark == END:
                self._end_snapshot()
            else:
                self._parts = None
                self._apply(entry)
            self.size_bytes += entry.batch_bytes
            self.latest_ms = max(self.latest_ms, entry.written_ms)
        self._offset = Offset(entries[-1].offset + 1)

    def _end_snapshot(self) -> None:
        parts, self._parts = self._parts, None
        if parts is None:
            return
        self._state.clear()
        for entry in parts:
            self._apply(entry)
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
                    f"partition {partition.key} cannot be read as commands of groups: {error}",
                    hint="was it written by a newer ringlog? then upgrade this broker too",
                )
            )
            return
        answer = broker_error(error)
        if isinstance(error, DAMAGE) and partition.closed_by is None:
            answer = partition.on_damaged(error)
            if answer.retriable and partition.closed_by is None:
                self._shell.call_at(self._shell.monotonic_ms() + MENDING_MS, self._read)
                return
        self._done(partition.closed_by or answer)

    def _done(self, error: BrokerError | None) -> None:
        if not self._is_cancelled:
            self._is_cancelled = True
            self._on_done(error)


def _read_slice(plan: ReadPlan, offset: int) -> list[Entry] | None:
    """On a worker: entries from `offset` on; None: plan again. Raises UnreadableCommands."""
    result = plan.run(cached_only=False)
    if result is None:
        return None
    if not result.data:
        raise UnreadableCommands(f"offset {offset} is committed and is not there")
    entries = []
    for position, header in iter_batches(result.data):
        entries += read_entries(result.data, position, header, offset)
    return entries
