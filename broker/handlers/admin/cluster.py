"""Handlers for DescribeCluster and Republish.

DescribeCluster also works while the registry is unavailable. It then reports this broker's last
known state and says so. `broker.health.survey` finds the problems.
"""

from collections import Counter
from collections.abc import Iterator

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.member import Cluster
from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.handlers.admin.plans import plan_move, respond_from_worker
from ringlog.broker.health.reports import ProblemReports
from ringlog.broker.health.survey import Survey
from ringlog.broker.runtime.error_codes import broker_error
from ringlog.broker.runtime.interface import Reply
from ringlog.client.protocol.cluster import (
    BrokerStatus,
    DescribeClusterRequest,
    DescribeClusterResponse,
    PlanMove,
    RepublishRequest,
)
from ringlog.client.protocol.health import WARNING, by_severity
from ringlog.client.protocol.messages import Done
from ringlog.registry.errors import RegistryRefused
from ringlog.registry.features import version_and_level
from ringlog.registry.interface import Membership
from ringlog.registry.model import BrokerInfo, RegistryState
from ringlog.registry.plan import Move, MoveState

MAX_PROBLEMS = 1000
MAX_MOVES = 1000
MAX_WARNINGS = 100

STANDALONE = "standalone"


class ClusterHandlers:
    """Handles DescribeCluster and Republish on the reactor thread."""

    def __init__(
        self, context: Context, cluster: Cluster, guard: SiteGuard, reports: ProblemReports
    ) -> None:
        self._reports = reports
        self._guard = guard
        self._context = context
        self._registry = context.registry
        self._cluster = cluster
        self._routing = cluster.routing

    # -- DescribeCluster

    def describe(
        self,
        request: DescribeClusterRequest,
        frames: list[memoryview],
        reply: Reply,
        now_ms: int,
    ) -> None:
        """Handle DescribeCluster: report the brokers, their replica counts and any problems."""
        del request, frames, now_ms
        reply.send(next(filter(None, self.in_steps())))

    def in_steps(self) -> Iterator[DescribeClusterResponse | None]:
        """Yield None wherever the caller may pause, and finally the cluster's status."""
        survey = Survey(self._context, self._cluster, self._guard, self._reports)
        yield from survey.scan()
        view = survey.view
        members = survey.members
        moves = list(self._moves(view, members))
        brokers = self._brokers(view, members, survey.leading)
        # The severe ones go first, so that a list that is cut short gives the same verdict.
        problems = by_severity(survey.problems(len(brokers)))
        warnings = [one.text for one in problems]
        trouble, hint = self._routing.registry_trouble(members)
        yield (
            DescribeClusterResponse(
                cluster_id=self._context.cluster_id,
                broker_id=self._context.broker_id,
                controller_id=members.controller_id,
                controller_epoch=members.controller_epoch,
                registry=self._context.config.zookeeper or STANDALONE,
                registry_connected=members.connected,
                registry_trouble=trouble,
                registry_hint=hint,
                registry_since_ms=members.since_ms,
                registry_version=view.version,
                feature_level=members.feature_level,
                brokers=brokers,
                topics=len(view.topics),
                partitions=sum(len(topic.partitions) for topic in view.topics.values()),
                troubles=survey.troubles[:MAX_PROBLEMS],
                pending_deletions=sum(bool(row.pending) for row in view.deleted.values()),
                warnings=_truncated_warnings(warnings, len(survey.troubles), len(moves)),
                moves=moves[:MAX_MOVES],
                is_at_risk=any(one.severity != WARNING for one in problems),
                warning_details=problems[:MAX_WARNINGS],
                registry_is_lost=members.is_lost,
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

    def _brokers(
        self, view: RegistryState, members: Membership, leading: Counter[int]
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

        def on_checked(refusal: RegistryRefused | None) -> None:
            if reply.done:
                return
            if refusal is None:
                runtime = self._context.runtime
                respond_from_worker(runtime, work, reply, request.timeout_ms, "republishing")
            else:
                reply.fail(broker_error(refusal))

        wait_ms = min(self._context.config.zookeeper_session_timeout_ms, request.timeout_ms // 2)
        self._cluster.peer_registries.check_republish(wait_ms, on_checked)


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
