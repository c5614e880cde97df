"""Serve a relay's metrics and health checks."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from ringlog._outbox.relay import Relay, log
from ringlog.broker.config.endpoint import parse_endpoint
from ringlog.broker.metrics.listener import MetricsListener
from ringlog.client.errors import InvalidArgument
from ringlog.client.network.engine import monotonic_ms, wall_ms

HUNG_MS = 180_000
"""All calls to the cluster time out sooner, so a round this long waits for a silent database."""


def _is_hung(relay: Relay) -> bool:
    return monotonic_ms() - relay.active_ms > HUNG_MS


class RelayCollector(Collector):
    """The metrics of one relay."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay

    def collect(self) -> Iterator[Metric]:
        """Return the current values."""
        relay = self._relay
        oldest_ms = relay.oldest_ms
        yield GaugeMetricFamily(
            "ringlog_outbox_oldest_row_age_seconds",
            "The age of the oldest row, or 0 if the outbox is empty.",
            0 if oldest_ms is None else max(0, wall_ms() - oldest_ms) / 1000,
        )
        yield CounterMetricFamily("ringlog_outbox_rows_sent", "Rows delivered.", relay.sent)
        yield GaugeMetricFamily(
            "ringlog_outbox_held_topics", "Topics that wait behind a refused row.", len(relay.holds)
        )
        state = "waiting" if relay.outage else "stuck" if relay.holds else "ok"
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
    listener.obstacle = lambda: relay.outage
    with closing(listener):
        listener.export(RelayCollector(relay))
        log.info("serving metrics on http://%s/metrics", listener.endpoint)
        yield
