"""What a worker of `run` does when its handler has returned a value or has sent records."""

import concurrent.futures
from collections.abc import Awaitable
from functools import lru_cache
from types import AsyncGeneratorType, GeneratorType

from ringlog.client.consumer.handlers.scheduler import HandlerScheduler, Turn
from ringlog.client.decisions import RejectRecord, decision_in
from ringlog.client.fetch.parsed_values import without_value
from ringlog.client.group.acks.held_acks import MAX_HELD, Acknowledger
from ringlog.client.group.failures.allowances import Kind
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.record import Record
from ringlog.client.runtime import handler_sends, unattributed_sends
from ringlog.client.runtime.handler_sends import Sent


class CallEnds:
    """Decides when the records of one worker are acked. Create it in the worker's own context.

    All calls share one `Call` until one of them sends a record, so that a handler that never sends
    pays nothing. From then on, each call has its own.
    """

    def __init__(self, consumer: Acknowledger, turn: Turn, scheduler: HandlerScheduler) -> None:
        self.consumer = consumer
        self._scheduler = scheduler
        self._overlapped = turn.core.failures.overlapped_records
        self._changed = scheduler.changed
        self._core = turn.core
        self._held = turn.core.held_acks
        self._holds_none = turn.core.has_batch_handler or turn.core.outputs is not None
        """Whether each call waits for its sends, so that its worker can answer it."""
        self.on_worker_ended = handler_sends.add_worker(self)
        self._call = handler_sends.begin_call()
        self.unattributed_before = [self._call.unattributed_before]
        """That of the call, for the worker's loop. It is `COUNT` until the next such send."""
        self._failures = self._held.failures
        """The count of `HeldAcks` when the item was taken, or its last call ended."""
        assert self._call.sent is not None
        self.first_sends = self._call.sent
        """Not empty from this worker's first send on."""
        self.has_held = self._held.is_used
        """While this and `first_sends` are empty, a handler's record can be acked at once."""

    @property
    def has_running_calls(self) -> bool:
        """Whether any worker of this consumer is calling the handler."""
        return self._scheduler.busy > 0

    def note_start(self) -> None:
        """Note that a call begins, which overlaps none of the unattributed sends so far."""
        self._call.unattributed_at_start = unattributed_sends.COUNT[0]

    def on_job_taken(self) -> None:
        """Forget the failures so far, or a retry would seem to have overtaken itself.

        Hold the consumer's lock, so that no failure comes between taking the item and this call.
        """
        self._failures = self._held.failures

    def _pass_unattributed(self, count: int) -> None:
        """Let no later call wait for the first `count` unattributed sends."""
        self.unattributed_before[0] = self._call.unattributed_before = count

    def wait(self, record: Record, done: object) -> object:
        """Wait for what must end before the record is answered. Return the handler's result."""
        if done is not None and isinstance(done, concurrent.futures.Future):
            done = done.result()
        if self._must_confirm(record):
            count = unattributed_sends.COUNT[0]
            handler_sends.confirm()
            self._pass_unattributed(count)
        while len(self._held.calls) >= MAX_HELD and (batch := self._held.oldest_pending()):
            batch.wait(None, told=True, again=True)
        return done

    def must_wait(self, record: Record, done: object) -> bool:
        """Return False if `wait_async` would have nothing to do."""
        return (
            (done is not None and _is_future(done))
            or self._must_confirm(record)
            or len(self._held.calls) >= MAX_HELD
        )

    async def wait_async(self, record: Record, done: object) -> object:
        """Like `wait`, in a task."""
        import asyncio  # as below

        if isinstance(done, concurrent.futures.Future | asyncio.Future):
            done = await asyncio.wrap_future(done)
        if self._must_confirm(record):
            count = unattributed_sends.COUNT[0]
            await handler_sends.confirm_async()
            self._pass_unattributed(count)
        while len(self._held.calls) >= MAX_HELD and (batch := self._held.oldest_pending()):
            await handler_sends.completion_of(batch)
        return done

    def _must_confirm(self, record: Record) -> bool:
        """Return True if the failure policy needs the outcome of this call before the next."""
        core = self._core
        is_watched = core.pacing.is_active or self._overlapped.is_suspect(record)
        return record.attempt > 1 or self._holds_none or is_watched

    def ack(self, record: Record) -> bool:
        """Ack a successful call's record once its sends are stored. False means too late."""
        failures = self._failures
        # The count is read first, so that a send between these two lines is left to the next call.
        count = unattributed_sends.COUNT[0]
        unattributed = unattributed_sends.since(self._call.unattributed_before)
        numbers = self._call.overlapped(count)
        sent = self._end_call()
        core = self._core
        if self._overlapped.is_suspect(record):
            with self._changed:
                self._overlapped.on_tried(record)
        has_new_failure = failures != self._failures
        if self._holds_none:
            return self.consumer.ack(record)
        if not (sent or unattributed or self._held.calls or has_new_failure):
            self._pass_unattributed(count)
            return self.consumer.ack(record)
        for one in sent:
            if one.batch.seen:
                sent = handler_sends.without_seen(sent)
                break
        # A record that the handler has answered itself cannot fail any more, so its failed sends
        # must raise in the producer.
        is_open = core.in_flight.is_still_open(record)
        if is_open:
            self._pass_unattributed(count)
            self._held.hold(self, without_value(record), sent, unattributed, numbers, failures)
        return is_open

    def spares_retry(self, record: Record) -> bool:
        """Return True if later records must follow a retry, and a dead letter is allowed."""
        settings = self._core.member.group_settings
        # Without dead letters, a rejected record would be dropped.
        if settings.dead_letter_topic == "":
            return False
        with self._changed:
            if self._core.policy.is_spent(Kind.BAD_DATA, monotonic_ms()):
                return False
        order = settings.retry_order
        is_ordered = order == "block" or (order == "key" and record.key is not None)
        return is_ordered and not self._core.is_shared

    def take_back_if_overtaking(self, record: Record) -> bool:
        """Take a record back if it must follow the retry of an older one, and say so."""
        with self._changed:
            is_taken = self._core.take_backs.take_back_if_overtaking(record)
            if is_taken:
                self._changed.notify_all()
        return is_taken

    def on_failed(self, error: BaseException | None = None) -> None:
        """End a call whose record is not acked."""
        sent = self._end_call()
        if error is None or not isinstance(decision_in(error), RejectRecord):
            handler_sends.mark_seen(sent)  # the retry sends them again

    def _end_call(self) -> list[Sent]:
        self._failures = self._held.failures
        if not self.first_sends:
            return []
        call = self._call
        sent = call.sent or []
        call.sent = None
        self._call = handler_sends.begin_call()
        self._call.unattributed_before = call.unattributed_before
        if sent is self.first_sends:
            sent = sent.copy()
            self.first_sends[:] = [None]  # type: ignore[list-item]  # it must keep no delivery
        return sent


@lru_cache(maxsize=256)
def is_plain_result(cls: type) -> bool:
    """Return False if a result of this class may stand for work that has not finished."""
    unfinished = concurrent.futures.Future, Awaitable, GeneratorType, AsyncGeneratorType
    return not issubclass(cls, unfinished)


def _is_future(done: object) -> bool:
    import asyncio  # the blocking clients do not load it

    return isinstance(done, concurrent.futures.Future | asyncio.Future)
