"""Handles WatchEnds, the long poll by which coordinators follow start and end offsets.

- Offsets are reported only by the current leader, for its own term.
- A request waits until its deadline, a change of high watermark or log start offset, or the loss of
  a partition. It counts towards the limit on waiting fetches.
- A new leader epoch is reported at once, with the start offset of each epoch. This holds even if
  the offsets are unchanged, because they may now refer to different records.
- Ranges lost to damage are included in every response but do not end the wait. The request cannot
  say which ranges it already knows, so the caller would otherwise poll in a tight loop.
"""

from typing import NamedTuple

from ringlog.broker.replicas.manager import PartitionManager, WaitingFetch
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.purgatory import ByteWait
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


class WatchEndsHandler:
    """A broker's handler for WatchEnds requests."""

    def __init__(self, shell: Runtime, partitions: PartitionManager, *, max_waiting: int) -> None:
        self.runtime = shell
        self.partitions = partitions
        self.max_waiting = max_waiting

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
        wait_ms = min(max(request.wait_ms, 0), MAX_WAIT_MS)
        _Watch(self, request, reply, self.runtime.monotonic_ms() + wait_ms).check()


class _Found(NamedTuple):
    changed: list[PartitionEnds]
    watched: list[Partition]
    only_lost: list[PartitionEnds]


class _Watch:
    """One WatchEnds request in progress, registered as a waiting reader of its partitions."""

    __slots__ = ("_deadline_ms", "_entry", "_handler", "_reply", "_request", "_timer")

    def __init__(
        self, handler: WatchEndsHandler, request: WatchEndsRequest, reply: Reply, deadline_ms: int
    ) -> None:
        self._handler = handler
        self._request = request
        self._reply = reply
        self._deadline_ms = deadline_ms
        self._entry: ByteWait[Partition, WaitingFetch] | None = None
        self._timer: Timer | None = None

    def check(self) -> None:
        """Reply if something changed or the deadline has passed, otherwise keep waiting."""
        found = self._collect()
        runtime, readers = self._handler.runtime, self._handler.partitions.readers
        if found.changed or not found.watched or runtime.monotonic_ms() >= self._deadline_ms:
            self._reply.send(WatchEndsResponse(found.changed + found.only_lost))
        elif len(readers) >= self._handler.max_waiting:
            self._reply.fail(too_many_waiting_fetches(self._handler.max_waiting))
        else:
            self._entry = readers.add(found.watched, 1, self)
            if self._timer is None:
                self._timer = runtime.call_at(self._deadline_ms, self._expired)
            return
        if self._timer is not None:
            self._timer.cancel()

    def _collect(self) -> _Found:
        changed: list[PartitionEnds] = []
        watched: list[Partition] = []
        only_lost: list[PartitionEnds] = []
        for index, target in enumerate(self._request.partitions):
            try:
                partition = self._handler.partitions.find(
                    target.topic, target.topic_uuid, target.partition
                )
                partition.readable_from(partition.log.log_start)
            except (BrokerError, StorageError) as error:
                problem = broker_error(error).info()
                changed.append(PartitionEnds(index, -1, -1, problem))
                continue
            watched.append(partition)
            lost = tuple(
                LostRange(damage.first_offset, damage.end_offset, answer.info())
                for damage, answer in self._handler.partitions.damage_handler.permanent_errors(
                    partition
                )
                if isinstance(damage, DamagedLog)
            )
            if _differs(partition, target):
                changed.append(_ends_of(index, partition, target, lost))
            elif lost:
                only_lost.append(_ends_of(index, partition, target, lost))
        return _Found(changed, watched, only_lost)

    def wake(self) -> None:
        """Check again after an offset changed or a partition became unavailable."""
        self._entry = None
        self.check()

    def _expired(self) -> None:
        if self._entry is not None:
            self._handler.partitions.readers.remove(self._entry)
            self._entry = None
            self.check()


def _differs(partition: Partition, target: WatchedPartition) -> bool:
    return (
        partition.high_watermark != target.high_watermark
        or partition.log.log_start != target.log_start
        or _is_new_epoch(partition, target)
    )


def _is_new_epoch(partition: Partition, target: WatchedPartition) -> bool:
    return target.leader_epoch not in {None, partition.leader_epoch}


def _ends_of(
    index: int, partition: Partition, target: WatchedPartition, lost: tuple[LostRange, ...]
) -> PartitionEnds:
    log, end = partition.log, partition.high_watermark
    starts = log.raft_log.epoch_starts()[-MAX_EPOCHS:] if _is_new_epoch(partition, target) else ()
    return PartitionEnds(
        index, log.log_start, end, None, partition.leader_epoch, tuple(starts), lost
    )
