"""`ringlog bench idle`: what three brokers use while nobody asks anything of them.

Owns the method: a topic of many partitions, each with its leader; a pause until what creating it
left behind is done; then processor time of each broker's process over a window, and its memory at
the end of that. There is no raw side: the yardstick is a core.
"""

import logging
import time
from pathlib import Path

import msgspec

from ringlog.tools.bench.cluster_processes import make_led_topic, running_cluster
from ringlog.tools.bench.process_usage import Usage, usage_of
from ringlog.tools.bench.produce import TOPIC
from ringlog.tools.bench.workdir import folder_with_room

_log = logging.getLogger(__name__)

SETTLE_S = 15.0


class BrokerIdle(msgspec.Struct):
    """One broker over the window."""

    broker_id: int
    core_percent: float
    """Processor time in percent of the window: 100 is one core."""
    rss_bytes: int


class IdleFigures(msgspec.Struct):
    """All brokers."""

    partitions: int
    replication_factor: int
    seconds: float
    """Length of the window, as it was."""
    made_s: float
    """From the request to create the topic until each partition had a leader."""
    brokers: list[BrokerIdle]


def measure(
    folder: Path | None, *, partitions: int, replication_factor: int, seconds: int
) -> IdleFigures:
    """Start, let it come to rest, and look twice, `seconds` apart."""
    with (
        folder_with_room(folder) as place,
        running_cluster(place) as cluster,
    ):
        _log.info("creating %s partitions", f"{partitions:,}")
        made_s = make_led_topic(
            cluster, TOPIC, partitions=partitions, replication_factor=replication_factor
        )
        _log.info("leaving them alone for %d s", SETTLE_S + seconds)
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
    """What one broker used between two looks that lie `window_s` apart."""
    used_s = after.cpu_s - before.cpu_s
    return BrokerIdle(broker_id, 100 * used_s / window_s, after.rss_bytes)
