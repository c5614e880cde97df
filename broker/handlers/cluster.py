"""Handlers for DescribeCluster and Republish.

DescribeCluster also works while the registry is unavailable. It then reports this broker's last
known state and says so. A partition is listed as a problem (`troubles` in the response) if:

- It has no leader, or this broker has no connection to the leader, which may have died.
- It rejects records because a broker needed for a majority has a full disk.
- It belongs to `__groups`, and its leader could not replay it or lacks the disk space to commit to
  it. Its consumer groups are then blocked.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.member import Cluster
from ringlog.broker.cluster.owned_replicas import left_behind_warnings
from ringlog.broker.cluster.replication_factor import internal_topic_warning, warnings_of
from ringlog.broker.cluster.routing import Leader
from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.handlers.plans import plan_move, respond_from_worker
from ringlog.broker.peers.replica_states import ReplicaState, ReplicaStatus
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
from ringlog.client.protocol.mirror import DIFFERS
from ringlog.registry.features import version_and_level
from ringlog.registry.interface import Membership
from ringlog.registry.model import BrokerInfo, RegistryState, TopicInfo, TopicState
from ringlog.registry.plan import Move, MoveState

MAX_PROBLEMS = 1000
MAX_MOVES = 1000
MAX_WARNINGS = 100

STANDALONE = "standalone"


class ClusterHandlers:
    """Handles DescribeCluster and Republish on the reactor thread."""

    def __init__(self, context: Context, cluster: Cluster, guard: SiteGuard) -> None:
        self._guard = guard
        self._context = context
        self._registry = context.registry
        self._cluster = cluster
        self._routing = cluster.routing
        self._gossip = cluster.gossip

    # -- DescribeCluster

    def describe(
        self,
        request: DescribeClusterRequest,
        frames: list[memoryview],
        reply: Reply,
        now_ms: int,
    ) -> None:
        """Handle DescribeCluster: report the brokers, their replica counts and any problems."""
        del request, frames
        view, members = self._registry.view(), self._registry.membership()
        leaders = {
            topic.name: self._routing.leaders(topic)
            for topic in view.topics.values()
            if topic.state is TopicState.ONLINE
        }
        leading = Counter(row.broker_id for rows in leaders.values() for row in rows)
        problems = list(self._problems(view, leaders))
        moves = list(self._moves(view, members))
        brokers = self._brokers(view, members, leading)
        risks = [internal_topic_warning(topic, len(brokers)) for topic in view.topics.values()]
        risks += left_behind_warnings(view)
        warnings = [
            *self._down_broker_warnings(view, members),
            *self._full_disk_warnings(members),
            *_listener_warnings(members),
            *(DIFFERS + text for text in self._guard.differences()[1]),
            *self._failed_replica_warnings(view, members),
            *self._non_voting_warnings(view, members),
            *self._re_replication_warnings(view),
            *self._damage_warnings(view, leaders),
            *filter(None, risks),
            *self._context.backup.warnings(now_ms, self._context.config.backup_interval_ms),
            *self._context.missing_topics.warnings(view.topics),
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
                feature_level=members.feature_level,
                brokers=brokers,
                topics=len(view.topics),
                partitions=sum(len(topic.partitions) for topic in view.topics.values()),
                troubles=problems[:MAX_PROBLEMS],
                pending_deletions=len(view.deleted),
                warnings=_truncated_warnings(warnings, len(problems), len(moves)),
                moves=moves[:MAX_MOVES],
                is_at_risk=any(risks),
            )
        )

    def _moves(self, view: RegistryState, members: Membership) -> Iterator[PlanMove]:
        """Yield the active moves from the cached assignments, which need no registry access."""
        active_moves = self._cluster.moves.progress(view, members)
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
                        active_moves,
                    )

    def _down_broker_warnings(self, view: RegistryState, members: Membership) -> list[str]:
        """Return a warning for each down broker that leaves partitions under-replicated."""
        held = Counter(
            broker
            for topic in view.topics.values()
            if topic.state is TopicState.ONLINE
            for row in topic.partitions
            if len(row.replicas) > 1
            for broker in row.replicas
        )
        return [
            f"broker {broker} is down: {count} "
            f"partition{'s are' if count > 1 else ' is'} under-replicated"
            for broker, count in sorted(held.items())
            if not self._routing.is_alive(broker, members)
        ]

    def _full_disk_warnings(self, members: Membership) -> list[str]:
        """Return a warning for each live broker with a full disk."""
        full = self._cluster.space.full()
        has_others = any(row.broker_id not in full for row in members.brokers)
        others = "its partitions continue where a majority has space; " if has_others else ""
        return [
            f"{error.cause}; {others}{error.hint}"
            for broker, error in full.items()
            if self._routing.is_alive(broker, members)
        ]

    def _failed_replica_warnings(self, view: RegistryState, members: Membership) -> list[str]:
        """Return a warning for each live broker with failed replicas that need an operator."""
        failed: dict[int, list[tuple[str, ErrorInfo]]] = {}
        for topic in view.topics.values():
            if topic.state is TopicState.ONLINE:
                for broker, key, error in _failed_replicas(
                    topic, self._gossip.states_of(topic.topic_uuid)
                ):
                    failed.setdefault(broker, []).append((key, error))
        return [
            f"broker {broker} has a failed replica that needs an operator in "
            f"{_partitions(len(rows))}, for example {rows[0][0]}: {rows[0][1].cause}; "
            f"{rows[0][1].hint}"
            for broker, rows in sorted(failed.items())
            if self._routing.is_alive(broker, members)
        ]

    def _non_voting_warnings(self, view: RegistryState, members: Membership) -> list[str]:
        """Return a warning for each broker with new replicas that cannot vote yet."""
        names: dict[int, list[str]] = {}
        stopped: Counter[int] = Counter()
        for topic in view.topics.values():
            for number, row in enumerate(topic.partitions):
                voters = [b for b in row.replicas if self._routing.has_vote(topic, number, b)]
                for broker in set(row.replicas).difference(voters):
                    names.setdefault(broker, []).append(f"{topic.name}-{number}")
                    stopped[broker] += len(voters) - 1 <= len(row.directories) // 2
        return [
            f"broker {broker} cannot vote in {_partitions(len(held))}, for example "
            f"{held[0]}: its replica is new and is still catching up; until it "
            f"has all records, {_failure_tolerance(len(held), stopped[broker])}"
            for broker, held in sorted(names.items())
            if self._routing.is_alive(broker, members)
        ]

    def _re_replication_warnings(self, view: RegistryState) -> list[str]:
        """Return a warning for each broker that is re-replicating lost logs."""
        names: dict[int, list[str]] = {}
        for topic in view.topics.values():
            rows = self._gossip.states_of(topic.topic_uuid)
            for number, assignment in enumerate(topic.partitions):
                for broker, row in rows.get(number, {}).items():
                    if row.is_being_filled and broker in assignment.replicas:
                        names.setdefault(broker, []).append(f"{topic.name}-{number}")
        return [
            f"broker {broker} is re-replicating {_partitions(len(held))}, for example "
            f"{held[0]}: until it has all records there is one copy fewer, and losing "
            f"another broker may stop {'it' if len(held) == 1 else 'them'}"
            for broker, held in sorted(names.items())
            if self._routing.is_connected(broker)
        ]

    def _damage_warnings(
        self, view: RegistryState, leaders: Mapping[str, Sequence[Leader]]
    ) -> Iterator[str]:
        """Yield a warning for each partition whose leader cannot read part of its log."""
        for name, rows in leaders.items():
            for number, leader in enumerate(rows):
                loss = self._leader_error(view.topics[name], number, leader)
                if loss is not None and not isinstance(loss, CoordinatorNotReady):
                    yield (
                        f"broker {leader.broker_id} leads partition {name}-{number} and cannot "
                        f"read all of it: {loss.cause}; {loss.hint}"
                    )

    def _leader_error(self, topic: TopicInfo, number: int, leader: Leader) -> BrokerError | None:
        """Return the error that a partition's leader gossips while it still leads, or None."""
        state = self._gossip.states_of(topic.topic_uuid).get(number, {}).get(leader.broker_id)
        if state and state.state is ReplicaStatus.LEADING and state.error is not None:
            return error_from(state.error)
        return None

    def _problems(
        self, view: RegistryState, leaders: Mapping[str, Sequence[Leader]]
    ) -> Iterator[TopicTrouble]:
        for topic in view.topics.values():
            is_online = topic.state is TopicState.ONLINE
            if not is_online:
                yield TopicTrouble(topic.name, -1, f"is {topic.state}")
            for number, leader in enumerate(leaders.get(topic.name, ())):
                if problem := self._problem(topic, number, leader):
                    yield TopicTrouble(topic.name, number, problem)
            for number, row in enumerate(topic.partitions):
                if row.creating and is_online:
                    yield TopicTrouble(topic.name, number, "is being created")

    def _problem(self, topic: TopicInfo, number: int, leader: Leader) -> str:
        """Return the reason why a partition may not accept records, or "" if there is none."""
        if leader.error is not None:
            return leader.error.cause
        if not self._routing.is_connected(leader.broker_id):
            me = self._context.broker_id
            return f"led by broker {leader.broker_id}, to which broker {me} has no connection"
        loss = self._leader_error(topic, number, leader) if topic.is_internal else None
        if isinstance(loss, CoordinatorNotReady):
            return (
                f"its groups have no coordinator: broker {leader.broker_id} cannot read their "
                f"state: {loss.cause}; {loss.hint}"
            )
        routing, space = self._routing, self._cluster.space
        is_full = space.is_full_for_groups if topic.is_internal else space.is_full
        replicas = topic.partitions[number].replicas
        if not any(map(is_full, replicas)) or _is_in_memory(topic):
            return ""
        voters = [
            b for b in replicas if routing.is_connected(b) and routing.has_vote(topic, number, b)
        ]
        full = [broker for broker in voters if is_full(broker)]
        # A full coordinator cannot transfer leadership if the others are below their reserves too,
        # so it counts as a problem by itself.
        is_stranded = topic.is_internal and leader.broker_id in full
        if not is_stranded and (not full or len(voters) - len(full) > len(replicas) // 2):
            return ""  # a broker with space leads the partition, or soon will
        what = "commits and joins of its groups" if topic.is_internal else "records"
        return f"rejects {what}: {no_space_on(full)}"

    def _brokers(
        self, view: RegistryState, members: Membership, leading: "Counter[int]"
    ) -> list[BrokerStatus]:
        """Return the status of each broker that is registered or has assigned replicas."""
        assignments = [row for topic in view.topics.values() for row in topic.partitions]
        replicas = Counter(broker for row in assignments for broker in row.replicas)
        preferred = Counter(row.replicas[0] for row in assignments)
        listed = {broker.broker_id: broker for broker in members.brokers}
        known = {**self._cluster.known_brokers, **listed}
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
            version_and_level(broker)[0],
            registered,
            self._routing.is_connected(broker.broker_id),
            *counts,
            broker.kafka_endpoint,
        )

    # -- Republish

    def republish(
        self, request: RepublishRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Handle Republish: restore a lost registry from this broker's cached copy."""
        del frames, now_ms

        def work() -> Done:
            self._registry.republish()
            return Done()

        respond_from_worker(self._context.runtime, work, reply, request.timeout_ms, "republishing")


def _failed_replicas(
    topic: TopicInfo, rows: Mapping[int, Mapping[int, ReplicaState]]
) -> Iterator[tuple[int, str, ErrorInfo]]:
    """Yield (broker id, partition name, error) for failed replicas that need an operator."""
    for number, assignment in enumerate(topic.partitions):
        for broker, row in rows.get(number, {}).items():
            if row.state is not ReplicaStatus.DOWN or row.error is None:
                continue
            is_one_of_several = len(assignment.replicas) > 1 and broker in assignment.replicas
            if is_one_of_several and not error_from(row.error).retriable:
                yield broker, f"{topic.name}-{number}", row.error


def _is_in_memory(topic: TopicInfo) -> bool:
    return topic.config.get("storage") == "memory"


def _partitions(count: int) -> str:
    return f"{count} partition{'s' if count > 1 else ''}"


def _failure_tolerance(without_vote: int, stopped_by_one: int) -> str:
    """Describe the effect of another broker failure on partitions with a non-voting replica."""
    if stopped_by_one == 0:
        return (
            f"{'it tolerates' if without_vote == 1 else 'they tolerate'} one broker failure fewer"
        )
    some = "them" if stopped_by_one == without_vote else f"{stopped_by_one} of them"
    return f"losing another broker stops {'it' if without_vote == 1 else some}"


def _listener_warnings(members: Membership) -> list[str]:
    """Return a warning for each broker that lacks a listener which others have."""
    listeners = (
        ("kafka_endpoint", "Kafka", "--kafka-listen"),
        ("external_endpoint", "external", "--external-listen"),
        ("kafka_external_endpoint", "external Kafka", "--kafka-external-listen"),
    )
    return [
        f"broker {broker.broker_id} has no {kind} listener, so {kind} clients cannot use the "
        f"partitions and groups that it leads; restart it with {flag}"
        for field, kind, flag in listeners
        if any(getattr(one, field) for one in members.brokers)
        for broker in members.brokers
        if not getattr(broker, field)
    ]


def _truncated_warnings(warnings: list[str], problems: int, moves: int) -> list[str]:
    """Truncate the warnings, and append a note for each list in the response that was truncated."""
    counts = (
        ("warnings", MAX_WARNINGS, len(warnings)),
        ("troubles", MAX_PROBLEMS, problems),
        ("moves", MAX_MOVES, moves),
    )
    # Keep this wording: `ringlog cluster recover` matches " troubles are told".
    cuts = [f"{most} of {count} {what} are told" for what, most, count in counts if count > most]
    return warnings[:MAX_WARNINGS] + cuts
