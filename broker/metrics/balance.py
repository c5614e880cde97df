"""The controller's metrics about moving replicas."""

from collections.abc import Iterator

from ringlog.broker.cluster.context import Context
from ringlog.broker.core import BrokerCore
from ringlog.broker.metrics.catalogue import Sample


def balance_samples(context: Context, core: BrokerCore) -> Iterator[Sample | None]:
    """Yield whether healing is stuck, and the number of moves that make no progress."""
    cluster, registry = core.cluster, context.registry
    if context.config.zookeeper and cluster.controller.is_active:
        yield Sample("healing_stuck", cluster.balancer.decision.is_stuck)
        has_plan = cluster.reassigner.plan is not None
        moves = cluster.moves.progress(registry.view(), registry.membership()) if has_plan else {}
        yield Sample("stuck_moves", sum(one.obstacle is not None for one in moves.values()))
