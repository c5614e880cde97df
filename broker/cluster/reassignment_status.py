"""Report the progress of partition moves, and check which moves can start.

A stuck move is reported with a cause and a hint. The causes are checked in this order:

1. The partition has no leader.
2. The leader cannot reach a broker that it needs. Only the leader's view counts, since it may be
   cut off from a broker that all others can reach.
3. The new replica has an error or a full disk.
4. The leader cannot read the data to copy.
5. The copy makes no progress for another reason.

Space checks use the last gossiped figures. Log sizes are updated every
`retention_check_interval_ms` and rounded up by at most an eighth. Free space is updated every
`disk_check_interval_ms` and is at least 80% of the true value. Future writes are ignored, and
brokers that share a disk each report all of its space.

Moves start in plan order. One that cannot start is passed over, and one that has lost its leader or
its target does not count against `moves_at_once`. A replica that is being copied counts at its full
size, so its copied part counts twice until the move ends. A broker that has reported nothing is
assumed to have space.

Topics that can lose acknowledged records are never moved. A move briefly gives them two replicas,
and one that lost records could overwrite what the other has committed.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from ringlog.broker.cluster.routing import Leader, Routing
from ringlog.broker.cluster.topic_lifecycle import settings_of
from ringlog.broker.peers.gossip import Gossip
from ringlog.broker.peers.replica_states import Key, ReplicaState, ReplicaStatus
from ringlog.broker.replicas.disk_space import NEW_PARTITION_BYTES
from ringlog.client.errors import ErrorInfo
from ringlog.client.protocol.backup import TIERED_SPACE_HINT
from ringlog.registry.errors import PlanRefused
from ringlog.registry.interface import Membership
from ringlog.registry.model import Assignment, RegistryState, TopicInfo
from ringlog.registry.plan import Move, MoveState
from ringlog.storage.shell import shell_command

DISK_SPACE_HINT = (
    "free some space on that broker, lower retention.ms or retention.bytes, enlarge "
    f"its disk, or choose another broker; {TIERED_SPACE_HINT}"
)


class Space(Protocol):
    """The disk space that brokers have gossiped."""

    def full(self) -> Mapping[int, ErrorInfo]:
        """Return the reported error of each full broker, by broker id."""

    def is_full(self, broker_id: int) -> bool:
        """Return True if a broker has reported that it has no space for records."""

    def available_bytes(self, broker_id: int) -> int | None:
        """Return a broker's free bytes above its reserve, or None if not reported."""


class Obstacle(NamedTuple):
    """The reason why a move is stuck, and a hint for the operator."""

    cause: str
    hint: str

    def __str__(self) -> str:
        return f"{self.cause}; {self.hint}"

    def for_plan(self, plan_id: str) -> Obstacle:
        """Return a copy with the plan id substituted into the hint's commands."""
        return self._replace(
            hint=re.sub(r"(cluster (?:apply|cancel)) PLAN", rf"\1 {plan_id}", self.hint)
        )


class Progress(NamedTuple):
    """The progress of one partition move."""

    percent: int
    """Percentage of the log that the new replicas have copied, according to the leader."""
    obstacle: Obstacle | None


