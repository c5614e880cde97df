"""Enables a running broker's histograms, and collects all of its metrics for prometheus-client."""

import time
from collections.abc import Callable, Iterator
from itertools import chain

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from ringlog.broker.cluster.context import Context
from ringlog.broker.core import BrokerCore
from ringlog.broker.metrics.backup import backup_samples
from ringlog.broker.metrics.balance import balance_samples
from ringlog.broker.metrics.catalogue import Sample, families
from ringlog.broker.metrics.groups import GroupSampler
from ringlog.broker.metrics.mirror import mirror_samples
from ringlog.broker.metrics.partitions import partition_samples
from ringlog.broker.metrics.problems import problem_samples
from ringlog.broker.metrics.reactor_calls import ReactorCalls
from ringlog.broker.metrics.scheduled import scheduled_samples
from ringlog.broker.metrics.transactions import transaction_samples
from ringlog.broker.network.dispatch import Dispatcher
from ringlog.broker.runtime.flusher import Flusher
from ringlog.broker.runtime.metrics import Durations, RequestMetrics


class BrokerCollector(Collector):
    """The metrics of one broker. One thread may collect at a time, but never the reactor."""

    def __init__(
        self,
        context: Context,
        core: BrokerCore,
        dispatcher: Dispatcher,
        flusher: Flusher,
        post: Callable[[Callable[[], None]], None],
    ) -> None:
        self._context = context
        self._core = core
        self._reactor = ReactorCalls(post)
        self._groups = GroupSampler(context, core.group_contexts, self._reactor)
        self._requests = RequestMetrics(time.perf_counter)
        dispatcher.metrics = core.metrics.requests = self._requests
        self._flushes = flusher.durations = Durations(time.perf_counter)
        core.partitions.journal.durations = self._flushes
        self._commits = core.metrics.commit_durations = Durations(time.perf_counter)

    def collect(self) -> Iterator[Metric]:
        """Return the current metrics. Raises TimeoutError if the reactor does not respond."""
        # Each scan waits for an iteration of the reactor, which is slow under load.
        others = chain(
            problem_samples(self._core),
            mirror_samples(self._context, self._core),
            balance_samples(self._context, self._core),
            backup_samples(self._context),
            scheduled_samples(self._core),
            transaction_samples(self._core),
            self._request_samples(),
            self._user_samples(),
        )
        return families(
            [
                *partition_samples(self._context, self._core, self._reactor),
                *self._groups.samples(),
                *self._reactor.scan(others),
            ]
        )

    def _request_samples(self) -> Iterator[Sample]:
        for labels, count in list(self._requests.outcomes.items()):
            yield Sample("requests_total", count, labels)
        for api, durations in list(self._requests.durations.items()):
            yield Sample("request_duration_seconds", durations, (api,))
        yield Sample("flush_duration_seconds", self._flushes)
        yield Sample("journal_writes_total", self._core.partitions.journal.frames)
        yield Sample("commit_duration_seconds", self._commits)

    def _user_samples(self) -> Iterator[Sample]:
        audit, quotas = self._context.audit, self._context.quotas
        for listener in ("client", "peer", "kafka"):
            yield Sample("failed_logins_total", audit.failed_logins[listener], (listener,))
        yield Sample("denied_requests_total", audit.denied_requests)
        for setting, expires_ms in list(self._context.certificate_expiry.items()):
            yield Sample("certificate_expiry_timestamp_seconds", expires_ms / 1000, (setting,))
        for user, count in list(quotas.connections.items()):
            yield Sample("user_connections", count, (user,))
            refused = quotas.refused_connections[user]
            yield Sample("quota_refused_connections_total", refused, (user,))
        for labels, throttle in list(quotas.throttles.items()):
            yield Sample("quota_throttled_seconds_total", throttle.throttled_ms / 1000, labels)
