"""Actions that the I/O-free `Sender` returns for `ProducerAgent` to perform."""

from typing import NamedTuple

from ringlog.client.errors import RinglogError
from ringlog.client.network.connections.flow_control import SentRequest
from ringlog.client.network.requests import Request
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.protocol.messages import ProduceRequest


class Produce(NamedTuple):
    """Send a produce request to a broker, without retries. A probe has no batches."""

    broker_id: int
    body: ProduceRequest
    batches: list[Batch]
    timeout_ms: int
    transfer: SentRequest


class Withdraw(NamedTuple):
    """Stop waiting for the response to a request, because its broker is no longer the leader."""

    request: Request


class WantProducerId(NamedTuple):
    """Request a producer ID from any broker."""


class WantMetadata(NamedTuple):
    """Refresh the metadata of these topics."""

    topics: tuple[str, ...]


class WantPartitions(NamedTuple):
    """Create the partitions of a topic that the client knows only from the former site."""

    topic: str


class WantCompanion(NamedTuple):
    """Create the companion `topic`, which is missing although scheduled records wait for it."""

    topic: str


class Encoded(NamedTuple):
    """Update the buffer space charged to a batch that has just been encoded."""

    batch: Batch
    size_bytes: int


class Completed(NamedTuple):
    """Complete a batch. `error` is None on success."""

    batch: Batch
    base_offset: int
    error: RinglogError | None


Effect = (
    Produce
    | Withdraw
    | WantProducerId
    | WantMetadata
    | WantPartitions
    | WantCompanion
    | Encoded
    | Completed
)