class MoveMonitor:
    """Derives the progress of active moves from gossip. Runs on the reactor thread."""

    def __init__(self, gossip: Gossip, space: Space, routing: Routing) -> None:
        self._gossip = gossip
        self._space = space
        self._routing = routing

    def progress(self, view: RegistryState, members: Membership) -> dict[Key, Progress]:
        """Return the progress of each active move, by (topic UUID, partition)."""
        found: dict[Key, Progress] = {}
        for topic in view.topics.values():
            moving = [n for n, row in enumerate(topic.partitions) if row.moving is not None]
            if not moving:
                continue
            leaders, rows = self._routing.leaders(topic), self._gossip.states_of(topic.topic_uuid)
            for number in moving:
                states = rows.get(number, {})
                obstacle = self._obstacle(topic, number, leaders[number], states, members)
                found[topic.topic_uuid, number] = Progress(_percent(states), obstacle)
        return found

    def _obstacle(
        self,
        topic: TopicInfo,
        number: int,
        leader: Leader,
        rows: Mapping[int, ReplicaState],
        members: Membership,
    ) -> Obstacle | None:
        row = topic.partitions[number]
        assert row.moving is not None, "the partition is being moved"
        if leader.error is not None:
            if self._gossip.is_changing_leader((topic.topic_uuid, number), row.replicas):
                return None
            offline = [one for one in row.holders if not self._routing.is_alive(one, members)]
            hint = _start_or_recover(topic, row, offline) if offline else leader.error.hint
            return Obstacle(leader.error.cause, hint)
        leader_state = rows.get(leader.broker_id)
        report = None if leader_state is None else leader_state.news
        if report is not None and report.missing:
            missing = _brokers(report.missing)
            # A cancelled move that still needs this broker cannot roll back, because an old replica
            # has already left.
            cancel = (
                ""
                if row.moving.is_cancelled
                else ", or cancel the plan: ringlog cluster cancel PLAN"
            )
            return Obstacle(
                f"its leader, broker {leader.broker_id}, cannot reach {missing}",
                f"start {missing}{cancel}",
            )
        full = self._space.full()
        for broker in row.holders[len(row.replicas) :]:
            state = rows.get(broker)
            error = (state and state.error) or full.get(broker)
            if error is not None and broker != leader.broker_id:
                cause = f"the new replica on broker {broker} cannot copy the log: {error.cause}"
                return Obstacle(cause, error.hint)
        if leader_state is None or report is None or not report.is_still:
            return None
        if leader_state.error is not None:
            return Obstacle(
                f"its leader, broker {leader.broker_id}, cannot read the data to copy: "
                f"{leader_state.error.cause}",
                leader_state.error.hint,
            )
        return Obstacle(
            "no progress for a minute: producers write faster than the log is copied, "
            "or a target broker is not accepting data",
            "raise the copy rate with ringlog cluster apply PLAN "
            f"--max-bytes-per-second N, or check the logs of {_brokers(row.holders)} "
            "for slow disks",
        )


def _start_or_recover(topic: TopicInfo, row: Assignment, offline: list[int]) -> str:
    """Return the hint for a partition that has no leader because brokers are down."""
    recover = shell_command("ringlog cluster recover", topic.name)
    lost = f"{recover} continues from the remaining replicas"
    if len(row.replicas) == 1:
        delete = shell_command("ringlog topic delete", topic.name)
        lost += f"; if there are none, {delete} ends the move"
    return f"start {_brokers(offline)}; if that data is permanently lost, {lost}"


def _brokers(ids: list[int] | tuple[int, ...]) -> str:
    return f"broker{'s' if len(ids) > 1 else ''} {', '.join(map(str, ids))}"


def _percent(rows: Mapping[int, ReplicaState]) -> int:
    percents = [row.news.percent for row in rows.values() if row.news is not None]
    return min(99, max(percents, default=0))


class Shortage(NamedTuple):
    """A broker that lacks the disk space for the replicas moving to it."""

    broker_id: int
    needed_bytes: int
    free_bytes: int

    def __str__(self) -> str:
        return (
            f"broker {self.broker_id} needs {self.needed_bytes} bytes and has "
            f"{self.free_bytes} free above its disk_reserve_bytes"
        )


