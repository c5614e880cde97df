"""The result types of the clients' `metrics()` methods. Totals count from the client's creation."""

import msgspec

from ringlog.storage.types import TopicPartition


class ProducerMetrics(msgspec.Struct, frozen=True):
    """A producer's totals and its buffer. `msgspec.structs.asdict` converts it to a dict."""

    records_sent: int = 0
    """The total number of records whose delivery succeeded."""
    batches_sent: int = 0
    """The total number of batches whose delivery succeeded."""
    bytes_sent: int = 0
    """The total size of those batches, after compression."""
    records_failed: int = 0
    """The total number of records whose delivery failed, even if they may be stored."""
    requests: int = 0
    """The total number of produce requests that have ended."""
    request_errors: int = 0
    """Of those, the number that failed for at least one batch, which may have been retried."""
    request_time_ms: int = 0
    """The total duration of those requests."""
    records_pending: int = 0
    """The number of records whose delivery has not completed yet."""
    buffer_used_bytes: int = 0
    """The part of `buffer_memory` that is in use."""


class ConsumerMetrics(msgspec.Struct, frozen=True):
    """A consumer's totals and its lag. `msgspec.structs.asdict` converts it to a dict."""

    lag: dict[TopicPartition, int]
    """The offsets between each position and the end offset of the partition's last fetch.

    That is an upper bound for the records. A partition is missing until it has been fetched. Empty
    in `shared` mode.
    """
    records_fetched: int = 0
    """The total number of records received, including prefetched ones and those fetched again."""
    bytes_fetched: int = 0
    """The total size of the batches received, before decompression."""
    fetch_errors: int = 0
    """The total number of times that a request to a partition's leader failed."""
    records_acked: int = 0
    """The total number of acks that the coordinator has stored."""
    records_nacked: int = 0
    """The total number of failed deliveries, including ack timeouts and waits in an outage."""
    records_rejected: int = 0
    """The total number of stored rejections."""
    buffer_used_bytes: int = 0
    """The size of the fetched batches that are not fully delivered yet."""
    failed_calls: dict[str, int] = {}
    """The total number of failures, by the kind of their error.

    The kinds are `outage`, `rate_limit`, `bad_data`, `invalid_request`, `retry_later`, `rejected`
    and `other`.
    """
    running_calls: int = 0
    """The number of calls that `run` or `run_batches` has running."""
