"""Counters and gauges of the broker core."""

import msgspec


class CoreMetrics(msgspec.Struct):
    """Metrics since startup. Fields that end in `_now` are gauges, and the others are counters."""

    produce_requests: int = 0
    produced_batches: int = 0
    produced_bytes: int = 0
    duplicate_batches: int = 0
    refused_batches: int = 0
    """Batches that were rejected without being appended."""
    produce_timeouts: int = 0
    fetch_requests: int = 0
    fetched_bytes: int = 0
    cold_reads: int = 0
    """Fetches that had to read from disk because the data was not in the page cache."""
    fetch_waits_now: int = 0
    unstored_bytes_now: int = 0
    """Bytes of batches that are appended in memory but not yet stored."""
    damaged_partitions: int = 0
    mended_segments: int = 0
    """Damaged closed segments that were repaired from other replicas."""
    renewed_replicas: int = 0
    """Replicas that were discarded because of damage, to be re-replicated from the leader."""
    disk_full_refusals: int = 0
    disk_full_retries: int = 0
    scrubbed_bytes: int = 0
    """Bytes of closed segments that the scrubber has verified."""
    scrub_rounds: int = 0
    scrub_damage: int = 0
    """Segments in which the scrubber found damage."""
