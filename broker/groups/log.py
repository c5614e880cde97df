"""One partition of `__groups` while this broker leads it: what a coordinator's word rests on.

Owns append, the wait for commits, replay and snapshots, for one term of leadership. Must not know
what commands do, nor requests.

    append(group, commands) -> position      the caller applies them at once, in the same call
    when_committed(position) -> callback     what rests on them goes on here
    before_reply(position) -> callback       a reply leaves here

Invariants:
    GL1 A command is appended before it is applied, and what was not appended is not applied.
    GL2 `when_committed` calls back with None only if everything up to the position is committed
        in this term or by it. With an error the outcome is unknown.
    GL3 After `close`, and in another term, nothing is appended: state of an earlier term of
        leadership is never written down.
    GL4 The log start moves to a snapshot's begin only once its end is committed.
    GL5 A snapshot is taken between two turns of the reactor, when all that is appended is applied.
    GL6 Times of what is written only grow, whatever the clocks of brokers do.
    GL7 Snapshots take no more of the log than commands do: none is begun before commands have
        taken as much as the last snapshot.
    GL8 No reply waits long for a commit that disks have no room for: it names them, and says that
        the outcome is unknown. The term goes on, so whoever acts on the state waits on.

Source: Raft sections 7 and 8.
"""

import logging
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from ringlog.broker.groups.loader import GroupState, Replay, commands_batch, snapshot_batches
from ringlog.broker.groups.state.commands import Command
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import broker_error
from ringlog.broker.runtime.interface import Shell, Timer
from ringlog.client.errors import (
    BrokerError,
    Busy,
    DiskFull,
    NotLeader,
    RequestTimedOut,
    StorageFailed,
)
from ringlog.storage.errors import StorageError
from ringlog.storage.types import Offset, Position

SNAPSHOT_BYTES = 2 << 20
SNAPSHOT_COMMANDS = 10_000
MAX_UNCOMMITTED_BYTES = 8 << 20
"""More is not appended while so much waits for its commit."""

ROOM_LOOK_MS = 500
"""How often it is looked why replies wait: within a client's shortest attempt."""

Ended = Callable[[BrokerError | None], None]

_log = logging.getLogger(__name__)


class Space(Protocol):
    """What of `broker.replicas.manager.Partitions` is needed."""

    def why_no_commands(self) -> BrokerError | None:
        """None: there is room."""

    def note_appended(self, partition: Partition, size_bytes: int) -> None:
        """Count a batch."""


class Limits(NamedTuple):
    """When a snapshot is due: at either, if GL7 lets it."""

    snapshot_bytes: int = SNAPSHOT_BYTES
    snapshot_commands: int = SNAPSHOT_COMMANDS


DEFAULT_LIMITS = Limits()


