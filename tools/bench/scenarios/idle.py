"""`ringlog bench idle`: measure the CPU and memory use of three idle brokers.

The benchmark creates a topic with many partitions, waits for their leaders, and pauses until the
remaining start-up work is done. It then measures each broker's CPU time over an interval, and its
resident memory at the end. There is no baseline program.
"""

import logging
import time
from pathlib import Path

import msgspec

from ringlog.tools.bench.cluster_processes import create_topic_with_leaders, running_cluster
from ringlog.tools.bench.process_usage import Usage, usage_of
from ringlog.tools.bench.scenarios.produce import TOPIC
from ringlog.tools.bench.workdir import working_directory

_log = logging.getLogger(__name__)

SETTLE_S = 15.0


class BrokerIdle(msgspec.Struct):
    """One broker's resource use during the measured interval."""

    broker_id: int
    core_percent: float
    """CPU use, where 100 is one full core."""
    rss_bytes: int


class IdleFigures(msgspec.Struct):
    """The results of the idle benchmark."""

    partitions: int
    replication_factor: int
    seconds: float
    """Actual length of the measured interval."""
    made_s: float
    """Seconds from the create-topic request until every partition had a leader."""
    brokers: list[BrokerIdle]


def measure(
    folder: Path | None, *, partitions: int, replication_factor: int, seconds: int
) -> IdleFigures:
    """Start a cluster, let it become idle, and measure its resource use for `seconds`."""
    with (
        working_directory(folder) as workdir,
        running_cluster(workdir) as cluster,
    ):
        _log.info("creating %s partitions", f"{partitions:,}")
        made_s = create_topic_with_leaders(
            cluster, TOPIC, partitions=partitions, replication_factor=replication_factor
        )
        _log.info("leaving the brokers idle for %d s", SETTLE_S + seconds)
        time.sleep(SETTLE_S)
        pids = [broker.pid for broker in cluster.brokers]
        began_s = time.monotonic()
        before = [usage_of(pid) for pid in pids]
        time.sleep(seconds)
        after = [usage_of(pid) for pid in pids]
        window_s = time.monotonic() - began_s
        return IdleFigures(
            partitions=partitions,
            replication_factor=replication_factor,
            seconds=window_s,
            made_s=made_s,
            brokers=[
                broker_idle(broker.place.broker_id, first, second, window_s)
                for broker, first, second in zip(cluster.brokers, before, after, strict=True)
            ],
        )


def broker_idle(broker_id: int, before: Usage, after: Usage, window_s: float) -> BrokerIdle:
    """Compute one broker's resource use from two samples taken `window_s` seconds apart."""
    used_s = after.cpu_s - before.cpu_s
    return BrokerIdle(broker_id, 100 * used_s / window_s, after.rss_bytes)
