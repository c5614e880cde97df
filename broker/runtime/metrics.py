"""The counters and histograms that the broker updates as it works.

`broker.metrics` exports them. Each has only one writing thread, so an update takes no lock.
Histograms exist only while the metrics listener is enabled.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable

import msgspec

from ringlog.client.errors import ErrorCode, ErrorInfo
from ringlog.client.protocol.messages import (
    ApiKey,
    FetchResponse,
    ListOffsetsResponse,
    Message,
    ProduceResponse,
)

BUCKETS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0)
"""The inclusive upper bounds of the histogram buckets. A last bucket holds longer durations."""

_API_NAMES = {key.value: key.name.lower() for key in ApiKey}
_ERROR_NAMES = {code.value: code.name.lower() for code in ErrorCode}
_PROBE_ANSWERS = frozenset({ErrorCode.UNKNOWN_PARTITION, ErrorCode.UNKNOWN_TOPIC})
"""Clients notice new partitions by asking for the offset of one that should not exist, every few
seconds (see `routing.partition_watch`). These answers to ListOffsets are not errors."""


class Durations:
    """A histogram of durations, with one count for each bucket."""

    __slots__ = ("clock_s", "counts", "total_s")

    def __init__(self, clock_s: Callable[[], float]) -> None:
        self.clock_s = clock_s
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self.total_s = 0.0

    def add_since(self, began_s: float) -> None:
        """Record the time since `began_s`, an earlier reading of `clock_s`."""
        seconds = self.clock_s() - began_s
        self.counts[bisect_left(BUCKETS_S, seconds)] += 1
        self.total_s += seconds


class RequestMetrics:
    """The outcomes and durations of requests. The keys never depend on text from a client."""

    def __init__(self, clock_s: Callable[[], float]) -> None:
        self.clock_s = clock_s
        self.outcomes: Counter[tuple[str, str]] = Counter()
        """The number of responses, by API and error name."""
        self.durations: defaultdict[str, Durations] = defaultdict(lambda: Durations(clock_s))

    def add(
        self, api_key: int, error: ErrorInfo | None, body: Message | None, began_s: float
    ) -> None:
        """Record a response. One with errors for single partitions counts under the first."""
        if isinstance(body, (ProduceResponse, FetchResponse)):
            for result in body.results:
                error = error or result.error
        elif isinstance(body, ListOffsetsResponse):
            for offset in body.results:
                if offset.error is not None and offset.error.code not in _PROBE_ANSWERS:
                    error = error or offset.error
        api = _API_NAMES.get(api_key, "unknown")
        self.outcomes[api, _ERROR_NAMES.get(error.code, "unknown") if error else "none"] += 1
        self.durations[api].add_since(began_s)


class CoreMetrics(msgspec.Struct):
    """Metrics since startup. Fields that end in `_now` are gauges, and the others are counters."""

    requests: RequestMetrics | None = None
    """Shared by the dispatcher and the Kafka listener."""
    commit_durations: Durations | None = None
    """The time from the append of a batch with `acks=all` to its commit."""
    elections_won: int = 0
    duplicate_batches: int = 0
    refused_batches: int = 0
    """Batches that were rejected without being appended."""
    produce_timeouts: int = 0
    cold_reads: int = 0
    """Fetches that had to read from disk because the data was not in the page cache."""
    interim_responses: int = 0
    """Responses that carried new records to a fetch without ending it."""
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
