"""Handles WatchEnds, the long poll by which coordinators follow start and end offsets.

- Offsets are reported only by the current leader, for its own term. The high watermark is that of
  the committed view, and the offsets behind it are reported as `held_back`.
- A request waits until its deadline, a change of high watermark or log start offset, or the loss of
  a partition. The limit on waiting fetches applies to it.
- An event marks its partition, and only marked partitions are examined.
- A request with a sequence number starts a session, which remembers the partitions and the offsets
  that were last reported. Later requests list no partitions. A connection has one session, which
  ends if a number is skipped or repeated, because a response may then have been lost. A partition
  leaves the session when an error is reported for it.
- A new leader epoch is reported at once, with the start offset of each epoch. This holds even if
  the offsets are unchanged, because they may now refer to different records.
- Ranges lost to damage are included in every response but do not end the wait. The request cannot
  say which ranges it already knows, so the caller would otherwise poll in a tight loop. The same
  holds for a transaction that holds up readers.
"""

from collections.abc import Callable, Iterator

import msgspec

from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import broker_error, too_many_waiting_fetches
from ringlog.broker.runtime.interface import Reply, Runtime, Timer
from ringlog.client.errors import BrokerError, InvalidRequest
from ringlog.client.protocol.replicas import (
    LostRange,
    PartitionEnds,
    WatchedPartition,
    WatchEndsRequest,
    WatchEndsResponse,
)
from ringlog.storage.errors import DamagedLog, StorageError

MAX_WATCHED = 100_000
MAX_WAIT_MS = 30_000
MAX_EPOCHS = 128
"""Maximum epochs in a response. An older truncation is treated as one at the first epoch's start.
"""
SESSION_IDLE_MS = 5_000
"""How long a session is kept after a response."""

Respond = Callable[[WatchEndsResponse], None]


class _Row(msgspec.Struct, eq=False):
    """One partition of a watch."""

    watch: _Watch
    number: int
    """The index in the request that listed the partition."""
    known: WatchedPartition
    """The offsets and the epoch that the coordinator knows."""
    partition: Partition | None = None


class _Watch:
    """A session, or a single request without one."""

    __slots__ = ("marked", "respond", "rows", "sender", "sequence", "timer")

    def __init__(self, request: WatchEndsRequest, sender: bytes | None) -> None:
        self.sender = sender
        self.sequence = request.sequence
        self.rows = [_Row(self, number, one) for number, one in enumerate(request.partitions)]
        self.marked = dict.fromkeys(self.rows)
        self.respond: Respond | None = None
        """Answers the waiting request, if there is one."""
        self.timer: Timer | None = None


