"""The queue behind an asyncio producer, which lets concurrent sends share a round trip.

Everything that is queued goes to `Sender.send_all` as one batch, and the next batch starts when it
has finished. A message that was not stored that way takes the blocking path, with its retries and
errors, before any later batch. The messages therefore keep their order. A batch of one message is
first offered to `Sender.send_alone`, which needs no thread.
"""

import asyncio
import functools
import threading
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, Future
from typing import Any, NamedTuple

from ringlog.client.aio import timers
from ringlog.client.aio.waiting import run_in_thread
from ringlog.pubsub.errors import Closed
from ringlog.pubsub.sync import Producer

_BATCH_MESSAGES = 1000
_BATCH_BYTES = 4 << 20


class _Send(NamedTuple):
    body: bytes
    properties: Mapping[str, str]
    done: asyncio.Future[None]


class SendQueue:
    """The unfinished sends of one producer in one event loop. It ends when it is empty."""

    def __init__(
        self,
        producer: Producer[Any],
        threads: Executor,
        on_end: Callable[[], object],
        *,
        batches: bool,
    ) -> None:
        self._producer = producer
        self._threads = threads
        self._on_end = on_end
        self._batches = batches
        self._loop = asyncio.get_running_loop()
        self._sends: deque[_Send] = deque()
        # An eager task factory would run the task to its end before the first `put`.
        self._task = asyncio.Task(self._send_all())
        self._task.add_done_callback(self._on_task_done)

    def put(self, body: bytes, properties: Mapping[str, str]) -> asyncio.Future[None]:
        """Queue a message. Cancel the result to give up on it."""
        done = self._loop.create_future()
        self._sends.append(_Send(body, properties, done))
        return done

    async def wait(self, timeout: float | None) -> None:
        """Wait for the messages that have been queued so far."""
        if self._sends:
            await timers.wait([send.done for send in self._sends], timeout)

    def abort(self) -> None:
        """Make all unfinished sends raise `Closed`."""
        self._task.cancel()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if self._sends:
            self._on_end()
            error = None if task.cancelled() else task.exception()
            for send in self._sends:
                _finish(send, error or Closed("The producer is closed. Create a new one."))

    async def _send_all(self) -> None:
        while self._sends:
            count, batch = self._next_batch()
            stored = await self._try_once(batch) if self._batches and batch else []
            for index, send in enumerate(batch):
                is_stored = index < len(stored) and stored[index]
                _finish(send, None if is_stored or send.done.done() else await self._send(send))
            for _ in range(count):
                self._sends.popleft()
        self._on_end()

    async def _try_once(self, batch: list[_Send]) -> list[bool]:
        """Return whether each message was stored. The list may stop short."""
        messages = [(send.body, send.properties) for send in batch]
        if len(messages) == 1:
            is_stored = await self._producer.send_alone(*messages[0])
            if is_stored is not None:
                return [is_stored]
        result: Future[list[bool]] = Future()
        result.set_running_or_notify_cancel()
        self._threads.submit(self._producer.send_all, messages, result.set_result)
        return await asyncio.wrap_future(result)

    def _next_batch(self) -> tuple[int, list[_Send]]:
        """Return how many sends the batch covers, and those of them that were not cancelled."""
        taken, size = list[_Send](), 0
        for send in self._sends:
            size += len(send.body)
            if taken and (size > _BATCH_BYTES or len(taken) == _BATCH_MESSAGES):
                break
            taken.append(send)
        return len(taken), [send for send in taken if not send.done.done()]

    async def _send(self, send: _Send) -> Exception | None:
        cancelled = threading.Event()
        send.done.add_done_callback(lambda _: cancelled.set())
        call = functools.partial(self._producer.send_encoded, *send[:2], cancelled)
        try:
            if self._batches:  # the threads are shared, and this may last as long as an outage
                await run_in_thread(self._loop, call, daemon=True)
            else:
                await self._loop.run_in_executor(self._threads, call)
        except Exception as error:  # noqa: BLE001 `send` raises it
            return error
        return None


def _finish(send: _Send, error: BaseException | None) -> None:
    if send.done.done():
        return
    if error is None:
        send.done.set_result(None)
    else:
        send.done.set_exception(error)