class MoveChecker:
    """Checks whether moves can start. Safe on any thread, because it only does single lookups."""

    def __init__(self, gossip: Gossip, space: Space, is_up: Callable[[int], bool]) -> None:
        self._gossip = gossip
        self._space = space
        self.is_up = is_up
        self.is_withdrawn: Callable[[int], bool] = lambda _broker_id: False
        """Returns True if a broker has a stalled disk and takes no roles. Set by `Cluster`."""

    def obstacle(self, move: Move, view: RegistryState) -> str:
        """Return why a move cannot make progress, apart from disk space, or an empty string."""
        topic, where = view.topics[move.topic], f"{move.topic}-{move.partition}"
        if (refusal := unmovable_error(topic)) is not None:
            return f"{refusal}; {refusal.hint}"
        # A partition that shrinks depends on each replica that it keeps.
        needed = [one for one in move.after if move.shrinks or one not in move.before]
        if down := [one for one in needed if not self.is_up(one)]:
            return f"the target of {where}, {_brokers(down)}, is down; start it, or cancel the plan"
        if stalled := list(filter(self.is_withdrawn, needed)):
            return (
                f"the target of {where}, {_brokers(stalled)}, has a full or stalled disk; "
                "repair it, or cancel the plan"
            )
        rows = list(self._gossip.states_of(move.topic_uuid).get(move.partition, {}).items())
        is_led = any(row.state is ReplicaStatus.LEADING and self.is_up(one) for one, row in rows)
        if is_led or self._gossip.is_changing_leader(
            (move.topic_uuid, move.partition), move.before
        ):
            return self._unfit_replica(move, dict(rows)) if move.shrinks else ""
        row = topic.partitions[move.partition]
        offline = [one for one in row.replicas if not self.is_up(one)]
        hint = _start_or_recover(topic, row, offline) if offline else "see ringlog cluster status"
        return f"{where} has no leader; {hint}"

    def _unfit_replica(self, move: Move, rows: Mapping[int, ReplicaState]) -> str:
        """Return why a shrinking partition cannot rely on a replica that it keeps, or "".

        Without the others, commits would wait for that replica, and its damage would be final.
        """
        lagging = {one for key, row in rows.items() if self.is_up(key) for one in row.lagging}
        leaving = set(move.before).difference(move.after)
        # If the leaving brokers are full too, removing replicas is a way to free space.
        loses_space = any(self.is_up(one) and not self._space.is_full(one) for one in leaving)
        for broker_id in sorted(set(move.after).intersection(move.before)):
            row = rows.get(broker_id)
            if row is not None and row.error is not None:
                condition = f"has an error: {row.error.cause}"
            elif row is None or row.is_being_filled or broker_id in lagging:
                condition = "has not caught up"
            elif loses_space and self._space.is_full(broker_id):
                condition = "has no disk space"
            else:
                continue
            return (
                f"{move.topic}-{move.partition} would keep its replica on broker {broker_id}, "
                f"which {condition}; see ringlog cluster status, or cancel the plan"
            )
        return ""

    def shortage(self, moves: Iterable[Move]) -> Shortage | None:
        """Return the first broker that lacks the space for all of `moves`, or None."""
        needed: Counter[int] = Counter()
        for move in moves:
            for broker_id in set(move.after).difference(move.before):
                needed[broker_id] += self._size_bytes(move) + NEW_PARTITION_BYTES
        for broker_id, needed_bytes in sorted(needed.items()):
            free_bytes = self._space.available_bytes(broker_id)
            if free_bytes is not None and free_bytes < needed_bytes:
                return Shortage(broker_id, needed_bytes, free_bytes)
        return None

    def next_moves(
        self, moves: Mapping[MoveState, Sequence[Move]], view: RegistryState, at_once: int
    ) -> tuple[list[Move], str]:
        """Return the waiting moves that may start now, and why the first of the others may not.

        The reason is empty if only the limit `at_once` holds moves back.
        """
        moving, begun, why_not = moves[MoveState.MOVING], list[Move](), ""
        free = at_once - sum(not self.obstacle(move, view) for move in moving)
        for move in moves[MoveState.WAITING]:
            if len(begun) >= free:
                break
            why = self.obstacle(move, view)
            targets = set(move.after).difference(move.before)
            rivals = (one for one in (*moving, *begun) if not targets.isdisjoint(one.after))
            if not why and (shortage := self.shortage([*rivals, move])):
                why = f"{shortage}; {DISK_SPACE_HINT}"
            if not why:
                begun.append(move)
            why_not = why_not or why
        return begun, why_not

    def _size_bytes(self, move: Move) -> int:
        """Return the log size that the partition's leader reported, or 0 if it has no leader."""
        rows = self._gossip.states_of(move.topic_uuid).get(move.partition, {})
        return max((row.size_bytes for row in list(rows.values())), default=0)


def unmovable_error(topic: TopicInfo) -> PlanRefused | None:
    """Return the reason why the topic's settings forbid a move, or None."""
    if not topic.config.keys() & {"storage", "flush.policy"}:
        return None
    settings = settings_of(topic)
    if settings.in_memory:
        return PlanRefused(
            f"topic {topic.name} has storage=memory, and in-memory topics cannot be moved",
            hint="delete it, and create it again when the plan is done",
        )
    if settings.can_lose_records:
        policy = settings.log.flush_policy
        return PlanRefused(
            f"topic {topic.name} has flush.policy={policy}: a power loss during the "
            "move could overwrite acknowledged records",
            hint="first run "
            + shell_command("ringlog topic alter", topic.name, config="flush.policy=majority"),
        )
    return None


def movable(view: RegistryState) -> RegistryState:
    """Return the view without the topics that cannot be moved."""
    topics = {name: one for name, one in view.topics.items() if unmovable_error(one) is None}
    return replace(view, topics=topics)
