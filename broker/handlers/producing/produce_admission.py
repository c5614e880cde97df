"""The first half of the Produce path of both listeners: all that comes before the append.

A request takes these steps in one call. It leaves that call only if a step has to wait.

| Step         | Waits                                                                     |
|--------------|---------------------------------------------------------------------------|
| ACLs         | never; a refused batch costs no quota, and its records are not read       |
| Quota        | while the user is over their rate                                         |
| Records      | for one of two workers, if checking them would stall the reactor          |
| Room         | at `max_unflushed_bytes`, if the request holds its connection             |
| Transactions | until each partition has joined its batch's transaction                   |

- A connection's requests are appended in the order of their arrival, even if it has been closed.
  The throttle keeps that order for the quota, and one queue for all later steps.
- Room and a transaction's confirmation can be lost during a wait, so both are checked again after
  each, and the append follows the last check at once.
- Invalid records are not refused here. The partition does that, after it has recognized duplicates.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple, cast

from ringlog.broker.cluster.context import Context
from ringlog.broker.handlers.producing.produce import ProduceHandler
from ringlog.broker.handlers.producing.produce_call import (
    MAX_TIMEOUT_MS,
    NO_RESULT,
    Batch,
    NativeProduce,
    ProduceCall,
)
from ringlog.broker.handlers.producing.transactional_batches import TransactionGate
from ringlog.broker.health.overload import OverloadRules
from ringlog.broker.runtime.coroutines import Pending, Task
from ringlog.broker.runtime.error_codes import broker_error, is_known
from ringlog.broker.runtime.fair_queue import FairQueue
from ringlog.broker.runtime.interface import Reply
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.broker.runtime.quotas import RECHECK_MS, Throttle, Turn
from ringlog.broker.runtime.workers import WorkersClosed
from ringlog.broker.security.authorizer import Authorizer
from ringlog.broker.security.permissions import TOPIC, WRITE
from ringlog.broker.security.rights import Need
from ringlog.client.errors import (
    BrokerError,
    BrokerStopping,
    InvalidRequest,
    LeaderNotAvailable,
    QuotaExceeded,
)
from ringlog.client.protocol.messages import ACKS_ALL, ProduceRequest, ProduceResult
from ringlog.registry.model import RegistryState
from ringlog.storage.records.batch import TRANSACTIONAL_FLAG
from ringlog.storage.records.validation import CheckResult, check_quickly, check_some
from ringlog.storage.shell import shell_command

VALID_ACKS = frozenset({ACKS_ALL, 0, 1})

BATCHES_PER_JOB = 256

EMPTY_PRODUCE_WAIT_MS = 5_000
"""The wait for the quota of a request that names no timeout, such as the producer's empty probe."""

USER_SHARE = 8
"""One user's throttled requests may take `max_request_bytes` divided by this number."""

FLUSH_POLL_MS = 2
"""Delay before a request that waits for room under `max_unflushed_bytes` checks again."""

_log = logging.getLogger("ringlog.broker.handlers.produce_admission")


class _JobOwner(NamedTuple):
    """What `FairQueue` reads of a reply. An acks=0 producer may leave before its job has run."""

    sender: bytes
    is_connected: bool = True


