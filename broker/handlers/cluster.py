"""The cluster as one broker sees it, and putting a lost registry right.

Owns DescribeCluster and Republish. Must not know what follows from it.

Invariants:
    HC2 DescribeCluster is answered with the registry away too, from what this broker knows, and
        says so.
    HC3 A partition whose leader this broker has no link to is a trouble: it may have died.
    HC4 So is one that takes no records, because a broker that its majority needs has no space.
    HC5 So is one of `__groups` whose leader could not replay it, or has no room for commands,
        itself or in its majority: its groups stand still.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.member import Cluster
from ringlog.broker.cluster.replication_factor import warnings_of
from ringlog.broker.cluster.routing import Leader
from ringlog.broker.handlers.plans import answer_by_worker, plan_move
from ringlog.broker.peers.replica_states import Holding, HoldingState
from ringlog.broker.replicas.disk_reports import no_space_on
from ringlog.broker.runtime.interface import Reply
from ringlog.client.errors import BrokerError, CoordinatorNotReady, ErrorInfo, error_from
from ringlog.client.protocol.cluster import (
    BrokerStatus,
    DescribeClusterRequest,
    DescribeClusterResponse,
    PlanMove,
    RepublishRequest,
    TopicTrouble,
)
from ringlog.client.protocol.messages import Done
from ringlog.registry.interface import Membership
from ringlog.registry.model import BrokerInfo, RegistryState, TopicInfo, TopicState
from ringlog.registry.plan import Move, MoveState

MAX_TROUBLES = 1000
MAX_MOVES = 1000
MAX_WARNINGS = 100
FEATURE_LEVEL = 1
"""What may be written by every broker of a cluster; see the design's rolling upgrades."""

STANDALONE = "standalone"


