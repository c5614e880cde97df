"""What a leader does for its group unasked: missing replicas, the preferred leader, hand-overs.

Owns when. Must not know how members change or leadership moves (`replication`), or who decided
which brokers hold a partition (the registry, by way of the slot).

    the members are not those that the registry wants                  the next step there
                                                                        (`broker.replicas.reconfiguration`)
    the preferred broker can be reached, votes, has caught up and room  leadership goes there
    this broker has no space for records                                leadership goes to whoever
                                                                        has space and has caught up
    this broker stops                                                   leadership goes anywhere

Invariants:
    RC1 Only a leader that knows its commit position asks for anything, one thing at a time.
    RC2 Nothing here scans all partitions but the stop, and a look once a second while there is no
        space: each partition that wants something has one timer of its own, jittered.
    RC3 A hand-over ends after `HAND_OVER_MS`, whoever answers.
    RC4 Unasked nothing goes to a broker that has announced that it has no space, but at a stop
        where there is no other.
    RC5 A group lacks room only if a majority of its voters can be reached, and is none without the
        other brokers that have announced that they have no space.

Source: Kafka's preferred leader election and controlled shutdown; Raft thesis section 3.10.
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
"""Between two looks at a partition that moves; few do at a time."""
FILL_MS = 1000
"""Between two looks at one that gets a replica back on the same broker: that may be all of them."""
HAND_AWAY_MS = 3_000
"""Between two tries of a leader that is to leave: while one is under way it takes no records."""
HAND_OVER_MS = 10_000
HAND_OVER_PAUSE_MS = 20
HAND_OVERS_AT_ONCE = 64
HAND_OVERS_EACH = 2
MAKE_WAY_PAUSE_MS = 200
HAND_OVER_REST_MS = 250
"""After the last hand-over the broker stays so long: clients that ask meanwhile are told who leads
now. Those that find a broken connection in its place wait for their turn to ask others."""

_log = logging.getLogger(__name__)


class ReplicaCare:
    """One per broker, on the reactor thread."""

    def __init__(
        self,
        shell: Shell,
        links: ReplicaLinks,
        rng: random.Random,
        *,
        broker_id: int,
        interval_ms: int,
    ) -> None:
        """Care for nothing yet; `interval_ms` passes between two looks at a partition."""
        self._shell = shell
        self._links = links
        self._rng = rng
        self._broker_id = broker_id
        self._interval_ms = interval_ms
        self._reshaper = Reshaper(links, self._hand_away, shell.monotonic_ms)
        self._slots: dict[Partition, Slot] = {}
        self._timers: dict[Partition, Timer] = {}
        # When leadership may be offered again: to the preferred broker, by one that is to leave.
        self._drift_ms: dict[Partition, int] = {}
        self._leave_ms: dict[Partition, int] = {}
        self._making_way: Timer | None = None
        self._stopped = False
        self.is_full: Callable[[int], bool] = lambda _broker_id: False
        """Whether a broker, perhaps this one, has no space for records (`broker.core` sets it)."""
        self.takes_no_commands: Callable[[int], bool] = lambda _broker_id: False
        """The same for the logs of groups, which may use most of the reserve."""
        self.on_news: Callable[[Partition], None] = lambda _partition: None
        """What there is to say of members has changed (`broker.replicas.manager` sets it)."""

    def adopt(self, slot: Slot, partition: Partition) -> None:
        """Care for a partition that is about to start, whenever it is led here."""
        self._slots[partition] = slot
        partition.group.on_peer_up = partial(self._on_peer_up, slot, partition)
        partition.group.lack_of_room = partial(self._lack_of_room, partition)

    def reassigned(self, slot: Slot) -> None:
        """The registry names other brokers for a partition, or other directories."""
        partition = slot.partition
        if partition in self._slots and partition.is_leader:
            self._look_in(slot, partition, STEP_MS)

    def drop(self, partition: Partition) -> None:
        """Care for it no more."""
        for by_partition in (self._slots, self._drift_ms, self._leave_ms):
            by_partition.pop(partition, None)
        self._forget(partition)

    def on_leader(self, partition: Partition) -> None:
        """Who leads a partition has changed."""
        slot = self._slots.get(partition)
        if slot is not None and partition.is_leader and len(slot.assignment.holders) > 1:
            drifts_in_ms = self._rng.randint(self._interval_ms // 2, self._interval_ms)
            self._drift_ms[partition] = self._shell.monotonic_ms() + drifts_in_ms
            self._look_in(slot, partition, self._pause_ms(slot, min(FILL_MS, drifts_in_ms)))
        else:
            self._forget(partition)

    def stop(self) -> None:
        """Care for nothing more."""
        self._stopped = True
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        if self._making_way is not None:
            self._making_way.cancel()
            self._making_way = None

    # -- one partition -----------------------------------------------------------------------

    def _on_peer_up(self, slot: Slot, partition: Partition, directory: str) -> None:
        """A broker has come: it may be missing in the group, or be the one that is to lead."""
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
        """See what a partition that is led here wants (RC1)."""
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
        """Hand leadership to the preferred broker if it can take it."""
        now_ms = self._shell.monotonic_ms()
        directory = self._links.directory_of(preferred)
        # One that had a single replica when it was elected has no such moment yet.
        if now_ms < self._drift_ms.setdefault(partition, now_ms):
            return
        self._drift_ms[partition] = now_ms + self._interval_ms
        if directory is None or self.is_full(preferred):
            return
        if partition.group.has_caught_up(directory):
            _hand_to(partition, directory)

    def _hand_away(self, partition: Partition, directory: str) -> None:
        """Hand leadership on to a broker that stays; not again at once if it does not take it."""
        now_ms = self._shell.monotonic_ms()
        if now_ms >= self._leave_ms.get(partition, now_ms):
            self._leave_ms[partition] = now_ms + HAND_AWAY_MS
            _hand_to(partition, directory)

    # -- no space ----------------------------------------------------------------------------

    def make_way(self) -> None:
        """This broker has no space: let those lead that have some, a few at a time (RC4).

        To be called again as long as there is none: somebody may come, or catch up.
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
        """Directory of the first replica that has space, votes and has caught up."""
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
        """RC5. Of its own disk a leader knows better than what it has announced."""
        group = partition.group
        voters = group.configuration.voters
        there = [self._links.broker_of(voter) for voter in voters if group.is_up(voter)]
        is_internal = partition.key.topic.startswith(INTERNAL_PREFIX)
        is_full = self.takes_no_commands if is_internal else self.is_full
        full = [n for n in there if n is not None and n != self._broker_id and is_full(n)]
        if not len(there) - len(full) <= len(voters) // 2 < len(there):
            return None
        away = ", or bring back a broker that is away" if len(there) < len(voters) else ""
        return f"lacks a majority with room: {no_space_on(full)}; free some there{away}"

    # -- the end -----------------------------------------------------------------------------

    def hand_over(self, slots: Iterable[Slot], on_done: Callable[[], None]) -> None:
        """Hand on whatever is led here and others hold too, then call back (RC3)."""
        self.stop()
        end_ms = self._shell.monotonic_ms() + HAND_OVER_MS
        # Epochs in which each was led here: the others may be stopping too, and hand it back.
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
