"""Check the records of Produce requests before they are appended, without stalling the reactor.

- Cheap checks run at once. The others run on at most two workers, on which connections take turns.
- A connection's requests are passed on in the order of their arrival, even if it has been closed.
- Nothing is refused here. The partition enforces each result, after it has recognized duplicates.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from msgspec import structs

from ringlog.broker.runtime.error_codes import broker_error, is_known
from ringlog.broker.runtime.fair_queue import FairQueue
from ringlog.broker.runtime.interface import Handler, Reply, Runtime
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.broker.runtime.observed_reply import ObservedReply
from ringlog.broker.runtime.workers import WorkersClosed
from ringlog.client.errors import BrokerError, BrokerStopping, InvalidRequest
from ringlog.client.protocol.messages import ACKS_ALL, ProducePartition, ProduceRequest
from ringlog.storage.records.validation import CheckResult, check_quickly, check_some

BATCHES_PER_JOB = 256

_log = logging.getLogger(__name__)


class CheckedPartition(ProducePartition):
    """A request's entry with the result of checking its batch. No client can send one."""

    checked: CheckResult
    refusal: BrokerError | None = None
    """Why the batch may not join its transaction."""


class _Persistent(ObservedReply):
    """Keeps a job queued after its connection closes, as that of an acks=0 producer may."""

    @property
    def is_connected(self) -> bool:
        return True


class _Check(NamedTuple):
    reply: Reply
    batches: Sequence[memoryview]
    results: list[CheckResult]
    """Those of the first batches."""
    then: Callable[[list[CheckResult]], None]


class RecordChecker:
    """Runs the checks of `storage.records.validation`. Reactor thread only."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._workers = FairQueue(runtime, threads=1)
        self._waiting: dict[bytes, deque[_Check]] = {}
        """Each connection's unfinished checks. A worker has the first, or will get it."""
        self._log = LimitedLog(_log)

    def before(self, append: Handler) -> Handler:
        """Return a Produce handler that gives `append` requests with `CheckedPartition` entries."""

        def pass_on(
            request: ProduceRequest,
            frames: list[memoryview],
            reply: Reply,
            results: list[CheckResult],
        ) -> None:
            rows: list[ProducePartition] = [
                CheckedPartition(row.topic, row.topic_uuid, row.partition, checked)
                for row, checked in zip(request.partitions, results, strict=True)
            ]
            append(structs.replace(request, partitions=rows), frames, reply, self._runtime.now_ms())

        def produce(
            request: ProduceRequest, frames: list[memoryview], reply: Reply, now_ms: int
        ) -> None:
            _check_request(request, frames)
            is_checked = set(map(type, request.partitions)) == {CheckedPartition}
            if is_checked and reply.sender not in self._waiting:
                append(request, frames, reply, now_ms)
            else:
                self.check(reply, frames, partial(pass_on, request, frames, reply))

        return produce

    def check(
        self, reply: Reply, batches: Sequence[memoryview], then: Callable[[list[CheckResult]], None]
    ) -> None:
        """Call `then` with a result for each batch, at once or later, or else fail `reply`."""
        results = check_quickly(batches)
        if queue := self._waiting.get(reply.sender):
            queue.append(_Check(reply, batches, results, then))
        elif len(results) == len(batches):
            then(results)
        else:
            check = _Check(reply, batches, results, then)
            self._waiting[reply.sender] = deque([check])
            self._submit(check)

    def _submit(self, check: _Check) -> None:
        done = len(check.results)
        job = partial(check_some, check.batches[done : done + BATCHES_PER_JOB])
        self._workers.run(_Persistent(check.reply), lambda: job, partial(self._on_done, check))

    def _on_done(
        self, first: _Check, found: list[CheckResult] | None, error: Exception | None
    ) -> None:
        queue = self._waiting[first.reply.sender]
        first.results.extend(found or ())
        if error is not None:
            first.reply.fail(self._reported(error))
            queue.popleft()
        while queue and len(queue[0].results) == len(queue[0].batches):
            check = queue[0]
            try:
                check.then(check.results)
            except Exception as failure:  # noqa: BLE001 no request may stop the broker
                refusal = self._reported(failure)
                if not check.reply.done:
                    check.reply.fail(refusal)
            queue.popleft()
        if queue:
            self._submit(queue[0])
        else:
            del self._waiting[first.reply.sender]

    def _reported(self, error: Exception) -> BrokerError:
        if isinstance(error, WorkersClosed):
            return BrokerStopping(str(error), hint="try again in a moment")
        if not is_known(error):
            text = "a produce request failed; this is a bug of the broker, please report it"
            self._log.failure("handler failures", error, self._runtime.monotonic_ms(), text)
        return broker_error(error)


def _check_request(request: ProduceRequest, frames: list[memoryview]) -> None:
    if request.acks not in {ACKS_ALL, 0, 1}:
        raise InvalidRequest(f"acks is {request.acks}", hint="use -1 (all), 1 or 0")
    if len(request.partitions) != len(frames):
        raise InvalidRequest(
            f"the request names {len(request.partitions)} partitions but has {len(frames)} batches",
            hint="send one payload frame per partition",
        )
    if request.timeout_ms < 0:
        raise InvalidRequest(f"timeout_ms is {request.timeout_ms}", hint="use 0 or more")