class GroupLog:
    """Made by `groups.shards` for each term that this broker leads. On the reactor thread."""

    def __init__(
        self,
        partition: Partition,
        shell: Shell,
        state: GroupState,
        space: Space,
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        """Begin a term; `replay` comes before anything else.

        Args:
            partition: led by this broker now.
            shell: clocks and workers.
            state: all groups of the partition.
            space: is asked for room, and told of every batch.
            limits: of snapshots.
        """
        self._partition = partition
        self._shell = shell
        self._state = state
        self._space = space
        self._limits = limits
        self._term = partition.leader_epoch
        self._is_closed = False
        self._replay: Replay | None = None
        self._commands = self._size_bytes = self._last_snapshot_bytes = 0
        self._uncommitted_bytes = 0
        self._snapshot_posted = False
        self._set_clock(0)
        self._ended: list[tuple[Ended, BrokerError | None]] = []
        self._replies: dict[object, Ended] = {}
        self._room_look: Timer | None = None
        self._overdue = 0
        """Waits whose replies have left without them (GL8)."""

    # -- replay ----------------------------------------------------------------------------

    def replay(self, on_done: Ended) -> None:
        """Wait until this leader knows what is committed, and make the state from it."""

        def done(error: BrokerError | None) -> None:
            replay, self._replay = self._replay, None
            if replay is not None and error is None:
                self._commands, self._size_bytes = replay.commands, replay.size_bytes
                self._last_snapshot_bytes = replay.snapshot_bytes
                self._set_clock(replay.latest_ms)
            on_done(error)

        # The opening of this term is the last thing there: all before it commits with it.
        end = self._partition.log.end
        replay = self._replay = Replay(self._shell, self._partition, self._state, done)

        def committed(error: BrokerError | None) -> None:
            if self._is_closed:
                return
            if error is not None:
                done(error)
            else:
                # A majority may hold it before this replica does.
                self._partition.await_stored(end, _Wait(self, stored))

        def stored(error: BrokerError | None) -> None:
            if self._is_closed:
                return
            if error is not None:
                done(error)
            else:
                replay.start(end)

        self._partition.await_commit(end, _Wait(self, committed))

    # -- the clock -------------------------------------------------------------------------

    def now_ms(self) -> int:
        """Wall clock, milliseconds; in one log it only goes on, also from broker to broker.

        Times to come stand in the log: a clock that was set back would put them off for as long.
        """
        since_ms = self._shell.monotonic_ms() - self._anchor_monotonic_ms
        self._set_clock(self._anchor_ms + since_ms)
        return self._anchor_ms

    def _set_clock(self, at_least_ms: int) -> None:
        self._anchor_ms = max(self._shell.now_ms(), at_least_ms)
        self._anchor_monotonic_ms = self._shell.monotonic_ms()

    # -- writing ---------------------------------------------------------------------------

    @property
    def end(self) -> Position:
        """Position behind everything appended: a reply about the state waits for it."""
        return self._partition.log.end

    def lack_of_room(self) -> BrokerError | None:
        """Why this broker's disk, or those of a majority, take no commands; None: they do."""
        partition = self._partition
        if partition.closed_by is None and (lack := partition.group.lack_of_room()):
            return DiskFull(f"partition {partition.key} {lack}", hint="groups go on by themselves")
        full = self._space.why_no_commands()
        if full is None and partition.waits_for_space:
            cause = f"the broker's disk has no space for partition {partition.key}"
            return DiskFull(cause, hint="free some there: groups go on by themselves")
        return full

    def append(self, group_id: str, commands: Sequence[Command]) -> Position:
        """Append commands of one group, as one batch; the caller applies them at once.

        Returns:
            The position to give to `when_committed`.

        Raises:
            NotLeader: this broker leads no more, or is handing over.
            Busy: too much waits for its commit.
            DiskFull: only what deleting needs is free.
            BrokerError: the partition is closed, or refuses it. Nothing was appended.
        """
        if self._uncommitted_bytes >= MAX_UNCOMMITTED_BYTES:
            raise Busy(
                f"{self._uncommitted_bytes} bytes of commands of partition {self._partition.key} "
                f"wait for their commit",
                hint="try again in a moment; if it lasts, a majority of brokers or a disk is slow",
            )
        if (full := self.lack_of_room()) is not None:
            raise full
        now_ms = self.now_ms()
        end = self._append(commands_batch(group_id, commands, now_ms), now_ms)
        self._commands += len(commands)
        if self._is_snapshot_due() and not self._snapshot_posted:
            self._snapshot_posted = True
            self._shell.post(self._snapshot)
        self._partition.pump()
        return end

    def _append(self, batch: bytes, now_ms: int) -> Position:
        partition = self._partition
        gone = self._gone()
        if gone is not None:
            raise gone
        try:
            end = partition.produce(batch, now_ms).end
        except StorageError as error:
            raise broker_error(error) from error
        size_bytes = len(batch)
        self._size_bytes += size_bytes
        self._uncommitted_bytes += size_bytes
        self._space.note_appended(partition, size_bytes)
        partition.await_commit(end, _Release(self, size_bytes))
        return end

    def _gone(self) -> BrokerError | None:
        """Why this term is over, if it is: what is committed later is not this log's business."""
        partition = self._partition
        if partition.closed_by is not None:
            return partition.closed_by
        if self._is_closed or not partition.is_leader or partition.leader_epoch != self._term:
            return NotLeader(
                f"this broker does not lead partition {partition.key} any more",
                hint="try again in a moment",
            )
        return None

    def release(self, size_bytes: int) -> None:
        """A batch of `size_bytes` is committed, or never will be known to be."""
        self._uncommitted_bytes -= size_bytes

    # -- waiting ---------------------------------------------------------------------------

    def when_committed(self, position: Position, callback: Ended) -> None:
        """Call back, on a turn of its own, once `position` is committed or unknown for good.

        Callbacks come in the order of their positions. What was appended never ends as refused:
        another replica may hold it and lead.
        """
        gone = self._gone()
        if gone is not None:
            self.ended(callback, gone)
            return

        def told(error: BrokerError | None) -> None:
            callback(error if error is None else _unknown(error))

        self._partition.await_commit(position, _Wait(self, told))

    def before_reply(self, position: Position, callback: Ended) -> None:
        """`when_committed` for a client that waits: sooner where room is lacking (GL8)."""
        if self._overdue and (full := self.lack_of_room()) is not None:
            # Clients ask again and again, and each wait would be kept until there is room.
            self.ended(callback, _unknown(full))
            return
        key = object()
        self._replies[key] = callback
        if self._room_look is None:
            self._look_later()

        def told(error: BrokerError | None) -> None:
            if self._replies.pop(key, None) is None:
                self._overdue -= 1
            else:
                callback(error)

        self.when_committed(position, told)

    def _look_later(self) -> None:
        due_ms = self._shell.monotonic_ms() + ROOM_LOOK_MS
        self._room_look = self._shell.call_at(due_ms, self._look_at_room)

    def _look_at_room(self) -> None:
        self._room_look = None
        if not self._replies:
            return
        if (full := self.lack_of_room()) is None:
            self._look_later()
            return
        replies, self._replies = self._replies, {}
        self._overdue += len(replies)
        for callback in replies.values():
            callback(_unknown(full))

    def confirm(self, callback: Ended) -> None:
        """Call back once it is sure that this broker leads and everything appended is committed.

        For reads: what the state says now was true at some moment after this call. With an error
        it cannot be told. The answer may take as long as an election when a majority is away.
        """
        gone = self._gone()
        if gone is not None:
            self.ended(callback, gone)
            return
        end = self.end

        def led(error: BrokerError | None) -> None:
            if error is not None:
                callback(error)
            else:
                self.before_reply(end, callback)

        try:
            self._partition.confirm(_Wait(self, led))
        except BrokerError as error:
            self.ended(callback, error)

    def ended(self, callback: Ended, error: BrokerError | None) -> None:
        """A wait has ended inside the partition: call back outside of it."""
        self._ended.append((callback, error))
        if len(self._ended) == 1:
            self._shell.post(self._call_back)

    def _call_back(self) -> None:
        ended, self._ended = self._ended, []
        for callback, error in ended:
            callback(error)

    def close(self) -> None:
        """Append and replay nothing more. Waits go on and end by themselves."""
        self._is_closed = True
        if self._room_look is not None:
            self._room_look.cancel()
        if self._replay is not None:
            self._replay.cancel()
            self._replay = None

    # -- snapshots -------------------------------------------------------------------------

    def _is_snapshot_due(self) -> bool:
        limits = self._limits
        return self._size_bytes >= self._last_snapshot_bytes and (
            self._size_bytes >= limits.snapshot_bytes or self._commands >= limits.snapshot_commands
        )

    def _snapshot(self) -> None:
        self._snapshot_posted = False
        if self._is_closed:
            return
        partition = self._partition
        end = self.end
        begin = end.offset
        now_ms = self.now_ms()
        self._size_bytes = 0
        try:
            for batch in snapshot_batches(self._state.images(), now_ms):
                end = self._append(batch, now_ms)
        except BrokerError as error:
            # The state is still in the log; the next one is due as if this had succeeded.
            _log.warning("partition %s: no snapshot was taken: %s", partition.key, error)
        else:
            self._last_snapshot_bytes = self._size_bytes
            self.when_committed(end, lambda error: self._snapshot_ended(begin, error))
        self._size_bytes = self._commands = 0
        partition.pump()

    def _snapshot_ended(self, begin: Offset, error: BrokerError | None) -> None:
        if error is not None or self._is_closed:
            return  # whoever leads next takes one
        try:
            self._partition.delete_records(begin, _Wait(self, _pass_over))
        except (BrokerError, StorageError) as refusal:
            _log.debug("partition %s: the log start waits: %s", self._partition.key, refusal)


class _Wait:
    """A callback that waits in the partition (`broker.replicas.partition.Wait`)."""

    __slots__ = ("_callback", "_log")

    def __init__(self, log: GroupLog, callback: Ended) -> None:
        self._log = log
        self._callback = callback

    def ended(self, error: BrokerError | None) -> None:
        """What was waited for has come, or never will be known to have."""
        self._log.ended(self._callback, error)


class _Release:
    """A batch that waits for its commit (`broker.replicas.partition.Wait`)."""

    __slots__ = ("_log", "_size_bytes")

    def __init__(self, log: GroupLog, size_bytes: int) -> None:
        self._log = log
        self._size_bytes = size_bytes

    def ended(self, error: BrokerError | None) -> None:
        """It is committed, or never will be known to be."""
        del error
        self._log.release(self._size_bytes)


def _unknown(error: BrokerError) -> BrokerError:
    """What `error` means for what was appended."""
    if isinstance(error, RequestTimedOut | StorageFailed):
        return error
    return RequestTimedOut(f"{error.cause}; the outcome is unknown", hint=error.hint)


def _pass_over(_error: BrokerError | None) -> None:
    """The next snapshot moves the log start as well."""
