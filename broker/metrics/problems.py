"""The cluster's list of problems, counted by kind."""

from collections import Counter
from collections.abc import Iterator

from ringlog.broker.core import BrokerCore
from ringlog.broker.metrics.catalogue import Sample
from ringlog.client.cluster_info import ClusterStatus
from ringlog.client.protocol.health import KINDS


def problem_samples(core: BrokerCore) -> Iterator[Sample | None]:
    """Count the problems that `ringlog cluster status` would show, with a 0 for the other kinds."""
    counts = Counter(dict.fromkeys(KINDS.items(), 0))
    for response in core.status.in_steps():
        if response is not None:
            counts.update((one.kind, one.severity) for one in ClusterStatus.of(response).problems)
        yield None
    for labels, count in counts.items():
        yield Sample("problems", count, labels)
