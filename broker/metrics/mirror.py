"""The metrics of a site that is part of a mirrored pair."""

from collections import Counter
from collections.abc import Iterator

from ringlog.broker.cluster.context import Context
from ringlog.broker.core import BrokerCore
from ringlog.broker.handlers.mirroring.mirror import led_partitions
from ringlog.broker.metrics.catalogue import Sample


def mirror_samples(context: Context, core: BrokerCore) -> Iterator[Sample | None]:
    """Yield this broker's role, and on a standby the lag of the partitions that it leads."""
    site = core.site.current()
    if site is None:
        return
    yield Sample("mirror_writable", core.site.is_writable)
    yield Sample("mirror_failover_ready", site.needs_lease or site.may_take_over)
    if site.role == "primary":
        return
    yield Sample("mirror_differences", core.site.differences()[0])
    records, lags_ms = Counter[str](), Counter[str]()
    for row in led_partitions(core.partitions, core.site, context.runtime.monotonic_ms()):
        lineage = core.site.lineage(row.topic)
        if lineage is not None and lineage.state == "mirrored":
            records[row.topic] += max(0, row.lag_records)
            # Without a report, count from the broker's start, so that an alert still fires.
            unreported_ms = context.runtime.now_ms() - context.started_ms
            lag_ms = row.lag_ms if row.lag_ms >= 0 else unreported_ms
            lags_ms[row.topic] = max(lags_ms[row.topic], lag_ms)
        yield None
    for topic, lag_ms in lags_ms.items():
        yield Sample("mirror_lag_records", records[topic], (topic,))
        yield Sample("mirror_lag_seconds", lag_ms / 1000, (topic,))
