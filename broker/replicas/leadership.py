"""Background work of partition leaders: membership changes and leadership transfers.

A leader acts in these situations:

- The Raft membership differs from the assignment: it takes the next step
  (`broker.replicas.reconfiguration`).
- The preferred leader is a reachable, caught-up voter with disk space: it transfers leadership
  there.
- This broker's disk is full: it transfers leadership to a caught-up replica with disk space.
- This broker is shutting down: it transfers leadership to any suitable replica, for at most
  `SHUTDOWN_TIMEOUT_MS`. Only in this case may a full broker be chosen, as a last resort.

A leader changes the membership only once it knows its commit position, one step at a time. Each
partition with pending work has its own jittered timer. All partitions are scanned only at shutdown,
and at each disk check while the disk is full.

Based on Kafka's preferred leader election and controlled shutdown, and on section 3.10 of the Raft
thesis.
"""

import logging
import random
from collections.abc import Callable, Iterable
from functools import partial

from ringlog.broker.peers.raft_transport import ReplicaLinks
from ringlog.broker.replicas.disk_reports import no_space_on
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.reconfiguration import Reshaper
from ringlog.broker.replicas.slots import Slot
from ringlog.broker.runtime.interface import Shell, Timer
from ringlog.client.errors import BrokerError
from ringlog.registry.model import INTERNAL_PREFIX

SOON_MS = 500
STEP_MS = 100
"""Check interval for a partition that is being reassigned. Only a few are at any time."""
FILL_MS = 1000
"""Check interval for a partition that is restoring a replica on the same broker.

After a disk loss that can be every partition, so the interval is longer.
"""
HAND_AWAY_MS = 3_000
"""Interval between transfer attempts by a leader that is being removed from its Raft group.

The partition accepts no records during an attempt.
"""
HAND_OVER_MS = 10_000
HAND_OVER_PAUSE_MS = 20
HAND_OVERS_AT_ONCE = 64
HAND_OVERS_EACH = 2
MAKE_WAY_PAUSE_MS = 200
HAND_OVER_REST_MS = 250
"""How long a stopping broker stays up after its last leadership transfer, to redirect clients to
the new leaders. A client that finds the connection closed has to wait before it asks another
broker.
"""

_log = logging.getLogger(__name__)


