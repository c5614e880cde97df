"""What the producer core asks of whoever drives it.

Owns names only; `producer_core` says when and why.
"""

from typing import NamedTuple

from ringlog.client.errors import RinglogError
from ringlog.client.network.flow_control import Passage
from ringlog.client.network.requests import Request
from ringlog.client.producer.batch import Batch
from ringlog.client.protocol.messages import ProduceRequest


class Produce(NamedTuple):
    """Send these batches to a broker, once; none: it is a receipt."""

    broker_id: int
    body: ProduceRequest
    batches: list[Batch]
    timeout_ms: int
    passage: Passage


class Withdraw(NamedTuple):
    """Wait for the answer of a request no more: whoever it was sent to leads no longer."""

    carrier: Request


class WantProducerId(NamedTuple):
    """Ask any broker for a producer id."""


class WantMetadata(NamedTuple):
    """Ask for metadata of these topics."""

    topics: tuple[str, ...]


class Closed(NamedTuple):
    """A batch takes no more records and holds this many bytes."""

    batch: Batch
    size_bytes: int


class Ended(NamedTuple):
    """A batch has ended, well when `error` is None."""

    batch: Batch
    base_offset: int
    error: RinglogError | None


Effect = Produce | Withdraw | WantProducerId | WantMetadata | Closed | Ended
