"""Serve a relay's metrics and health checks."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from ringlog._outbox.logs import log
from ringlog._outbox.relay import Relay
from ringlog.broker.config.endpoint import parse_endpoint
from ringlog.broker.metrics.listener import MetricsListener
from ringlog.client.errors import InvalidArgument
from ringlog.client.network.engine import monotonic_ms, wall_ms

HUNG_MS = 180_000
"""Calls to the cluster and the database normally time out much sooner."""
SLOW_MS = 5_000
"""A call to the database that has lasted this long is shown as an outage."""


def _is_hung(relay: Relay) -> bool:
    return monotonic_ms() - relay.active_ms > HUNG_MS or relay.database.is_exhausted


def _outage(relay: Relay) -> str:
    since_ms = relay.database.busy_since_ms
    is_slow = since_ms is not None and monotonic_ms() - since_ms > SLOW_MS
    return "waiting for the database" if is_slow else relay.outage


class RelayCollector(Collector):
    """The metrics of one relay."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay

    def collect(self) -> Iterator[Metric]:
        """Return the current values."""
        relay = self._relay
        oldest = relay.oldest
        yield GaugeMetricFamily(
            "ringlog_outbox_oldest_row_age_seconds",
            "The age of the oldest row, or 0 if the outbox is empty.",
            0 if oldest is None else max(0, wall_ms() - oldest.created_ms) / 1000,
        )
        yield CounterMetricFamily("ringlog_outbox_rows_sent", "Rows delivered.", relay.sent)
        yield GaugeMetricFamily(
            "ringlog_outbox_held_topics", "Topics that wait behind a refused row.", len(relay.holds)
        )
        yield GaugeMetricFamily(
            "ringlog_outbox_unread_schemas",
            "Other schemas that have rows and no relay.",
            len(relay.other_schemas.unread),
        )
        yield GaugeMetricFamily(
            "ringlog_outbox_standby", "1 while it leaves the work to another.", relay.is_standby
        )
        yield CounterMetricFamily(
            "ringlog_outbox_database_failures",
            "Calls to the database that failed or were not answered in time.",
            relay.database.failures,
        )
        is_stuck = relay.holds or relay.other_schemas.is_failure
        state = "waiting" if _outage(relay) else "stuck" if is_stuck else "ok"
        health = GaugeMetricFamily(
            "ringlog_outbox_health", "1 for the current state.", labels=["state"]
        )
        for name in ("ok", "waiting", "stuck"):
            health.add_metric([name], name == state)
        yield health


@contextmanager
def serving_metrics(relay: Relay, listen: str) -> Iterator[None]:
    """Serve `/metrics`, `/healthz` and `/readyz`. Only a hung relay is worth a restart."""
    try:
        endpoint = parse_endpoint(listen, listener=True)
    except ValueError as error:
        cause = str(error).partition(";")[0]  # the rest is advice for a broker
        hint = "for example 127.0.0.1:9100"
        raise InvalidArgument(f"--metrics-listen {cause}", hint=hint) from error
    listener = MetricsListener(
        endpoint, lambda call: call(), lambda: "stuck" if _is_hung(relay) else "serving"
    )
    listener.obstacle = lambda: _outage(relay)
    with closing(listener):
        listener.export(RelayCollector(relay))
        log.info("serving metrics on http://%s/metrics", listener.endpoint)
        yield