class ReplicaCare:
    """Schedules transfers and membership changes for local leaders, on the reactor thread."""

    def __init__(
        self,
        shell: Shell,
        links: ReplicaLinks,
        rng: random.Random,
        *,
        broker_id: int,
        interval_ms: int,
    ) -> None:
        """`interval_ms` is the interval between attempts to restore the preferred leader."""
        self._shell = shell
        self._links = links
        self._rng = rng
        self._broker_id = broker_id
        self._interval_ms = interval_ms
        self._reshaper = Reshaper(links, self._hand_away, shell.monotonic_ms)
        self._slots: dict[Partition, Slot] = {}
        self._timers: dict[Partition, Timer] = {}
        # Earliest time of the next transfer attempt: to the preferred leader, and away from a
        # leader that is being removed.
        self._drift_ms: dict[Partition, int] = {}
        self._leave_ms: dict[Partition, int] = {}
        self._making_way: Timer | None = None
        self._stopped = False
        self.is_full: Callable[[int], bool] = lambda _broker_id: False
        """Returns True if the given broker has no space for records. Set by `broker.core`."""
        self.takes_no_commands: Callable[[int], bool] = lambda _broker_id: False
        """Like `is_full`, but for consumer group logs, which may use most of the reserve."""
        self.on_news: Callable[[Partition], None] = lambda _partition: None
        """Called when a partition's membership report changes. Set by `PartitionManager`."""

    def adopt(self, slot: Slot, partition: Partition) -> None:
        """Start managing a partition. Call before the partition starts."""
        self._slots[partition] = slot
        partition.group.on_peer_up = partial(self._on_peer_up, slot, partition)
        partition.group.lack_of_room = partial(self._lack_of_room, partition)

    def reassigned(self, slot: Slot) -> None:
        """Schedule a check after the partition's assignment changed in the registry."""
        partition = slot.partition
        if partition in self._slots and partition.is_leader:
            self._look_in(slot, partition, STEP_MS)

    def drop(self, partition: Partition) -> None:
        """Stop managing a partition."""
        for by_partition in (self._slots, self._drift_ms, self._leave_ms):
            by_partition.pop(partition, None)
        self._forget(partition)

    def on_leader(self, partition: Partition) -> None:
        """Start or cancel a partition's periodic check after a leader change."""
        slot = self._slots.get(partition)
        if slot is not None and partition.is_leader and len(slot.assignment.holders) > 1:
            drifts_in_ms = self._rng.randint(self._interval_ms // 2, self._interval_ms)
            self._drift_ms[partition] = self._shell.monotonic_ms() + drifts_in_ms
            self._look_in(slot, partition, self._pause_ms(slot, min(FILL_MS, drifts_in_ms)))
        else:
            self._forget(partition)

    def stop(self) -> None:
        """Cancel all timers and schedule no more checks."""
        self._stopped = True
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        if self._making_way is not None:
            self._making_way.cancel()
            self._making_way = None

    # -- one partition

    def _on_peer_up(self, slot: Slot, partition: Partition, directory: str) -> None:
        """Check soon if a reconnected broker is the preferred leader or is not a member yet."""
        broker_id = self._links.broker_of(directory)
        if not partition.is_leader or broker_id not in slot.assignment.holders:
            return
        is_member = directory in partition.group.configuration.members
        if broker_id == slot.replicas[0]:
            self._drift_ms[partition] = self._shell.monotonic_ms()
        if not is_member or broker_id == slot.replicas[0]:
            self._look_in(slot, partition, SOON_MS)

    def _look_in(self, slot: Slot, partition: Partition, delay_ms: int) -> None:
        if self._stopped:
            return
        self._forget(partition)
        delay_ms = self._rng.randint(delay_ms // 2, delay_ms)
        self._timers[partition] = self._shell.call_at(
            self._shell.monotonic_ms() + delay_ms, partial(self._look, slot, partition)
        )

    def _forget(self, partition: Partition) -> None:
        timer = self._timers.pop(partition, None)
        if timer is not None:
            timer.cancel()

    def _look(self, slot: Slot, partition: Partition) -> None:
        """Advance a local leader's membership change, and try to restore the preferred leader."""
        del self._timers[partition]
        group = partition.group
        if not partition.is_leader:
            return
        news, is_as_wanted = slot.news, False
        if group.knows_commit:
            is_as_wanted = not self._reshaper.look(slot, partition)
        if slot.news != news:
            self.on_news(partition)
        preferred = self._reshaper.wanted(slot, partition)[0]
        if preferred != self._broker_id:
            self._pass_on(preferred, partition)
        if not is_as_wanted:
            self._look_in(slot, partition, self._pause_ms(slot, FILL_MS))
        elif preferred != self._broker_id and partition.is_leader:
            wait_ms = self._drift_ms.get(partition, 0) - self._shell.monotonic_ms()
            self._look_in(slot, partition, max(wait_ms, STEP_MS))

    def _pause_ms(self, slot: Slot, otherwise_ms: int) -> int:
        return otherwise_ms if slot.assignment.moving is None else STEP_MS

    def _pass_on(self, preferred: int, partition: Partition) -> None:
        """Transfer leadership to the preferred leader if it is caught up and has disk space."""
        now_ms = self._shell.monotonic_ms()
        directory = self._links.directory_of(preferred)
        # A partition that had a single replica when it was elected has no entry yet.
        if now_ms < self._drift_ms.setdefault(partition, now_ms):
            return
        self._drift_ms[partition] = now_ms + self._interval_ms
        if directory is None or self.is_full(preferred):
            return
        if partition.group.has_caught_up(directory):
            _hand_to(partition, directory)

    def _hand_away(self, partition: Partition, directory: str) -> None:
        """Transfer leadership away from a replica that is being removed, with a rate limit."""
        now_ms = self._shell.monotonic_ms()
        if now_ms >= self._leave_ms.get(partition, now_ms):
            self._leave_ms[partition] = now_ms + HAND_AWAY_MS
            _hand_to(partition, directory)

    # -- full disk

    def make_way(self) -> None:
        """Transfer leaderships to brokers with disk space, a few at a time.

        Call this repeatedly while the disk is full, since another replica may return or catch up.
        """
        if self._stopped or self._making_way is not None:
            return
        led = [
            (partition, heir)
            for partition, slot in self._slots.items()
            if partition.is_leader and (heir := self._heir(slot, partition)) is not None
        ]
        for partition, heir in led[:HAND_OVERS_AT_ONCE]:
            _hand_to(partition, heir)
        if len(led) > HAND_OVERS_AT_ONCE:
            due_ms = self._shell.monotonic_ms() + MAKE_WAY_PAUSE_MS
            self._making_way = self._shell.call_at(due_ms, self._make_way_on)

    def _make_way_on(self) -> None:
        self._making_way = None
        if self.is_full(self._broker_id):
            self.make_way()

    def _heir(self, slot: Slot, partition: Partition) -> str | None:
        """Return the directory UUID of the first caught-up voter with disk space, or None."""
        group = partition.group
        if group.is_handing_over:
            return None
        for broker_id in slot.replicas:
            if broker_id == self._broker_id or self.is_full(broker_id):
                continue
            directory = self._links.directory_of(broker_id)
            if directory in group.configuration.voters and group.has_caught_up(directory):
                return directory
        return None

    def _lack_of_room(self, partition: Partition) -> str | None:
        """Explain why full disks prevent a majority from storing records, or return None.

        Disks are blamed only if a majority of the voters is reachable, but not without the full
        brokers. The leader's own report is ignored, because it checks its disk directly.
        """
        group = partition.group
        voters = group.configuration.voters
        there = [self._links.broker_of(voter) for voter in voters if group.is_up(voter)]
        is_internal = partition.key.topic.startswith(INTERNAL_PREFIX)
        is_full = self.takes_no_commands if is_internal else self.is_full
        full = [n for n in there if n is not None and n != self._broker_id and is_full(n)]
        if not len(there) - len(full) <= len(voters) // 2 < len(there):
            return None
        away = ", or restart a broker that is down" if len(there) < len(voters) else ""
        return f"lacks a majority with free space: {no_space_on(full)}; free some there{away}"

    # -- shutdown

    def hand_over(self, slots: Iterable[Slot], on_done: Callable[[], None]) -> None:
        """Transfer all leaderships, and call `on_done` within `SHUTDOWN_TIMEOUT_MS`."""
        self.stop()
        end_ms = self._shell.monotonic_ms() + HAND_OVER_MS
        # The epochs in which this broker led each partition. They limit the attempts, because other
        # brokers may be stopping too and transfer leadership back.
        epochs: dict[Partition, set[int]] = {
            slot.partition: set() for slot in slots if slot.partition is not None
        }
        rested_ms = 0

        def is_to_go(partition: Partition) -> bool:
            if not _is_to_go(partition):
                return False
            epochs[partition].add(partition.leader_epoch)
            return len(epochs[partition]) <= HAND_OVERS_EACH

        def go_on() -> None:
            nonlocal rested_ms
            now_ms = self._shell.monotonic_ms()
            led = [partition for partition in epochs if is_to_go(partition)]
            for partition in led[:HAND_OVERS_AT_ONCE]:
                self._hand_on(partition)
            if led:
                rested_ms = now_ms + HAND_OVER_REST_MS
            if now_ms >= end_ms or (not led and now_ms >= rested_ms):
                on_done()
                return
            self._shell.call_at(now_ms + HAND_OVER_PAUSE_MS, go_on)

        go_on()

    def _hand_on(self, partition: Partition) -> None:
        group = partition.group
        full = [voter for voter in group.configuration.voters if self._is_full_there(voter)]
        successor = group.successor(full)
        if not group.is_handing_over and successor is not None:
            _hand_to(partition, successor)

    def _is_full_there(self, directory: str) -> bool:
        broker_id = self._links.broker_of(directory)
        return broker_id is not None and self.is_full(broker_id)


def _is_to_go(partition: Partition) -> bool:
    group = partition.group
    if partition.closed_by is not None or not group.is_leader:
        return False
    return group.is_handing_over or group.successor() is not None


def _hand_to(partition: Partition, directory: str) -> None:
    try:
        partition.group.transfer(directory)
    except BrokerError as error:
        _log.debug("partition %s: %s", partition.key, error)
