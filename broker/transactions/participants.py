"""What partition leaders and group coordinators share: joining a transaction safely.

A participant stores something for a transaction only if the marker is certain to come afterwards.
The coordinator confirms that the transaction is open and includes the participant. If any marker of
that producer arrives before the answer is used, the answer is void.
"""

from collections.abc import Callable
from weakref import WeakValueDictionary

from ringlog.broker.transactions.calls import Calls
from ringlog.client.protocol.transactions import JoinTransactionRequest, TransactionStatus

OVERDUE_MS = 5_000
"""The interval at which a participant asks about the transactions that it still has.

So a transaction ends even if its marker, or its coordinator's state, was lost to damage.
"""


class _Token:
    """Lives as long as a request relies on an answer."""


class Joins:
    """Asks coordinators to confirm participants."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._tokens: WeakValueDictionary[int, _Token] = WeakValueDictionary()

    async def join(
        self, request: JoinTransactionRequest
    ) -> tuple[TransactionStatus, Callable[[], bool]]:
        """Return the transaction, and a test of whether the answer still holds."""
        while True:
            token = self._tokens.setdefault(request.producer_id, _Token())
            status = await self._calls.to_coordinator(request)
            if self._tokens.get(request.producer_id) is token:
                break
        return status, lambda: self._tokens.get(request.producer_id) is token

    def on_marker(self, producer_id: int) -> None:
        """Void the answers that are outstanding for a producer."""
        self._tokens.pop(producer_id, None)