class WatchEndsHandler:
    """A broker's handler for WatchEnds requests."""

    def __init__(self, shell: Runtime, partitions: PartitionManager, *, max_waiting: int) -> None:
        self._runtime = shell
        self._partitions = partitions
        self._max_waiting = max_waiting
        self._sessions: dict[bytes | None, _Watch] = {}
        self._rows: dict[Partition, dict[_Row, None]] = {}
        self._waiting = 0
        partitions.on_ends = self._mark

    def handle(
        self, request: WatchEndsRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Reply with the partitions whose offsets differ from the request, waiting if none do."""
        del frames, now_ms
        if len(request.partitions) > MAX_WATCHED:
            raise InvalidRequest(
                f"the request lists {len(request.partitions)} partitions",
                hint=f"list at most {MAX_WATCHED}",
            )
        if len({(row.topic, row.topic_uuid, row.partition) for row in request.partitions}) < len(
            request.partitions
        ):
            raise InvalidRequest("a partition is listed twice", hint="list each partition once")
        self.serve(request, reply.send, reply.sender)

    def serve(self, request: WatchEndsRequest, respond: Respond, sender: bytes | None) -> None:
        """Serve a valid request. `sender` is None for this broker's own coordinators.

        Raises:
            Busy: The request would have to wait, and too many already do.
        """
        watch = self._watch_for(request, sender)
        if watch is None:
            respond(WatchEndsResponse([]))
            return
        changed = self._collect(watch)
        must_wait = request.wait_ms > 0 and not changed
        waiting = self._waiting + len(self._partitions.readers)
        if must_wait and sender is not None and waiting >= self._max_waiting:
            self._end(watch)
            raise too_many_waiting_fetches(self._max_waiting)
        watch.respond = respond
        self._waiting += 1
        if must_wait:
            self._set_timer(watch, min(request.wait_ms, MAX_WAIT_MS))
        else:
            self._reply(watch, changed)

    def _watch_for(self, request: WatchEndsRequest, sender: bytes | None) -> _Watch | None:
        """Return the watch that a request starts or continues, or None if it has ended."""
        session = self._sessions.get(sender)
        if not request.partitions:
            if session is None or session.respond or request.sequence != session.sequence + 1:
                return None
            session.sequence += 1
            return session
        watch = _Watch(request, sender)
        # A delayed request must not replace the session of a later one.
        if request.sequence > (0 if session is None else session.sequence):
            self._sessions[sender] = watch
            if session is not None:
                self._expire(session)
        return watch

    def _mark(self, partition: Partition) -> None:
        for row in tuple(self._rows.get(partition, ())):
            watch = row.watch
            if row.partition is not None:  # an earlier response may have ended the watch
                watch.marked[row] = None
                if watch.respond is not None and (changed := self._collect(watch)):
                    self._reply(watch, changed)

    def _collect(self, watch: _Watch) -> list[PartitionEnds]:
        """Return the marked partitions that have changed, which then count as reported."""
        changed = []
        marked, watch.marked = watch.marked, {}
        for row in marked:
            known = row.known
            try:
                partition = self._partitions.find(known.topic, known.topic_uuid, known.partition)
                partition.readable_from(partition.log.log_start)
            except (BrokerError, StorageError) as error:
                self._follow(row, None)
                changed.append(PartitionEnds(row.number, -1, -1, broker_error(error).info()))
                continue
            self._follow(row, partition)
            epoch = None if known.leader_epoch is None else partition.leader_epoch
            ends = partition.first_offset, partition.stable_end
            held_back = None if known.held_back is None else partition.held_back
            has_moved = ends != (known.log_start, known.high_watermark)
            if has_moved or epoch != known.leader_epoch or held_back != known.held_back:
                found = PartitionEnds(row.number, *ends, None, partition.leader_epoch)
                found.held_back = held_back or 0
                if epoch != known.leader_epoch:
                    found.starts = tuple(partition.log.raft_log.epoch_starts()[-MAX_EPOCHS:])
                row.known = WatchedPartition(
                    known.topic, known.topic_uuid, known.partition, *ends, epoch, held_back
                )
                changed.append(found)
        return changed

    def _follow(self, row: _Row, partition: Partition | None) -> None:
        """Let the events of `partition` mark the row from now on."""
        if row.partition is partition:
            return
        if row.partition is not None:
            del self._rows[row.partition][row]
            if not self._rows[row.partition]:
                del self._rows[row.partition]
        row.partition = partition
        if partition is not None:
            self._rows.setdefault(partition, {})[row] = None

    def _reply(self, watch: _Watch, changed: list[PartitionEnds]) -> None:
        respond, watch.respond = watch.respond, None
        assert respond is not None
        self._waiting -= 1
        self._add_problems(watch, changed)
        is_in_use = any(row.partition is not None for row in watch.rows)
        has_session = is_in_use and self._sessions.get(watch.sender) is watch
        if has_session:
            self._set_timer(watch, SESSION_IDLE_MS)
        else:
            self._end(watch)
        respond(WatchEndsResponse(changed, has_session))

    def _add_problems(self, watch: _Watch, changed: list[PartitionEnds]) -> None:
        damage = self._partitions.damage_handler
        for partition in damage.damaged_partitions():
            lost = tuple(
                LostRange(error.first_offset, error.end_offset, answer.info())
                for error, answer in damage.permanent_errors(partition)
                if isinstance(error, DamagedLog)
            )
            for found in self._entries_for(watch, partition, changed) if lost else ():
                found.lost = lost
        for partition, offset, info in self._partitions.blocked_in_history():
            for found in self._entries_for(watch, partition, changed):
                found.lost = (*found.lost, LostRange(offset, offset + 1, info))
        for partition in self._partitions.blocked:
            text = self._partitions.blocked_by(partition)
            for found in self._entries_for(watch, partition, changed) if text else ():
                found.blocked_by = text

    def _entries_for(
        self, watch: _Watch, partition: Partition, changed: list[PartitionEnds]
    ) -> Iterator[PartitionEnds]:
        """Yield a partition's entries in a response, and add them if it has not changed."""
        for row in self._rows.get(partition, ()):
            if row.watch is not watch:
                continue
            found = next((one for one in changed if one.index == row.number), None)
            if found is None:
                ends = row.known.log_start, row.known.high_watermark
                found = PartitionEnds(row.number, *ends, None, partition.leader_epoch)
                found.held_back = row.known.held_back or 0
                changed.append(found)
            yield found

    def _set_timer(self, watch: _Watch, delay_ms: int) -> None:
        if watch.timer is not None:
            watch.timer.cancel()
        due_ms = self._runtime.monotonic_ms() + delay_ms
        watch.timer = self._runtime.call_at(due_ms, lambda: self._expire(watch))

    def _expire(self, watch: _Watch) -> None:
        """Answer the waiting request, or end the session if none waits."""
        if watch.respond is None:
            self._end(watch)
        else:
            self._reply(watch, [])

    def _end(self, watch: _Watch) -> None:
        if self._sessions.get(watch.sender) is watch:
            del self._sessions[watch.sender]
        if watch.timer is not None:
            watch.timer.cancel()
        for row in watch.rows:
            self._follow(row, None)
        watch.rows, watch.marked, watch.timer = [], {}, None
