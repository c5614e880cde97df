"""Background work of partition leaders: membership changes and leadership transfers.

A leader acts in these situations:

- The Raft membership differs from the assignment: it takes the next step
  (`broker.replicas.reconfiguration`).
- The preferred leader is a reachable, caught-up voter with disk space: it transfers leadership
  there.
- This broker's disk is full: it transfers leadership to a caught-up replica with disk space.
- This broker has withdrawn because its disk is stalled: it does the same if the other replicas have
  a majority, and steps down if the transfer fails.
- This broker is shutting down: it transfers leadership to any suitable replica, for at most
  `SHUTDOWN_TIMEOUT_MS`. Only in this case may a full broker be chosen, as a last resort.

A leader changes the membership only once it knows its commit position, one step at a time. Each
partition with pending work has its own jittered timer. All partitions are scanned only at shutdown,
and at each disk check while the disk is full or stalled.

Based on Kafka's preferred leader election and controlled shutdown, and on section 3.10 of the Raft
thesis.
"""

import logging
import random
from collections.abc import Callable, Iterable
from functools import partial

from ringlog.broker.peers.raft_transport import RaftTransport
from ringlog.broker.replicas.disk_reports import no_space_on
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.reconfiguration import Reconfigurator
from ringlog.broker.replicas.slots import ReplicaSlot
from ringlog.broker.runtime.interface import Runtime, Timer
from ringlog.client.errors import BrokerError
from ringlog.registry.model import is_internal_name
from ringlog.replication.quorum import is_majority

RECONNECT_CHECK_MS = 500
MOVE_CHECK_MS = 100
"""Check interval for a partition that is being reassigned. Only a few are at any time."""
CATCH_UP_CHECK_MS = 1000
"""Check interval for a partition that is restoring a replica on the same broker.

After a disk loss that can be every partition, so the interval is longer.
"""
TRANSFER_RETRY_MS = 3_000
"""Interval between transfer attempts by a leader that is being removed from its Raft group.

The partition accepts no records during an attempt.
"""
SHUTDOWN_TIMEOUT_MS = 10_000
SHUTDOWN_POLL_MS = 20
MAX_TRANSFERS_AT_ONCE = 64
MAX_RETURNS_AT_ONCE = 16
"""Limit on the transfers to preferred leaders, each of which is an election there."""
MAX_TRANSFERS_PER_PARTITION = 2
INDEX_HEADROOM = 1.25
"""The free space that the next leader of scheduled records needs, as a multiple of their index."""

SHED_PAUSE_MS = 200
STEP_DOWN_MS = 2_000
"""How long a withdrawn broker tries to transfer a partition before it steps down."""
SHUTDOWN_LINGER_MS = 250
"""How long a stopping broker stays up after its last leadership transfer, to redirect clients to
the new leaders. A client that finds the connection closed has to wait before it asks another
broker.
"""

_log = logging.getLogger(__name__)


