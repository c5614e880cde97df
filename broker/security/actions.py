"""Write administrative requests and their outcomes to the audit log."""

from collections.abc import Callable, Sequence

import msgspec

from ringlog.broker.runtime.audit import AuditLog
from ringlog.broker.runtime.interface import Reply
from ringlog.broker.runtime.observed_reply import ObservedReply
from ringlog.client.errors import BrokerError, NotController, NotLeader, QuotaExceeded, RinglogError
from ringlog.client.network.requests import API_OF
from ringlog.client.protocol.access import AlterUserRequest
from ringlog.client.protocol.backup import BackupRequest
from ringlog.client.protocol.groups import SettleRequest
from ringlog.client.protocol.messages import Message
from ringlog.storage.types import Buffer

Record = Callable[[RinglogError | None], None]
"""Records a request's outcome, which is None for success."""


def recorder(audit: AuditLog, user: str, request: Message) -> Record:
    """Return the function that writes the audit entry for a request."""
    details = {
        name: value
        for name, value in msgspec.structs.asdict(request).items()
        if name != "timeout_ms" and value is not None and not isinstance(value, bytes)
    }
    if isinstance(request, AlterUserRequest) and request.scram is not None:
        details["scram"] = [verifier.mechanism for verifier in request.scram]
    if isinstance(request, AlterUserRequest) and request.quota is not None:
        details["quota"] = request.quota._asdict()
    action = API_OF[type(request)].name.lower()
    if isinstance(request, SettleRequest):
        action = "finish_dead_letters"
        offsets = {row.partition: row.acked for row in request.partitions}
        details = {"group_id": request.group_id, "purpose": request.purpose, "offsets": offsets}

    def record(error: RinglogError | None) -> None:
        # The client repeats such a request, and the broker that executes it records it.
        if not isinstance(error, NotController | NotLeader | QuotaExceeded):
            outcome = None if error is None else f"{error.code}: {error.cause}"
            is_polled = isinstance(request, BackupRequest) and error is None
            if not (is_polled and audit.is_repeat(user, repr(request))):
                audit.action(user, action, details, outcome)

    return record


class AuditedReply(ObservedReply):
    """Records the outcome just before the client learns it."""

    def __init__(self, reply: Reply, record: Record) -> None:
        super().__init__(reply)
        self._record = record

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        """Record a success and send the response."""
        self._record(None)
        super().send(body, frames)

    def fail(self, error: BrokerError) -> None:
        """Record a failure and send it."""
        self._record(error)
        super().fail(error)