class ClusterHandlers:
    """One method per request. One per broker, on the reactor thread."""

    def __init__(self, context: Context, cluster: Cluster) -> None:
        self._context = context
        self._registry = context.registry
        self._cluster = cluster
        self._routing = cluster.routing
        self._mesh = cluster.mesh

    # -- DescribeCluster -------------------------------------------------------------------

    def describe(
        self,
        request: DescribeClusterRequest,
        frames: list[memoryview],
        reply: Reply,
        now_ms: int,
    ) -> None:
        """DescribeCluster: who is there, who holds how much, and what is wrong."""
        del request, frames, now_ms
        view, members = self._registry.view(), self._registry.membership()
        leaders = {
            topic.name: self._routing.leaders(topic)
            for topic in view.topics.values()
            if topic.state is TopicState.ONLINE
        }
        leading = Counter(row.broker_id for rows in leaders.values() for row in rows)
        troubles = list(self._troubles(view, leaders))
        moves = list(self._moves(view, members))
        warnings = [
            *self._missing(view, members),
            *self._without_space(members),
            *self._out(view, members),
            *self._without_vote(view, members),
            *self._fetched_anew(view),
            *self._unreadable(view, leaders),
            *(text for topic in view.topics.values() for text in warnings_of(topic)),
        ]
        reply.send(
            DescribeClusterResponse(
                cluster_id=self._context.cluster_id,
                broker_id=self._context.broker_id,
                controller_id=members.controller_id,
                controller_epoch=members.controller_epoch,
                registry=self._context.config.zookeeper or STANDALONE,
                registry_connected=members.connected,
                registry_trouble=members.trouble,
                registry_hint=members.hint,
                registry_since_ms=members.since_ms,
                registry_version=view.version,
                feature_level=FEATURE_LEVEL,
                brokers=self._brokers(view, members, leading),
                topics=len(view.topics),
                partitions=sum(len(topic.partitions) for topic in view.topics.values()),
                troubles=troubles[:MAX_TROUBLES],
                pending_deletions=len(view.deleted),
                warnings=_told(warnings, len(troubles), len(moves)),
                moves=moves[:MAX_MOVES],
            )
        )

    def _moves(self, view: RegistryState, members: Membership) -> Iterator[PlanMove]:
        """What moves now: told by the assignments, which are known without the registry too."""
        under_way = self._cluster.moves.look(view, members)
        for topic in view.topics.values():
            for number, row in enumerate(topic.partitions):
                if row.moving is not None:
                    yield plan_move(
                        Move(
                            topic.name,
                            topic.topic_uuid,
                            number,
                            row.replicas,
                            row.moving.target,
                            row.generation,
                        ),
                        MoveState.MOVING,
                        under_way,
                    )

    def _missing(self, view: RegistryState, members: Membership) -> list[str]:
        """Who is not there and holds replicas of partitions that go on without it."""
        held = Counter(
            broker
            for topic in view.topics.values()
            if topic.state is TopicState.ONLINE
            for row in topic.partitions
            if len(row.replicas) > 1
            for broker in row.replicas
        )
        return [
            f"broker {broker} is not there: {count} partition{'s have' if count > 1 else ' has'} "
            f"a replica less than they should"
            for broker, count in sorted(held.items())
            if not self._routing.is_alive(broker, members)
        ]

    def _without_space(self, members: Membership) -> list[str]:
        """Who refuses records, and leads only what nobody else can."""
        full = self._cluster.space.full()
        has_others = any(row.broker_id not in full for row in members.brokers)
        others = "what it holds goes on where a majority has space; " if has_others else ""
        return [
            f"{error.cause}; {others}{error.hint}"
            for broker, error in full.items()
            if self._routing.is_alive(broker, members)
        ]

    def _out(self, view: RegistryState, members: Membership) -> list[str]:
        """Who is there and has replicas that stay out of partitions that go on without them."""
        out: dict[int, list[tuple[str, ErrorInfo]]] = {}
        for topic in view.topics.values():
            if topic.state is TopicState.ONLINE:
                for broker, key, error in _down(topic, self._mesh.rows_of(topic.topic_uuid)):
                    out.setdefault(broker, []).append((key, error))
        return [
            f"broker {broker} is out of {_partitions(len(rows))}, where a replica is missing "
            f"until somebody acts, {rows[0][0]} for one: {rows[0][1].cause}; {rows[0][1].hint}"
            for broker, rows in sorted(out.items())
            if self._routing.is_alive(broker, members)
        ]

    def _without_vote(self, view: RegistryState, members: Membership) -> list[str]:
        """Who came back with an empty disk: it keeps a copy, and counts for no majority."""
        names: dict[int, list[str]] = {}
        stopped: Counter[int] = Counter()
        for topic in view.topics.values():
            for number, row in enumerate(topic.partitions):
                voters = [b for b in row.replicas if self._routing.has_vote(topic, number, b)]
                for broker in set(row.replicas).difference(voters):
                    names.setdefault(broker, []).append(f"{topic.name}-{number}")
                    stopped[broker] += len(voters) - 1 <= len(row.directories) // 2
        return [
            f"broker {broker} holds {_partitions(len(held))} without a vote, {held[0]} for one: "
            f"its data directory is a new one, which is being filled; until it holds all records "
            f"{_stopping(len(held), stopped[broker])}"
            for broker, held in sorted(names.items())
            if self._routing.is_alive(broker, members)
        ]

    def _fetched_anew(self, view: RegistryState) -> list[str]:
        """Who has lost logs, and does not hold all of them again yet."""
        names: dict[int, list[str]] = {}
        for topic in view.topics.values():
            rows = self._mesh.rows_of(topic.topic_uuid)
            for number, assignment in enumerate(topic.partitions):
                for broker, row in rows.get(number, {}).items():
                    if row.is_being_filled and broker in assignment.replicas:
                        names.setdefault(broker, []).append(f"{topic.name}-{number}")
        return [
            f"broker {broker} fetches {_partitions(len(held))} anew, {held[0]} for one: until it "
            "holds all records there is a copy less, and the loss of another broker may stop "
            f"{'it' if len(held) == 1 else 'them'}"
            for broker, held in sorted(names.items())
            if self._routing.is_linked(broker)
        ]

    def _unreadable(
        self, view: RegistryState, leaders: Mapping[str, Sequence[Leader]]
    ) -> Iterator[str]:
        """Partitions that are served but for what their leaders have lost."""
        for name, rows in leaders.items():
            for number, leader in enumerate(rows):
                loss = self._loss(view.topics[name], number, leader)
                if loss is not None and not isinstance(loss, CoordinatorNotReady):
                    yield (
                        f"broker {leader.broker_id} leads partition {name}-{number} and cannot "
                        f"read all of it: {loss.cause}; {loss.hint}"
                    )

    def _loss(self, topic: TopicInfo, number: int, leader: Leader) -> BrokerError | None:
        """What a leader says that it cannot do."""
        word = self._mesh.rows_of(topic.topic_uuid).get(number, {}).get(leader.broker_id)
        if word and word.state is HoldingState.LEADING and word.error is not None:
            return error_from(word.error)
        return None

    def _troubles(
        self, view: RegistryState, leaders: Mapping[str, Sequence[Leader]]
    ) -> Iterator[TopicTrouble]:
        for topic in view.topics.values():
            is_online = topic.state is TopicState.ONLINE
            if not is_online:
                yield TopicTrouble(topic.name, -1, f"is {topic.state}")
            for number, leader in enumerate(leaders.get(topic.name, ())):
                if trouble := self._trouble(topic, number, leader):
                    yield TopicTrouble(topic.name, number, trouble)
            for number, row in enumerate(topic.partitions):
                if row.creating and is_online:
                    yield TopicTrouble(topic.name, number, "is creating")

    def _trouble(self, topic: TopicInfo, number: int, leader: Leader) -> str:
        """What keeps a partition from taking records (HC3 to HC5); empty: nothing."""
        if leader.error is not None:
            return leader.error.cause
        if not self._routing.is_linked(leader.broker_id):
            me = self._context.broker_id
            return f"led by broker {leader.broker_id}, to which broker {me} has no link"
        loss = self._loss(topic, number, leader) if topic.is_internal else None
        if isinstance(loss, CoordinatorNotReady):
            return (
                f"its groups have no coordinator: broker {leader.broker_id} cannot read their "
                f"state: {loss.cause}; {loss.hint}"
            )
        routing, space = self._routing, self._cluster.space
        is_full = space.takes_no_commands if topic.is_internal else space.is_full
        replicas = topic.partitions[number].replicas
        if not any(map(is_full, replicas)) or _is_in_memory(topic):
            return ""
        there = [b for b in replicas if routing.is_linked(b) and routing.has_vote(topic, number, b)]
        full = [broker for broker in there if is_full(broker)]
        # A coordinator stays where the others are in their reserves.
        is_stranded = topic.is_internal and leader.broker_id in full
        if not is_stranded and (not full or len(there) - len(full) > len(replicas) // 2):
            return ""  # one that has space leads it, or is about to
        what = "the commits and joins of its groups" if topic.is_internal else "records"
        return f"refuses {what}: {no_space_on(full)}"

    def _brokers(
        self, view: RegistryState, members: Membership, leading: "Counter[int]"
    ) -> list[BrokerStatus]:
        """Registered brokers, and those that hold replicas without being there."""
        assignments = [row for topic in view.topics.values() for row in topic.partitions]
        replicas = Counter(broker for row in assignments for broker in row.replicas)
        preferred = Counter(row.replicas[0] for row in assignments)
        listed = {broker.broker_id: broker for broker in members.brokers}
        known = {**self._cluster.acquaintances, **listed}
        return [
            self._broker(
                known.get(broker, BrokerInfo(broker, "")),
                registered=members.connected and broker in listed,
                counts=(replicas[broker], preferred[broker], leading[broker]),
            )
            for broker in sorted({*listed, *replicas})
        ]

    def _broker(
        self, broker: BrokerInfo, *, registered: bool, counts: tuple[int, int, int]
    ) -> BrokerStatus:
        return BrokerStatus(
            broker.broker_id,
            broker.endpoint,
            broker.peer_endpoint,
            broker.rack,
            broker.weight,
            broker.software_version,
            registered,
            self._routing.is_linked(broker.broker_id),
            *counts,
        )

    # -- republishing ----------------------------------------------------------------------

    def republish(
        self, request: RepublishRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Republish: the registry gets what this broker knows."""
        del frames, now_ms

        def work() -> Done:
            self._registry.republish()
            return Done()

        answer_by_worker(self._context.shell, work, reply, request.timeout_ms, "republishing")


def _down(
    topic: TopicInfo, rows: Mapping[int, Mapping[int, Holding]]
) -> Iterator[tuple[int, str, ErrorInfo]]:
    """Replicas (broker, partition, error) that do not come back by themselves."""
    for number, assignment in enumerate(topic.partitions):
        for broker, row in rows.get(number, {}).items():
            if row.state is not HoldingState.DOWN or row.error is None:
                continue
            is_one_of_several = len(assignment.replicas) > 1 and broker in assignment.replicas
            if is_one_of_several and not error_from(row.error).retriable:
                yield broker, f"{topic.name}-{number}", row.error


def _is_in_memory(topic: TopicInfo) -> bool:
    return topic.config.get("storage") == "memory"


def _partitions(count: int) -> str:
    return f"{count} partition{'s' if count > 1 else ''}"


def _stopping(without_vote: int, stopped_by_one: int) -> str:
    """What the loss of another broker does to partitions with a replica that has no vote."""
    if stopped_by_one == 0:
        return f"{'it stands' if without_vote == 1 else 'they stand'} the loss of one broker less"
    some = "them" if stopped_by_one == without_vote else f"{stopped_by_one} of them"
    return f"the loss of another broker stops {'it' if without_vote == 1 else some}"


def _told(warnings: list[str], troubles: int, moves: int) -> list[str]:
    """The warnings that an answer holds, and behind them what it leaves out."""
    counts = (
        ("warnings", MAX_WARNINGS, len(warnings)),
        ("troubles", MAX_TROUBLES, troubles),
        ("moves", MAX_MOVES, moves),
    )
    cuts = [f"{most} of {count} {what} are told" for what, most, count in counts if count > most]
    return warnings[:MAX_WARNINGS] + cuts
