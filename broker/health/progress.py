"""Decides whether a partition's followers keep up, and whether its records get committed.

Both are measured in time, as Kafka measures its in-sync replicas: note a position, and see how long
it takes to get there. Under load a follower is always some records behind, which is not lag.
"""

from typing import NamedTuple

from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.raft_group import LAG_MS
from ringlog.broker.replicas.slots import ReplicaSlot
from ringlog.storage.types import Position


class _Target(NamedTuple):
    position: Position
    since_ms: int
    is_late: bool = False


class LeaderProgress:
    """What one partition is waiting for, during one term of its leader."""

    __slots__ = ("_commit", "_followers", "epoch")

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self._followers: dict[str, _Target | None] = {}
        self._commit: _Target | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether a follower was behind, or an entry uncommitted, at the last check."""
        return bool(self._followers) or self._commit is not None

    def lagging(self, slot: ReplicaSlot, partition: Partition, now_ms: int) -> tuple[int, ...]:
        """Return the brokers whose replicas lag. Call this at intervals below `LAG_MS`."""
        group = partition.group
        before = self._followers
        self._followers = {}
        brokers = []
        for broker_id, directory in zip(slot.replicas, slot.directories, strict=False):
            if directory == group.me or group.has_caught_up(directory):
                continue
            if not group.is_up(directory):
                # Its target is set when it returns, to include all that it has missed.
                self._followers[directory] = None
                brokers.append(broker_id)
                continue
            was_late = broker_id in slot.lagging
            target = before.get(directory) or _Target(group.committed, now_ms, was_late)
            is_late = now_ms - target.since_ms > LAG_MS
            # A follower that was late or away stays so until it reaches a target in time.
            if group.has_stored(directory, target.position):
                target = _Target(group.committed, now_ms, is_late)
            elif is_late:
                target = target._replace(is_late=True)
            self._followers[directory] = target
            if target.is_late:
                brokers.append(broker_id)
        return tuple(brokers)

    def stalled_ms(self, partition: Partition, now_ms: int) -> int:
        """Return for how long an entry has waited for its commit, or none could be appended."""
        group = partition.group
        if not group.is_isolated:
            if group.committed >= partition.log.end:
                self._commit = None
                return 0
            if self._commit is not None and group.committed >= self._commit.position:
                self._commit = None
        if self._commit is None:
            self._commit = _Target(partition.log.end, now_ms)
        return now_ms - self._commit.since_ms
