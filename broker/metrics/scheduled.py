"""The metrics of scheduled delivery."""

from collections.abc import Iterator

from ringlog.broker.core import BrokerCore
from ringlog.broker.metrics.catalogue import Sample


def scheduled_samples(core: BrokerCore) -> Iterator[Sample | None]:
    """Yield the backlog and the lateness of each topic whose companion this broker leads."""
    for scheduler in filter(None, list(core.schedules.schedulers.values())):
        yield Sample("scheduled_pending", scheduler.pending, (scheduler.topic,))
        yield Sample("scheduled_late_seconds", scheduler.lateness_ms() / 1000, (scheduler.topic,))