class LeadershipManager:
    """Schedules transfers and membership changes for local leaders, on the reactor thread."""

    def __init__(
        self,
        shell: Runtime,
        links: RaftTransport,
        rng: random.Random,
        *,
        broker_id: int,
        interval_ms: int,
    ) -> None:
        """`interval_ms` is the interval between attempts to restore the preferred leader."""
        self._runtime = shell
        self._links = links
        self._rng = rng
        self._broker_id = broker_id
        self._interval_ms = interval_ms
        self._reconfigurator = Reconfigurator(
            links,
            self._transfer_before_removal,
            shell.monotonic_ms,
            lambda one: self.is_withdrawn(one),  # noqa: PLW0108  set later
        )
        self._slots: dict[Partition, ReplicaSlot] = {}
        self._timers: dict[Partition, Timer] = {}
        # Earliest time of the next transfer attempt: to the preferred leader, and away from a
        # leader that is being removed.
        self._preferred_due_ms: dict[Partition, int] = {}
        self._removal_due_ms: dict[Partition, int] = {}
        self._returning: list[Partition] = []
        self._shed_timer: Timer | None = None
        self._fit: frozenset[int] = frozenset()
        self._leaving_since_ms: dict[Partition, int] = {}
        self._stopped = False
        self.is_withdrawn: Callable[[int], bool] = lambda _broker_id: False
        """Returns True if the given broker has a stalled disk. Set by `broker.core`."""
        self.is_full: Callable[[int], bool] = lambda _broker_id: False
        """Returns True if the given broker has no space for records. Set by `broker.core`."""
        self.is_full_for_groups: Callable[[int], bool] = lambda _broker_id: False
        """Like `is_full`, but for consumer group logs, which may use most of the reserve."""
        self.is_any_full: Callable[[], bool] = lambda: False
        """Whether either of those is true of some broker."""
        self.available_bytes: Callable[[int], int | None] = lambda _broker_id: None
        """Returns a broker's free bytes above its reserve, if known. Set by `broker.core`."""
        self.on_state_change: Callable[[Partition], None] = lambda _partition: None
        """Called when a partition's membership report changes. Set by `PartitionManager`."""

    def register(self, slot: ReplicaSlot, partition: Partition) -> None:
        """Start managing a partition. Call before the partition starts."""
        self._slots[partition] = slot
        partition.group.on_peer_up = partial(self._on_peer_up, slot, partition)
        partition.group.majority_space_problem = partial(self._majority_space_problem, partition)

    def reassigned(self, slot: ReplicaSlot) -> None:
        """Schedule a check after the partition's assignment changed in the registry."""
        partition = slot.partition
        if partition in self._slots and partition.is_leader:
            self._schedule_check(slot, partition, MOVE_CHECK_MS)

    def unregister(self, partition: Partition) -> None:
        """Stop managing a partition."""
        for by_partition in (self._slots, self._preferred_due_ms, self._removal_due_ms):
            by_partition.pop(partition, None)
        self._cancel_check(partition)

    def on_leader(self, partition: Partition) -> None:
        """Start or cancel a partition's periodic check after a leader change."""
        slot = self._slots.get(partition)
        if slot is not None and partition.is_leader and len(slot.assignment.holders) > 1:
            delay_ms = self._rng.randint(self._interval_ms // 2, self._interval_ms)
            self._preferred_due_ms[partition] = self._runtime.monotonic_ms() + delay_ms
            self._schedule_check(
                slot, partition, self._pause_ms(slot, min(CATCH_UP_CHECK_MS, delay_ms))
            )
        else:
            self._cancel_check(partition)

    def stop(self) -> None:
        """Cancel all timers and schedule no more checks."""
        self._stopped = True
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        if self._shed_timer is not None:
            self._shed_timer.cancel()
            self._shed_timer = None

    # -- one partition

    def _on_peer_up(self, slot: ReplicaSlot, partition: Partition, directory: str) -> None:
        """Check soon if a reconnected broker is the preferred leader or is not a member yet."""
        broker_id = self._links.broker_of(directory)
        if not partition.is_leader or broker_id not in slot.assignment.holders:
            return
        is_member = directory in partition.group.configuration.members
        if broker_id == slot.replicas[0]:
            self._preferred_due_ms[partition] = self._runtime.monotonic_ms()
        if not is_member or broker_id == slot.replicas[0]:
            self._schedule_check(slot, partition, RECONNECT_CHECK_MS)

    def _schedule_check(self, slot: ReplicaSlot, partition: Partition, delay_ms: int) -> None:
        if self._stopped:
            return
        self._cancel_check(partition)
        delay_ms = self._rng.randint(delay_ms // 2, delay_ms)
        self._timers[partition] = self._runtime.call_at(
            self._runtime.monotonic_ms() + delay_ms, partial(self._check, slot, partition)
        )

    def _cancel_check(self, partition: Partition) -> None:
        timer = self._timers.pop(partition, None)
        if timer is not None:
            timer.cancel()

    def _check(self, slot: ReplicaSlot, partition: Partition) -> None:
        """Advance a local leader's membership change, and try to restore the preferred leader."""
        del self._timers[partition]
        group = partition.group
        if not partition.is_leader:
            return
        report, is_settled = slot.membership_report, False
        if group.knows_commit:
            is_settled = not self._reconfigurator.advance(slot, partition)
        if slot.membership_report != report:
            self.on_state_change(partition)
        preferred = self._reconfigurator.target_brokers(slot, partition)[0]
        if preferred != self._broker_id:
            self._transfer_to_preferred(preferred, partition)
        if not is_settled:
            self._schedule_check(slot, partition, self._pause_ms(slot, CATCH_UP_CHECK_MS))
        elif preferred != self._broker_id and partition.is_leader:
            wait_ms = self._preferred_due_ms.get(partition, 0) - self._runtime.monotonic_ms()
            self._schedule_check(slot, partition, max(wait_ms, MOVE_CHECK_MS))

    def _pause_ms(self, slot: ReplicaSlot, otherwise_ms: int) -> int:
        return otherwise_ms if slot.assignment.moving is None else MOVE_CHECK_MS

    def _transfer_to_preferred(self, preferred: int, partition: Partition) -> None:
        """Transfer leadership to the preferred leader if it is caught up and has disk space."""
        now_ms = self._runtime.monotonic_ms()
        directory = self._links.directory_of(preferred)
        # A partition that had a single replica when it was elected has no entry yet.
        if now_ms < self._preferred_due_ms.setdefault(partition, now_ms):
            return
        self._preferred_due_ms[partition] = now_ms + self._interval_ms
        if directory is None or not self._has_space_to_lead(preferred, partition):
            return
        if not partition.group.has_caught_up(directory):
            return
        self._returning = [
            one for one in self._returning if one.group.is_transferring and one in self._slots
        ]
        if len(self._returning) < MAX_RETURNS_AT_ONCE:
            self._returning.append(partition)
            _try_transfer(partition, directory)
        else:
            # The pause grows with the partitions, so that the checks do not overload the reactor.
            self._preferred_due_ms[partition] = now_ms + MOVE_CHECK_MS + len(self._slots)

    def _transfer_before_removal(self, partition: Partition, directory: str) -> None:
        """Transfer leadership away from a replica that is being removed, with a rate limit."""
        now_ms = self._runtime.monotonic_ms()
        if now_ms >= self._removal_due_ms.get(partition, now_ms):
            self._removal_due_ms[partition] = now_ms + TRANSFER_RETRY_MS
            _try_transfer(partition, directory)

    # -- full or stalled disk

    def withdraw(self, fit: frozenset[int]) -> None:
        """Give up each partition that has a majority on the brokers `fit`. Call this repeatedly."""
        self._fit = fit
        if fit:
            self.shed_leaderships()
        else:
            self._leaving_since_ms.clear()

    def _leave_partitions(self) -> int:
        """Hand over some partitions of a withdrawn broker, and return how many it should leave."""
        now_ms = self._runtime.monotonic_ms()
        led = [one for one in self._slots if one.is_leader and self._has_fit_majority(one)]
        self._leaving_since_ms = {
            one: self._leaving_since_ms.get(one, now_ms) for one in led[:MAX_TRANSFERS_AT_ONCE]
        }
        for partition, since_ms in self._leaving_since_ms.items():
            group = partition.group
            if now_ms - since_ms >= STEP_DOWN_MS:
                # A successor needs the whole log, and its end may have to be read from this disk.
                # An election needs only the committed entries, which any majority has.
                group.step_down()
            elif not group.is_transferring:
                unfit = [one for one in group.configuration.voters if not self._is_fit(one)]
                if (successor := group.successor(unfit)) is not None:
                    _try_transfer(partition, successor)
        return len(led)

    def _has_fit_majority(self, partition: Partition) -> bool:
        group = partition.group
        voters = group.configuration.voters
        return is_majority([v for v in voters if self._is_fit(v) and group.may_vote(v)], voters)

    def _is_fit(self, directory: str) -> bool:
        return self._links.broker_of(directory) in self._fit

    def shed_leaderships(self) -> None:
        """Transfer leaderships to brokers with disk space, a few at a time.

        Call this repeatedly while the disk is full, since another replica may return or catch up.
        """
        if self._stopped or self._shed_timer is not None:
            return
        count = self._leave_partitions() if self._fit else self._transfer_to_space()
        if count > MAX_TRANSFERS_AT_ONCE:
            due_ms = self._runtime.monotonic_ms() + SHED_PAUSE_MS
            self._shed_timer = self._runtime.call_at(due_ms, self._continue_shedding)

    def _transfer_to_space(self) -> int:
        """Transfer some partitions of a full broker, and return how many could be transferred."""
        led = [
            (partition, successor)
            for partition, slot in self._slots.items()
            if partition.is_leader
            and (successor := self._successor_with_space(slot, partition)) is not None
        ]
        for partition, successor in led[:MAX_TRANSFERS_AT_ONCE]:
            _try_transfer(partition, successor)
        return len(led)

    def _continue_shedding(self) -> None:
        self._shed_timer = None
        if self._fit or self.is_full(self._broker_id):
            self.shed_leaderships()

    def _successor_with_space(self, slot: ReplicaSlot, partition: Partition) -> str | None:
        """Return the directory UUID of the first caught-up voter with disk space, or None."""
        group = partition.group
        if group.is_transferring:
            return None
        for broker_id in slot.replicas:
            if broker_id == self._broker_id or not self._has_space_to_lead(broker_id, partition):
                continue
            directory = self._links.directory_of(broker_id)
            if directory in group.configuration.voters and group.has_caught_up(directory):
                return directory
        return None

    def _has_space_to_lead(self, broker_id: int, partition: Partition) -> bool:
        """Return True if a broker has disk space, and would still have some as the leader.

        The leader of scheduled records copies them into an index. If that filled the next disk
        too, the leadership would circle for good, and no leader would get as far as a delivery.
        """
        if self.is_full(broker_id) or self.is_withdrawn(broker_id):
            return False
        available_bytes = self.available_bytes(broker_id)
        if available_bytes is None or not partition.settings.scheduled_for:
            return True
        # The index is smaller than the log while it is built, and larger if that is compressed.
        index_bytes = max(partition.schedule_index_bytes, partition.log.size_bytes)
        return available_bytes >= INDEX_HEADROOM * index_bytes

    def _majority_space_problem(self, partition: Partition) -> str | None:
        """Explain why full disks prevent a majority from storing records, or return None.

        Disks are blamed only if a majority of the voters is reachable, but not without the full
        brokers. The leader's own report is ignored, because it checks its disk directly.
        """
        if not self.is_any_full():
            return None  # every produced batch asks, so the usual answer must be cheap
        group = partition.group
        voters = group.configuration.voters
        if len(voters) == 1:
            return None
        reachable = [self._links.broker_of(voter) for voter in voters if group.is_up(voter)]
        is_internal = is_internal_name(partition.key.topic)
        is_full = self.is_full_for_groups if is_internal else self.is_full
        full = [n for n in reachable if n is not None and n != self._broker_id and is_full(n)]
        if not len(reachable) - len(full) <= len(voters) // 2 < len(reachable):
            return None
        away = ", or restart a broker that is down" if len(reachable) < len(voters) else ""
        return f"lacks a majority with free space: {no_space_on(full)}; free some there{away}"

    # -- shutdown

    def transfer_all(self, slots: Iterable[ReplicaSlot], on_done: Callable[[], None]) -> None:
        """Transfer all leaderships, and call `on_done` within `SHUTDOWN_TIMEOUT_MS`."""
        self.stop()
        end_ms = self._runtime.monotonic_ms() + SHUTDOWN_TIMEOUT_MS
        # The epochs in which this broker led each partition. They limit the attempts, because other
        # brokers may be stopping too and transfer leadership back.
        epochs: dict[Partition, set[int]] = {
            slot.partition: set() for slot in slots if slot.partition is not None
        }
        linger_until_ms = 0

        def is_to_go(partition: Partition) -> bool:
            if not _needs_transfer(partition):
                return False
            epochs[partition].add(partition.leader_epoch)
            return len(epochs[partition]) <= MAX_TRANSFERS_PER_PARTITION

        def go_on() -> None:
            nonlocal linger_until_ms
            now_ms = self._runtime.monotonic_ms()
            led = [partition for partition in epochs if is_to_go(partition)]
            for partition in led[:MAX_TRANSFERS_AT_ONCE]:
                self._transfer_for_shutdown(partition)
            if led:
                linger_until_ms = now_ms + SHUTDOWN_LINGER_MS
            if now_ms >= end_ms or (not led and now_ms >= linger_until_ms):
                on_done()
                return
            self._runtime.call_at(now_ms + SHUTDOWN_POLL_MS, go_on)

        go_on()

    def _transfer_for_shutdown(self, partition: Partition) -> None:
        group = partition.group
        avoided = [voter for voter in group.configuration.voters if self._has_bad_disk(voter)]
        successor = group.successor(avoided)
        if not group.is_transferring and successor is not None:
            _try_transfer(partition, successor)

    def _has_bad_disk(self, directory: str) -> bool:
        broker_id = self._links.broker_of(directory)
        return broker_id is not None and (self.is_full(broker_id) or self.is_withdrawn(broker_id))


def _needs_transfer(partition: Partition) -> bool:
    group = partition.group
    if partition.closed_by is not None or not group.is_leader:
        return False
    return group.is_transferring or group.successor() is not None


def _try_transfer(partition: Partition, directory: str) -> None:
    try:
        partition.group.transfer(directory)
    except BrokerError as error:
        _log.debug("partition %s: %s", partition.key, error)
