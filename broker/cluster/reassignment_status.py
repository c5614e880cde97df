"""Partitions that move to other brokers: how far each is, and why one does not get on.

Owns that judgement. Must not know plans or requests, nor change anything. On the reactor thread.

    | what holds a move up                               | the way out                            |
    |----------------------------------------------------|----------------------------------------|
    | nobody leads the partition, and brokers are away   | they start, or it is recovered by hand |
    | its leader cannot reach a broker that a step needs | that broker starts, or the plan ends   |
    | the new replica does not serve, or has no space    | what that broker says                  |
    | its leader cannot read what is to be copied        | what that broker says                  |
    | anything else: it comes no nearer to its end       | more speed, or a look at that broker   |

Invariants:
    MU1 Who cannot be reached is what the leader says, who makes the steps: it may be cut off from
        a broker that everybody else talks to.

Whether there is room for replicas where a plan puts them.

Owns the sum. Must not know how sizes and free space are announced (`broker.peers.replica_states`,
`broker.replicas.disk_reports`), nor what follows where there is none
(`broker.cluster.reassignment`).

What is known is what brokers announced last: the size of a log once a round of retention
(`retention_check_interval_ms`), rounded up by at most an eighth; free space once a measurement
(`disk_check_interval_ms`), at least four fifths of it. What producers will write is not foreseen,
and brokers that share a disk each announce all of its space.

Invariants:
    MR1 Moves begin in the order of the plan: where one has no room, those behind it wait too.
    MR2 A replica that is being filled counts whole: what it holds by now is counted twice, which
        ends with its move.
    MR3 Who has announced nothing is taken to have room.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from ringlog.broker.cluster.routing import Leader, Routing
from ringlog.broker.peers.gossip import Mesh
from ringlog.broker.peers.replica_states import Holding, Key
from ringlog.broker.replicas.disk_space import NEW_PARTITION_BYTES
from ringlog.client.errors import ErrorInfo
from ringlog.registry.interface import Membership
from ringlog.registry.model import Assignment, RegistryState, TopicInfo
from ringlog.registry.plan import Move, MoveState


class Space(Protocol):
    """What brokers have announced of their disks."""

    def full(self) -> Mapping[int, ErrorInfo]:
        """Broker id -> what it says of having no space."""

    def room_bytes(self, broker_id: int) -> int | None:
        """What is free above the reserve; None: it never said."""


class Obstacle(NamedTuple):
    """Why a partition does not move on, and the next step."""

    cause: str
    hint: str

    def __str__(self) -> str:
        """For people."""
        return f"{self.cause}; {self.hint}"

    def of_plan(self, plan_id: str) -> "Obstacle":
        """The same from who knows the plan: its commands can be pasted."""
        return self._replace(
            hint=re.sub(r"(cluster (?:apply|cancel)) PLAN", rf"\1 {plan_id}", self.hint)
        )


class Progress(NamedTuple):
    """Of one partition that moves."""

    percent: int
    """How much of it the new replicas hold, as its leader says."""
    obstacle: Obstacle | None


class MovesUnderWay:
    """One per broker."""

    def __init__(self, mesh: Mesh, space: Space, routing: Routing) -> None:
        self._mesh = mesh
        self._space = space
        self._routing = routing

    def look(self, view: RegistryState, members: Membership) -> dict[Key, Progress]:
        """All that move now."""
        found: dict[Key, Progress] = {}
        for topic in view.topics.values():
            moving = [n for n, row in enumerate(topic.partitions) if row.moving is not None]
            if not moving:
                continue
            leaders, rows = self._routing.leaders(topic), self._mesh.rows_of(topic.topic_uuid)
            for number in moving:
                here = rows.get(number, {})
                obstacle = self._obstacle(topic, number, leaders[number], here, members)
                found[topic.topic_uuid, number] = Progress(_percent(here), obstacle)
        return found

    def _obstacle(
        self,
        topic: TopicInfo,
        number: int,
        leader: Leader,
        rows: Mapping[int, Holding],
        members: Membership,
    ) -> Obstacle | None:
        row = topic.partitions[number]
        assert row.moving is not None, "it moves"
        if leader.error is not None:
            away = [one for one in row.holders if not self._routing.is_alive(one, members)]
            way_out = _start_or_recover(topic, row, away) if away else leader.error.hint
            return Obstacle(leader.error.cause, way_out)
        word = rows.get(leader.broker_id)
        news = None if word is None else word.news
        if news is not None and news.missing:
            missing = _brokers(news.missing)
            # One that is cancelled and still needs it has no way back: a replica has left.
            cancel = (
                "" if row.moving.is_cancelled else ", or end the plan: ringlog cluster cancel PLAN"
            )
            return Obstacle(
                f"broker {leader.broker_id}, which leads it, cannot reach {missing}",
                f"start {missing}{cancel}",
            )
        full = self._space.full()
        for broker in row.holders[len(row.replicas) :]:
            there = rows.get(broker)
            error = (there and there.error) or full.get(broker)
            if error is not None and broker != leader.broker_id:
                cause = f"the new replica on broker {broker} is not filled: {error.cause}"
                return Obstacle(cause, error.hint)
        if word is None or news is None or not news.is_still:
            return None
        if word.error is not None:
            return Obstacle(
                f"broker {leader.broker_id}, which leads it, cannot read what it has to copy: "
                f"{word.error.cause}",
                word.error.hint,
            )
        return Obstacle(
            "it has come no nearer to its end for a minute: producers write faster than it is "
            "copied, or a broker that is to hold it takes nothing",
            "ringlog cluster apply PLAN --max-bytes-per-second N gives it more speed; the logs "
            f"of {_brokers(row.holders)} tell of slow disks",
        )


def _start_or_recover(topic: TopicInfo, row: Assignment, away: list[int]) -> str:
    """What helps a partition that nobody leads because brokers are away."""
    lost = f"ringlog cluster recover {topic.name} goes on from what is left"
    if len(row.replicas) == 1:
        lost += f"; if nothing is, ringlog topic delete {topic.name} ends the move"
    return f"start {_brokers(away)}; if what was there is lost for good, {lost}"


def _brokers(ids: list[int] | tuple[int, ...]) -> str:
    return f"broker{'s' if len(ids) > 1 else ''} {', '.join(map(str, ids))}"


def _percent(rows: Mapping[int, Holding]) -> int:
    told = [row.news.percent for row in rows.values() if row.news is not None]
    return min(99, max(told, default=0))


class Shortage(NamedTuple):
    """A broker that is to get more than it has room for."""

    broker_id: int
    needed_bytes: int
    free_bytes: int

    def __str__(self) -> str:
        """For people."""
        return (
            f"broker {self.broker_id} is to get {self.needed_bytes} bytes and has "
            f"{self.free_bytes} free above its disk_reserve_bytes"
        )


class MoveRoom:
    """One per broker. Any thread: it looks single rows up."""

    def __init__(self, mesh: Mesh, space: Space) -> None:
        self._mesh = mesh
        self._space = space

    def shortage(self, moves: Iterable[Move]) -> Shortage | None:
        """The first broker without room for all that `moves` put there; None: all have it."""
        needed: Counter[int] = Counter()
        for move in moves:
            for broker_id in set(move.after).difference(move.before):
                needed[broker_id] += self._size_bytes(move) + NEW_PARTITION_BYTES
        for broker_id, needed_bytes in sorted(needed.items()):
            free_bytes = self._space.room_bytes(broker_id)
            if free_bytes is not None and free_bytes < needed_bytes:
                return Shortage(broker_id, needed_bytes, free_bytes)
        return None

    def next_moves(
        self, moves: Mapping[MoveState, Sequence[Move]], at_once: int
    ) -> tuple[Sequence[Move], Shortage | None]:
        """Those that may begin beside those that move, and why the one behind them may not (MR1).

        At most `at_once` move together; that another one waits for its turn is no shortage.
        """
        moving = moves[MoveState.MOVING]
        waiting = moves[MoveState.WAITING][: max(0, at_once - len(moving))]
        for count in range(len(waiting)):
            shortage = self.shortage([*moving, *waiting[: count + 1]])
            if shortage is not None:
                return waiting[:count], shortage
        return waiting, None

    def _size_bytes(self, move: Move) -> int:
        """Size of a partition's log, as its leader says; 0 while nobody leads."""
        rows = self._mesh.rows_of(move.topic_uuid).get(move.partition, {})
        return max((row.size_bytes for row in list(rows.values())), default=0)
