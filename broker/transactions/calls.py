"""What the coroutines of this package await: other brokers, the logs and time."""

import logging
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from ringlog.broker.cluster.context import Context
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.runtime.coroutines import Pending, Task
from ringlog.broker.runtime.error_codes import broker_error, is_known
from ringlog.client.errors import BrokerError, BrokerStopping, Busy, own_copy
from ringlog.client.network.requests import AtLeader, Response
from ringlog.client.protocol.groups import GROUP_PARTITIONS, GROUPS_TOPIC, coordinator_partition
from ringlog.client.protocol.struct import Message
from ringlog.client.protocol.transactions import (
    CheckTransactionRequest,
    JoinTransactionRequest,
    TransactionStatus,
    WriteMarkerRequest,
)

REQUEST_TIMEOUT_MS = 4_500

Serve = Callable[[Any, str], Coroutine[Any, None, Message]]
"""Takes a request and its user, and returns the response."""

OnDone = Callable[[BrokerError | None], None]

_log = logging.getLogger(__name__)


def spawn[T](coroutine: Coroutine[Any, None, T]) -> Pending[T]:
    """Start a coroutine. Awaiting the result returns its value or raises a BrokerError."""
    pending: Pending[T] = Pending()

    async def run() -> None:
        try:
            value = await coroutine
        except Exception as error:  # noqa: BLE001 no request may stop the broker
            if not is_known(error):
                _log.exception(
                    "a transaction failed; this is a bug of the broker, please report it"
                )
            pending.complete(None, own_copy(broker_error(error)))
        else:
            pending.complete(value)

    Task(run()).resume()
    return pending


class Calls:
    """Creates the results to await. After `stop`, they all raise BrokerStopping."""

    def __init__(self, context: Context, partitions: PartitionManager, serve: Serve) -> None:
        """`serve` handles the requests for which this broker is the leader."""
        self._context = context
        self._partitions = partitions
        self._serve = serve
        self._pending: dict[Pending[Any], None] = {}
        self._is_stopped = False

    def stop(self) -> None:
        """Fail everything that is awaited, now and later."""
        self._is_stopped = True
        for pending in list(self._pending):
            self._finish(pending, None, _stopping())

    def sleep(self, wait_ms: int) -> Pending[None]:
        """Complete after this time."""
        runtime = self._context.runtime
        return self.until(
            lambda done: runtime.call_at(runtime.monotonic_ms() + wait_ms, partial(done, None))
        )

    def until(self, start: Callable[[OnDone], object]) -> Pending[None]:
        """Call `start` with a callback, and complete when that is first called."""
        pending: Pending[None] = self._begin()
        try:
            start(partial(self._finish, pending, None))
        except BrokerError as error:
            self._finish(pending, None, error)
        return pending

    def to_coordinator(
        self, request: JoinTransactionRequest | CheckTransactionRequest
    ) -> Pending[TransactionStatus]:
        """Send a request to the coordinator of its producer."""
        return self._send(AtLeader(GROUPS_TOPIC, request.producer_id % GROUP_PARTITIONS), request)

    def to_participant(self, request: WriteMarkerRequest) -> Pending[Message]:
        """Send a marker to a partition's leader or a group's coordinator."""
        to = request.participant
        if to.partition < 0:
            return self._send(AtLeader(GROUPS_TOPIC, coordinator_partition(to.name)), request)
        return self._send(AtLeader(to.name, to.partition), request)

    def _send(self, route: AtLeader, request: Message) -> Pending[Any]:
        pending: Pending[Any] = self._begin()

        def answered(answer: Response) -> None:
            error = answer.error
            if error is not None and (error.retriable or not isinstance(error, BrokerError)):
                cause = f"the leader of {route.topic}-{route.partition} is not ready: {error.cause}"
                error = Busy(cause, hint="try again in a moment")
            self._finish(pending, answer.body, error)

        try:
            self._partitions.find(route.topic, b"", route.partition)
        except BrokerError:
            client = self._context.internal_client
            client.request(route, request, timeout_ms=REQUEST_TIMEOUT_MS, on_done=answered)
            return pending

        async def serve_here() -> None:
            try:
                answer = Response(await spawn(self._serve(request, "")))
            except BrokerError as error:
                answer = Response(error=error)
            answered(answer)

        spawn(serve_here())
        return pending

    def _begin(self) -> Pending[Any]:
        if self._is_stopped:
            raise _stopping()
        pending: Pending[Any] = Pending()
        self._pending[pending] = None
        return pending

    def _finish(self, pending: Pending[Any], value: object, error: Exception | None) -> None:
        self._pending.pop(pending, None)
        pending.complete(value, error and own_copy(broker_error(error)))


def _stopping() -> BrokerStopping:
    return BrokerStopping("the broker is shutting down", hint="try again in a moment")
