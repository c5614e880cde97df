"""Serve a worker's consumer metrics to Prometheus."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

from prometheus_client import REGISTRY, Histogram, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from ringlog.broker.config.endpoint import Endpoint
from ringlog.broker.metrics.listener import MetricsListener
from ringlog.client.group.failures.failed_call import ERROR_KINDS
from ringlog.client.runtime import skip_counts
from ringlog.tools.cli.worker.running import Worker, log

_PREFIX = "ringlog_worker_"
_COUNTERS = {
    "records_acked": "Records that the function has handled.",
    "records_nacked": "Failed deliveries, including timeouts and waits in an outage.",
    "records_rejected": "Records that were dead-lettered as invalid or rejected.",
    "fetch_errors": "Failed requests to a partition's leader.",
}
_CALL_BUCKETS_S = (0.001, 0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800)


class _WorkerCollector(Collector):
    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._calls = Histogram(
            f"{_PREFIX}call_seconds",
            "Durations of the function's calls, including those that failed.",
            buckets=_CALL_BUCKETS_S,
            registry=None,
        )
        self._queue = Histogram(
            f"{_PREFIX}queue_seconds",
            "Times from a record's timestamp to the start of its call. A batch counts its first.",
            buckets=(*_CALL_BUCKETS_S, 3 * 3600, 24 * 3600),
            registry=None,
        )
        worker.time_calls(self._calls.observe, self._queue.observe)

    def collect(self) -> Iterator[Metric]:
        yield from self._calls.collect()
        yield from self._queue.collect()
        consumer = self._worker.consumer
        if consumer is None:
            return
        totals, state = consumer.metrics(), consumer.health().state
        for name, meaning in _COUNTERS.items():
            yield CounterMetricFamily(_PREFIX + name, meaning, getattr(totals, name))
        yield CounterMetricFamily(
            f"{_PREFIX}records_skipped",
            "Records that an idempotent function had already processed.",
            skip_counts.totals.skipped,
        )
        failed = CounterMetricFamily(
            f"{_PREFIX}failed_calls", "Failed calls, by the kind of error.", labels=["kind"]
        )
        for kind in ERROR_KINDS:  # `rate` misses the first failures of a series that is new
            failed.add_metric([kind], totals.failed_calls.get(kind, 0))
        yield failed
        yield GaugeMetricFamily(f"{_PREFIX}running_calls", "Running calls.", totals.running_calls)
        lag = GaugeMetricFamily(
            f"{_PREFIX}lag",
            "Records after this process's position, even if finished. Not the group's lag.",
            labels=["topic", "partition"],
        )
        for (topic, partition), records in totals.lag.items():
            lag.add_metric([topic, str(partition)], records)
        yield lag
        health = GaugeMetricFamily(f"{_PREFIX}health", "1 for the current state.", labels=["state"])
        for name in ("ok", "waiting", "stuck"):
            health.add_metric([name], name == state)
        yield health


class _ApplicationCollector(Collector):
    """The function's metrics, from the default registry of `prometheus_client`."""

    def collect(self) -> Iterator[Metric]:
        # That registry has the process's metrics too, and Prometheus refuses a repeated name.
        own = {one.name for one in ProcessCollector(registry=None).collect()}
        try:
            yield from (one for one in REGISTRY.collect() if one.name not in own)
        except Exception:  # noqa: BLE001 an outage can fail a gauge, and must not hide the health
            log.exception("cannot collect the function's metrics")


class _WorkerListener(MetricsListener):
    def __init__(self, worker: Worker, endpoint: Endpoint) -> None:
        self._worker = worker  # first, because the base class starts to serve
        super().__init__(endpoint, lambda call: call(), self._worker_state)
        self.obstacle = self._failing

    def _failing(self) -> str:
        """Stop the rollout of a bad release. Anyone can read this, so it omits the error."""
        consumer = self._worker.consumer
        if consumer and consumer._has_only_failed:  # noqa: SLF001 not for applications
            return "failing: records become dead letters, and no call has succeeded"
        return ""

    def _worker_state(self) -> str:
        if self._worker.watchdog.problem:
            return "stuck"
        return "serving" if self._worker.consumer else "starting"


@contextmanager
def serving_metrics(worker: Worker, endpoint: Endpoint) -> Iterator[None]:
    """Serve `/metrics`, `/healthz` and `/readyz`. A worker becomes ready when it has joined."""
    listener = _WorkerListener(worker, endpoint)
    with closing(listener):
        listener.export(_WorkerCollector(worker))
        listener.export(_ApplicationCollector())
        log.info("serving metrics on http://%s/metrics", listener.endpoint)
        yield
