"""Serve a worker's consumer metrics to Prometheus."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from ringlog.broker.config.endpoint import Endpoint
from ringlog.broker.metrics.listener import MetricsListener
from ringlog.tools.cli.worker.running import Worker, log

_PREFIX = "ringlog_worker_"
_COUNTERS = {
    "records_acked": "Records that the function has handled.",
    "records_nacked": "Failed attempts, including timeouts.",
    "records_rejected": "Records that were dead-lettered as invalid or rejected.",
    "fetch_errors": "Failed requests to a partition's leader.",
}


class _WorkerCollector(Collector):
    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def collect(self) -> Iterator[Metric]:
        consumer = self._worker.consumer
        if consumer is None:
            return
        totals, state = consumer.metrics(), consumer.health().state
        for name, meaning in _COUNTERS.items():
            yield CounterMetricFamily(_PREFIX + name, meaning, getattr(totals, name))
        lag = GaugeMetricFamily(
            f"{_PREFIX}lag", "Records not yet delivered.", labels=["topic", "partition"]
        )
        for (topic, partition), records in totals.lag.items():
            lag.add_metric([topic, str(partition)], records)
        yield lag
        health = GaugeMetricFamily(f"{_PREFIX}health", "1 for the current state.", labels=["state"])
        for name in ("ok", "waiting", "stuck"):
            health.add_metric([name], name == state)
        yield health


@contextmanager
def serving_metrics(worker: Worker, endpoint: Endpoint) -> Iterator[None]:
    """Serve `/metrics`, `/healthz` and `/readyz`. A worker is ready once it has joined."""

    def state() -> str:
        if worker.watchdog.problem:
            return "stuck"
        return "serving" if worker.consumer else "starting"

    listener = MetricsListener(endpoint, lambda call: call(), state)
    with closing(listener):
        listener.export(_WorkerCollector(worker))
        log.info("serving metrics on http://%s/metrics", listener.endpoint)
        yield
