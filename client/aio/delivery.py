"""`AsyncDelivery`, the awaitable handle of one record on its way.

Owns the public shape of an outcome in a loop; what it is computed from is
`client.producer.delivery`'s.

Invariants:
    AV1 Awaiting it, as often as wanted and by as many tasks, gives the one outcome; a wait that is
        cancelled changes nothing about the delivery.
"""

from collections.abc import Callable, Generator
from contextvars import copy_context
from functools import partial

import msgspec

from ringlog.client.aio.shutdown import call_back
from ringlog.client.aio.waiting import ended
from ringlog.client.errors import RinglogError
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.delivery import (
    RecordMetadata,
    call_at_end,
    failure,
    not_ended,
    outcome,
    state,
)
from ringlog.client.runtime.arguments import optional_timeout
from ringlog.client.runtime.config import check_function, refuse_unrun


class AsyncDelivery(msgspec.Struct, gc=False, eq=False):
    """The handle that `send` gives; `await` it for the metadata, or the error.

    It ends within `delivery_timeout_ms`, awaited or not. Its batch is sent at once when somebody
    awaits it. It is no `Future`: `asyncio.gather` takes it, `asyncio.wait` does not.
    """

    batch: Batch
    index: int

    def __repr__(self) -> str:
        batch = self.batch
        return f"<AsyncDelivery to {batch.topic}-{batch.partition}: {state(batch, self.index)}>"

    def __await__(self) -> Generator[object, None, RecordMetadata]:
        batch = self.batch
        if not batch.done:
            yield from ended(batch, None).__await__()
        return outcome(batch, self.index)

    def done(self) -> bool:
        """Whether it has ended, well or not."""
        return self.batch.done

    async def result(self, timeout: float | None = None) -> RecordMetadata:
        """Wait for the end, as `await` does, for `timeout` seconds at most.

        Raises:
            DeliveryExpired: it has ended, for lack of time; the record is definitely not stored.
            DeliveryUnknown: it has ended, and no answer came; the record may be stored.
            DeadlineExceeded: only this wait is over; it goes on, and the record may yet be stored.
                Catch the two above first: they are its subclasses. `exception` raises this alone.
            RinglogError: any other: the record is definitely not stored.
        """
        if not await ended(self.batch, optional_timeout(timeout)):
            raise not_ended(timeout)
        return outcome(self.batch, self.index)

    async def exception(self, timeout: float | None = None) -> RinglogError | None:
        """Wait for the end; the error it ended with, or None. Raises DeadlineExceeded."""
        if not await ended(self.batch, optional_timeout(timeout)):
            raise not_ended(timeout)
        return failure(self.batch, self.index)

    def add_done_callback(self, callback: Callable[["AsyncDelivery"], object]) -> None:
        """Call `callback(delivery)` once it has ended; at once when it has.

        Runs in the event loop, which it holds up: start a task for longer work. It sees the context
        variables of whoever added it. An exception it raises is logged. The first `sys.exit` ends
        the loop of the main thread, once the other deliveries that have ended are told.
        """
        check_function("callback", callback)
        context = copy_context()

        def call() -> None:
            refuse_unrun("callback", context.run(callback, self))

        call_at_end(self.batch, call if self.batch.done else partial(call_back, call))
