"""The name, type, labels and description of every exported metric.

Names follow Prometheus's conventions, and a test checks that docs/reference/metrics.md lists
all of them. No label holds a partition, a client or a member, so the number of series depends only
on the numbers of topics, groups and users.
"""

from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import NamedTuple

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from ringlog.broker.runtime.metrics import BUCKETS_S, Durations

PREFIX = "ringlog_"

_BOUNDS = (*map(str, BUCKETS_S), "+Inf")


class Sample(NamedTuple):
    """The value of one series. `name` is a key of `METRICS`."""

    name: str
    value: float | Durations
    labels: tuple[str, ...] = ()


class Definition(NamedTuple):
    """A metric's description and label names. It is a counter if its name ends in `_total`."""

    text: str
    labels: tuple[str, ...] = ()
    is_histogram: bool = False


_TOPIC = ("topic",)
_GROUP_TOPIC = ("group", "topic")

METRICS = {
    "broker_info": Definition("Always 1.", ("broker_id", "cluster_id", "version")),
    # Requests
    "requests_total": Definition("Responses sent to clients.", ("api", "error")),
    "request_duration_seconds": Definition(
        "Time from reading a request to its response, including long polls.",
        ("api",),
        is_histogram=True,
    ),
    "flush_duration_seconds": Definition("Time of one group commit to disk.", is_histogram=True),
    "journal_writes_total": Definition("Group commits that went to the shared journal."),
    "commit_duration_seconds": Definition(
        "Time from appending a batch with acks=all to its commit.", is_histogram=True
    ),
    "duplicate_batches_total": Definition("Retried batches that were already stored."),
    "rejected_batches_total": Definition("Batches that were rejected without being appended."),
    "produce_timeouts_total": Definition("Produce requests that timed out before their commit."),
    "cold_reads_total": Definition("Fetches that had to read from disk."),
    "interim_responses_total": Definition("Responses that sent records without ending the fetch."),
    "waiting_fetches": Definition("Fetches that are waiting for records."),
    "overloaded": Definition("1 while this broker is overloaded."),
    "event_loop_behind_seconds_total": Definition(
        "Time during which work waited for the event loop for 100 ms or more."
    ),
    # Users
    "failed_logins_total": Definition("Logins that were refused.", ("listener",)),
    "denied_requests_total": Definition("Operations that the ACLs refused."),
    "certificate_expiry_timestamp_seconds": Definition(
        "Unix time at which a TLS certificate of this broker expires.", ("setting",)
    ),
    "user_connections": Definition("Open connections of the user.", ("user",)),
    "quota_refused_connections_total": Definition(
        "Connections that were refused because of the user's quota.", ("user",)
    ),
    "quota_throttled_seconds_total": Definition(
        "Time during which requests of the user waited for its quota.", ("user", "direction")
    ),
    # Topics
    "records_in_total": Definition("Records appended by this broker as leader.", _TOPIC),
    "bytes_in_total": Definition("Bytes appended by this broker as leader.", _TOPIC),
    "bytes_out_total": Definition("Bytes fetched by clients.", _TOPIC),
    "retained_records": Definition("Records in the partitions that this broker leads.", _TOPIC),
    "retained_bytes": Definition("Bytes in the partitions that this broker leads.", _TOPIC),
    "history_bytes": Definition(
        "Bytes that the led partitions of a tiered topic have in the object store.", _TOPIC
    ),
    "history_waiting_bytes": Definition(
        "Bytes of those partitions that are past their local retention, but still on disk.", _TOPIC
    ),
    "history_waiting_seconds": Definition("How long the oldest of those bytes has waited.", _TOPIC),
    # Groups
    "group_members": Definition("Members of the group.", ("group",)),
    "group_paused_members": Definition("Members whose calls all fail and wait.", ("group",)),
    "group_paused_since_seconds": Definition(
        "Unix time at which an operator paused the group.", ("group", "user", "reason")
    ),
    "group_lag_records": Definition("Records that the group has yet to finish.", _GROUP_TOPIC),
    "group_lag_seconds": Definition("Time since the oldest of them arrived.", _GROUP_TOPIC),
    "group_unacked_records": Definition("The same as `group_lag_records`.", _GROUP_TOPIC),
    "group_unknown_partitions": Definition("Partitions whose lag is unknown.", _GROUP_TOPIC),
    "group_retrying_records": Definition("Failed records that will be retried.", _GROUP_TOPIC),
    "group_waiting_records": Definition("Those that wait, as in an outage.", _GROUP_TOPIC),
    "group_lost_records_total": Definition(
        "Records that were deleted before the group finished them.", _GROUP_TOPIC
    ),
    "dead_letters_total": Definition("Records that were dead-lettered.", _GROUP_TOPIC),
    "dead_letters_pending": Definition(
        "Dead letters that are not redriven, discarded or purged.", _GROUP_TOPIC
    ),
    "group_series_omitted": Definition("Group series that were left out to limit the response."),
    # Cluster
    "problems": Definition("Problems of the whole cluster.", ("kind", "severity")),
    "partitions_hosted": Definition("Replicas on this broker."),
    "partitions_led": Definition("Partitions that this broker leads."),
    "partitions_leaderless": Definition(
        "Partitions of the whole cluster for which this broker knows no leader."
    ),
    "partitions_under_replicated": Definition(
        "Partitions led by this broker that have a replica that is down or behind."
    ),
    "partitions_damaged": Definition("Replicas on this broker that are damaged."),
    "elections_won_total": Definition("Times that this broker became a partition's leader."),
    "replication_in_flight_bytes": Definition("Bytes that count against the budgets of peers."),
    "peers_unreachable": Definition("Known brokers to which this broker has no connection."),
    "controller": Definition("1 if this broker is the controller."),
    "zookeeper_connected": Definition(
        "1 while the ZooKeeper session is usable. Absent on a standalone broker."
    ),
    # Scheduled delivery.
    "scheduled_pending": Definition("Scheduled records that wait for delivery.", _TOPIC),
    "scheduled_late_seconds": Definition("How long the oldest of them has been due.", _TOPIC),
    # Transactions.
    "transactions_unfinished": Definition("Unfinished transactions that this broker coordinates."),
    "transaction_age_seconds": Definition("The age of the oldest of them, or 0."),
    # Moving replicas.
    "healing_stuck": Definition(
        "1 on the controller if it cannot rebuild a lost broker's replicas."
    ),
    "stuck_moves": Definition("Replica moves that make no progress. Only the controller has it."),
    # Backup. These are absent without the setting `object_store`.
    "backup_interval_seconds": Definition("The setting backup_interval_ms."),
    "backup_age_seconds": Definition("On the controller, the age of the last complete checkpoint."),
    "backup_expiry_suspended": Definition(
        "1 on the controller while the backup does not delete expired objects."
    ),
    # Mirror. These are absent unless the cluster is part of a pair.
    "mirror_writable": Definition("1 if this broker accepts writes to mirrored topics."),
    "mirror_failover_ready": Definition("1 if the standby may take over automatically."),
    "mirror_differences": Definition("Differences from the primary that copying does not remove."),
    "mirror_lag_records": Definition("Source records that this broker has yet to get.", _TOPIC),
    "mirror_lag_seconds": Definition("Time since the copy was last complete.", _TOPIC),
    # Disk
    "disk_free_bytes": Definition("Free space on the data directory's file system."),
    "disk_reserve_bytes": Definition("Free space below which records are rejected."),
    "disk_full": Definition("1 while the disk counts as full."),
    "disk_wait_seconds": Definition("How long the disk currently takes to answer a write."),
    "disk_stalled": Definition("1 from a stall of the disk until the broker is in service again."),
    "disk_full_rejections_total": Definition("Batches that were rejected for lack of space."),
    "disk_full_retries_total": Definition("Writes that failed on a full disk and were retried."),
    "unflushed_bytes": Definition("Bytes that are appended in memory but not yet stored."),
    "damage_found_total": Definition("Times that a replica was closed because of damage."),
    "segments_repaired_total": Definition("Damaged segments repaired from other replicas."),
    "replicas_discarded_total": Definition("Damaged replicas discarded to be re-replicated."),
    "scrubbed_bytes_total": Definition("Bytes that the scrubber has verified."),
    "scrub_passes_total": Definition("Completed passes of the scrubber."),
    "scrub_damaged_segments_total": Definition("Segments in which the scrubber found damage."),
}


def families(samples: Iterable[Sample]) -> Iterator[Metric]:
    """Group samples into prometheus-client's metric families, in the order of `METRICS`."""
    by_name: dict[str, list[Sample]] = {name: [] for name in METRICS}
    for sample in samples:
        by_name[sample.name].append(sample)
    for name, found in by_name.items():
        yield _family(name, found)


def _family(name: str, samples: list[Sample]) -> Metric:
    text, label_names, is_histogram = METRICS[name]
    if is_histogram:
        histogram = HistogramMetricFamily(PREFIX + name, text, labels=label_names)
        for _, value, labels in samples:
            assert isinstance(value, Durations)
            # Copy first, because another thread keeps counting.
            buckets = list(zip(_BOUNDS, accumulate(value.counts.copy()), strict=True))
            histogram.add_metric(labels, buckets, value.total_s)
        return histogram
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = kind(PREFIX + name, text, labels=label_names)
    for _, value, labels in samples:
        assert not isinstance(value, Durations)
        family.add_metric(labels, float(value))
    return family