class ProduceAdmission:
    """Takes Produce requests from the listeners to `ProduceHandler`. Reactor thread only."""

    def __init__(
        self, context: Context, gate: TransactionGate, handler: ProduceHandler, load: OverloadRules
    ) -> None:
        self.is_stopping = False
        self._context = context
        self._runtime = context.runtime
        self._gate = gate
        self._load = load
        self._handler = handler
        self._workers = FairQueue(context.runtime, threads=1)
        self._queues: dict[bytes, deque[ProduceCall]] = {}
        """The requests of each connection whose first request waits."""
        self._disk_waits: dict[ProduceCall, Pending[Any]] = {}
        """The requests that wait for a worker or for room. A stalled disk holds up both."""
        self._view: RegistryState | None = None
        self._throttles: dict[str, Throttle | None] = {}
        """Each user's throttle under the quotas of `_view`."""
        self._log = LimitedLog(_log)

    def handle(
        self, request: ProduceRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Submit a native request."""
        del now_ms
        if request.acks not in VALID_ACKS:
            raise InvalidRequest(f"acks is {request.acks}", hint="use -1 (all), 1 or 0")
        if len(request.partitions) != len(frames):
            raise InvalidRequest(
                f"the request names {len(request.partitions)} partitions but has "
                f"{len(frames)} batches",
                hint="send one payload frame per partition",
            )
        if request.timeout_ms < 0:
            raise InvalidRequest(f"timeout_ms is {request.timeout_ms}", hint="use 0 or more")
        batches = [
            Batch(row.topic, row.topic_uuid, row.partition, frames[index], NO_RESULT)
            for index, row in enumerate(request.partitions)
        ]
        call = NativeProduce(
            sender=reply.sender,
            user=reply.user,
            acks=request.acks,
            timeout_ms=min(request.timeout_ms, MAX_TIMEOUT_MS),
            batches=batches,
            requested=batches,
            reply=reply,
            is_overloaded=self._load.is_overloaded,
        )
        self.submit(call)

    def submit(self, call: ProduceCall) -> None:
        """Serve a request. It ends with `call.respond` or `call.fail`, possibly at once."""
        authorizer = self._context.authorizer
        if authorizer is not None:
            if _refuse_forbidden(authorizer, call) and not call.batches:
                call.respond()
                return
            call.throttle = self._throttle_of(call.user)
        if call.throttle is None:
            self._enter(call)
        else:
            self._acquire_quota(call, call.throttle)

    def _enter(self, call: ProduceCall) -> None:
        """Append a request that is within its quota, or queue it."""
        try:
            frames = []
            for batch in call.batches:
                frames.append(batch.data)
                call.size_bytes += len(batch.data)
            call.checked = check_quickly(frames)
            if call.sender in self._queues:
                self._queues[call.sender].append(call)
            elif self._next_wait(call) is None:
                self._handler.append(call)
            else:
                self._queues[call.sender] = deque([call])
                Task(self._drain(call.sender)).resume()
        except Exception as error:  # noqa: BLE001 no request may stop the broker
            self._fail(call, error)

    def _next_wait(self, call: ProduceCall) -> Callable[[ProduceCall], Awaitable[None]] | None:
        """Return the step that has to wait, or None if the request can be appended now."""
        if len(call.checked) < len(call.batches):
            return self._check_on_worker
        may_wait_for_room = call.holds_connection and not call.has_waited_for_room
        if may_wait_for_room and self._handler.lacks_room(call.size_bytes):
            return self._wait_for_room
        for checked in call.checked:
            if checked.header is not None and checked.header.attributes & TRANSACTIONAL_FLAG:
                return self._confirm if self._gate.unconfirmed(call) else None
        return None

    def _fail(self, call: ProduceCall, error: Exception) -> None:
        if isinstance(error, WorkersClosed):
            error = BrokerStopping(str(error), hint="try again in a moment")
        if not is_known(error):
            text = "a produce request failed; this is a bug of the broker, please report it"
            self._log.failure("handler failures", error, self._runtime.monotonic_ms(), text)
        call.fail(broker_error(error))

    # -- The quota -----------------------------------------------------------------------

    def _throttle_of(self, user: str) -> Throttle | None:
        view = self._context.registry.view()
        if view is not self._view:
            self._view = view
            self._throttles.clear()
        if user not in self._throttles:
            self._throttles[user] = self._context.quotas.throttle(user, "in")
        return self._throttles[user]

    def _acquire_quota(self, call: ProduceCall, throttle: Throttle) -> None:
        # Waiting requests count towards max_request_bytes, and must leave room for other users.
        limit_bytes = self._context.config.max_request_bytes
        if throttle.waiting_bytes >= limit_bytes // USER_SHARE or (
            throttle.delay_ms() and self._context.quotas.waiting_bytes >= limit_bytes // 2
        ):
            self._on_quota_exceeded(call, throttle)
            return

        def resume(turn: Turn) -> None:
            if turn.passed:
                call.throttled_ms = turn.waited_ms
                self._enter(call)
            else:
                self._on_quota_exceeded(call, throttle)

        # Answer well before the client gives up, or it would send the batches a second time.
        wait_ms = call.timeout_ms // 2 or EMPTY_PRODUCE_WAIT_MS
        size_bytes = sum(len(batch.data) for batch in call.batches)
        throttle.acquire(call.sender, size_bytes, resume, wait_ms)

    def _on_quota_exceeded(self, call: ProduceCall, throttle: Throttle) -> None:
        if call.holds_connection and call.is_connected:
            due_ms = self._runtime.monotonic_ms() + RECHECK_MS
            self._runtime.call_at(due_ms, partial(self.submit, call))
            return
        call.fail(
            QuotaExceeded(
                f"user {call.user} is sending faster than the quota of {throttle.rate()} bytes "
                "per second",
                hint="send less, or run: "
                + shell_command("ringlog quota set", call.user, bytes_in="RATE"),
            )
        )

    # -- The other waits -----------------------------------------------------------------

    async def _drain(self, sender: bytes) -> None:
        queue = self._queues[sender]
        while queue:
            call = queue[0]
            try:
                while (wait := self._next_wait(call)) is not None:
                    await wait(call)
                self._handler.append(call)
            except Exception as error:  # noqa: BLE001 no request may stop the broker
                self._fail(call, error)
            queue.popleft()
        del self._queues[sender]

    async def _check_on_worker(self, call: ProduceCall) -> None:
        start = len(call.checked)
        frames = [batch.data for batch in call.batches[start : start + BATCHES_PER_JOB]]
        results: Pending[list[CheckResult]] = Pending()
        owner = cast("Reply", _JobOwner(call.sender))
        self._workers.run(owner, lambda: partial(check_some, frames), results.complete)
        await self._unless_redirected(call, results)
        call.checked += results.result()

    async def _wait_for_room(self, call: ProduceCall) -> None:
        runtime = self._runtime
        end_ms = runtime.monotonic_ms() + call.timeout_ms
        while self._handler.lacks_room(call.size_bytes):
            if self.is_stopping or runtime.monotonic_ms() >= end_ms:
                call.has_waited_for_room = True  # the append refuses what does not fit
                return
            pause: Pending[None] = Pending()
            runtime.call_at(runtime.monotonic_ms() + FLUSH_POLL_MS, partial(pause.complete, None))
            await self._unless_redirected(call, pause)

    async def _unless_redirected(self, call: ProduceCall, wait: Pending[Any]) -> None:
        self._disk_waits[call] = wait
        try:
            await wait
        finally:
            del self._disk_waits[call]

    def redirect_waiting(self, find_led: Callable[[str, bytes, int], object]) -> None:
        """Fail the requests that wait for the disk although a partition has another leader now.

        `find_led` raises BrokerError for such a partition.
        """
        # Failing a request makes the next one of its connection wait.
        seen: set[ProduceCall] = set()
        while calls := [call for call in self._disk_waits if call not in seen]:
            seen.update(calls)
            for call in calls:
                try:
                    for batch in call.batches:
                        find_led(batch.topic, batch.topic_uuid, batch.partition)
                except BrokerError as error:
                    cause = f"this broker's disk is stalled, and {error.cause}"
                    moved = LeaderNotAvailable(cause, hint="refresh the topic's metadata")
                    self._disk_waits[call].complete(None, moved)

    async def _confirm(self, call: ProduceCall) -> None:
        await self._gate.confirm(call, self._queues[call.sender])


def _refuse_forbidden(authorizer: Authorizer, call: ProduceCall) -> bool:
    """Take out the batches that the user may not write, and return True if there were any."""
    refused: dict[str, ProduceResult] = {}
    for batch in call.batches:
        if batch.topic not in refused:
            if authorizer.allows(call.user, WRITE, TOPIC, batch.topic):
                continue
            error = authorizer.refusal(call.user, Need(WRITE, TOPIC, batch.topic))
            refused[batch.topic] = ProduceResult(-1, -1, error.info())
        batch.result = refused[batch.topic]
    if refused:
        call.batches = [batch for batch in call.batches if batch.result is NO_RESULT]
    return bool(refused)
