"""A Produce request on its way through the broker, whichever listener it arrived on."""

from typing import ClassVar

import msgspec

from ringlog.broker.runtime.interface import Reply
from ringlog.broker.runtime.quotas import Throttle
from ringlog.client.errors import BrokerError
from ringlog.client.protocol.messages import ProduceResponse, ProduceResult
from ringlog.storage.records.batch import BatchHeader
from ringlog.storage.records.validation import CheckResult

MAX_TIMEOUT_MS = 600_000

NO_RESULT = ProduceResult(-1, -1)
"""Stands for a result that is not known yet. Compare with `is`."""

NO_DATA = memoryview(b"")


class Batch(msgspec.Struct, eq=False):
    """One partition's part of a request."""

    topic: str
    topic_uuid: bytes
    partition: int
    data: memoryview
    """Dropped at the append, so that a wait for the commit keeps no records in memory."""
    result: ProduceResult
    refusal: BrokerError | None = None
    """Why the batch may not join its transaction."""
    first_header: BatchHeader | None = None
    """The header, if the batch was appended as the first of its idempotent producer."""


class ProduceCall(msgspec.Struct, eq=False, kw_only=True):
    """The state of one request. Each listener has a subclass, which sends the response."""

    holds_connection: ClassVar[bool] = False
    """Whether the connection begins no other request until this one is appended.

    That slows the client down, so the request can wait for a quota or a slow disk where another
    would be refused.
    """

    sender: bytes
    user: str
    acks: int
    timeout_ms: int
    batches: list[Batch]
    """The batches to append. A step that refuses some replaces the list, and never changes it."""
    size_bytes: int = 0
    checked: list[CheckResult] = []
    """The results of checking the records of the first `batches`."""
    throttle: Throttle | None = None
    throttled_ms: int = 0
    has_waited_for_room: bool = False
    confirmations: int = 0
    """How often the transaction coordinators were asked."""
    refused_producers: dict[tuple[int, int], BrokerError] = {}
    """The producers that could not join their transactions, by id and epoch."""
    is_site_paired: bool = False
    pending: int = 0
    """The number of events that the response still waits for."""

    @property
    def is_connected(self) -> bool:
        """False once the connection is known to be closed."""
        raise NotImplementedError

    def on_appended(self) -> None:
        """Note that every batch is in its log, and that none was its producer's first."""

    def respond(self) -> None:
        """Send the batches' results. This runs inside a commit, and must not raise."""
        raise NotImplementedError

    def fail(self, error: BrokerError) -> None:
        """Fail the whole request."""
        raise NotImplementedError


class NativeProduce(ProduceCall, kw_only=True):
    """A request of the native protocol."""

    reply: Reply
    requested: list[Batch]
    is_overloaded: bool = False

    @property
    def is_connected(self) -> bool:
        """False once the connection is known to be closed."""
        return self.reply.is_connected

    def respond(self) -> None:
        """Send one result for each requested batch."""
        results = [batch.result for batch in self.requested]
        self.reply.send(ProduceResponse(results, self.throttled_ms, self.is_overloaded))

    def fail(self, error: BrokerError) -> None:
        """Fail the whole request."""
        if not self.reply.done:
            self.reply.fail(error)
