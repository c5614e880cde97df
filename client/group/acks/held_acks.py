"""Holds back the ack of a handler's record until the records that its call has sent are stored.

The worker does not wait. It queues the call and goes on, and each batch of the producer answers the
calls at the head of the queue when it completes: an ack, or a nack if a delivery has failed.

While any call is held, every later call queues behind it, even one that has sent nothing. So if a
record fails, no later record of its key has been acked. Those are then taken back instead, and the
group delivers them again after the retry. If the record's output was refused as bad data, the retry
would very likely fail too. So it is dead-lettered at once, and those calls are not repeated.

A call also waits for other threads' sends (see `unattributed_sends`). If such a send fails, and the
program does not handle that in time, the records whose calls overlapped it are nacked.
"""

import threading
from collections import deque
from functools import partial
from typing import Protocol

from ringlog.client.errors import RinglogError, own_copy
from ringlog.client.group.failure_reasons import Reason
from ringlog.client.group.failures.causes import Cause, cause_of
from ringlog.client.health import Health
from ringlog.client.record import Record
from ringlog.client.runtime import unattributed_sends
from ringlog.client.runtime.handler_sends import Batch, Sent, errors_of, mark_seen, pending
from ringlog.client.runtime.unattributed_sends import BatchSends

MAX_HELD = 10_000
"""With so many held calls, the workers wait. That bounds the calls that a crash repeats."""

SLOW_MS = 5_000
"""The age of the oldest delivery from which `health` reports the wait."""

CHECK_MS = 10
"""The interval at which a stopping consumer looks whether calls are still held."""


class Acknowledger(Protocol):
    """The consumer methods that a worker uses to acknowledge records."""

    def ack(self, record: Record, /) -> bool:
        """Mark the record as processed."""

    def nack(self, record: Record, delay_ms: int | None = None, /, reason: Reason = "") -> bool:
        """Mark the record as failed."""

    def reject(self, record: Record, /, reason: Reason = "") -> bool:
        """Dead-letter the record."""


class Owner(Protocol):
    """The worker of a held call."""

    consumer: Acknowledger

    def spares_retry(self, record: Record, /) -> bool:
        """Return True if later records must follow a retry, and a dead letter is allowed."""

    def take_back_if_overtaking(self, record: Record, /) -> bool:
        """Take a record back if it must follow the retry of an older one, and say so."""


class HeldAcks:
    """The finished calls of one consumer that are not answered yet, oldest first. Thread-safe.

    It keeps no reference to the consumer, which must remain collectable.
    """

    def __init__(self) -> None:
        self.calls: deque[tuple[Record, list[Sent], list[BatchSends], range, int]] = deque()
        """Each with the numbers of the sends that it overlapped, and `failures` from before it."""
        self.failures = 0
        """The number of calls that have failed while they were held."""
        self.failing: Record | None = None
        """The record that is being nacked, so that the failure policy can tell who does it."""
        self.is_used: list[bool] = []
        """Empty until a call is held. It is a list, so that the workers' loops can keep it."""
        self._watched: set[Batch] = set()
        """The batches that will call `_release`."""
        self._releasing = threading.RLock()
        self._has_timer = False

    def hold(
        self,
        owner: Owner,
        record: Record,
        sent: list[Sent],
        unattributed: list[BatchSends],
        numbers: range,
        failures: int,
    ) -> None:
        """Answer a record once its deliveries, and the calls before it, have ended."""
        if not self.is_used:
            self.is_used.append(True)
        self.calls.append((record, sent, unattributed, numbers, failures))
        is_pending = False
        batches = [send.batch for send in sent]
        if unattributed:
            batches += unattributed_sends.pending(unattributed)
        for batch in batches:
            if batch not in self._watched:
                self._watched.add(batch)
                batch.add_callback(partial(self._release, owner, batch))
            # A batch is marked as done before its callbacks run. So if it is not done now, its
            # callback will find this call.
            is_pending = is_pending or not batch.done
        if not is_pending:
            self._release(owner)

    def _release(self, owner: Owner, completed: Batch | None = None) -> None:
        self._watched.discard(completed)
        calls = self.calls
        ack = owner.consumer.ack
        with self._releasing:
            while calls:
                record, sent, unattributed, numbers, failures = calls[0]
                may_have_failed = False
                for send in sent:
                    batch = send.batch
                    if not batch.done:
                        return
                    if batch.error is not None or batch.parts:
                        may_have_failed = True
                if unattributed and self._must_wait(owner, unattributed, numbers):
                    return
                try:
                    if may_have_failed and (errors := errors_of(sent)):
                        mark_seen(sent)
                        bad = [error for error in errors if cause_of(error, ()) is Cause.BAD_DATA]
                        is_final = bool(bad) and owner.spares_retry(record)
                        self._fail(owner, record, (bad or errors)[0], is_final=is_final)
                    elif failures != self.failures and owner.take_back_if_overtaking(record):
                        pass
                    elif unattributed and (
                        other := unattributed_sends.overlap_error(unattributed, numbers)
                    ):
                        self._fail(owner, record, other, is_final=False)
                    else:
                        ack(record)
                finally:
                    self.failing = None
                    # Only now, because a worker that finds the queue empty acks at once.
                    calls.popleft()

    def _must_wait(self, owner: Owner, unattributed: list[BatchSends], numbers: range) -> bool:
        if unattributed_sends.pending(unattributed):
            return True
        is_undecided = unattributed_sends.is_undecided(unattributed, numbers)
        if is_undecided and not self._has_timer:  # no batch will call `_release` for this
            timer = threading.Timer(unattributed_sends.CHECK_S, self._on_timer, (owner,))
            timer.daemon = True
            try:
                timer.start()
            except RuntimeError:  # there is no thread to wait with, so the time is up
                return False
            self._has_timer = True
        return is_undecided

    def _on_timer(self, owner: Owner) -> None:
        with self._releasing:
            self._has_timer = False
            self._release(owner)

    def _fail(self, owner: Owner, record: Record, error: RinglogError, *, is_final: bool) -> None:
        self.failing = record
        if is_final:
            owner.consumer.reject(record, own_copy(error))
        else:
            owner.consumer.nack(record, reason=own_copy(error))
            self.failures += 1  # only now is no later record of its key started

    def oldest_pending(self) -> Batch | None:
        """Return the batch that the oldest call waits for."""
        try:
            _, sent, unattributed, *_ = self.calls[0]
        except IndexError:
            return None
        return next(iter(pending(sent, unattributed)), None)

    def health(self, now_ms: int) -> Health | None:
        """Report a wait that has lasted for `SLOW_MS`, with its monotonic start."""
        batch = self.oldest_pending()
        if batch is None or now_ms < batch.opened_ms + SLOW_MS:
            return None
        return Health(
            "waiting",
            batch.opened_ms,
            f"the acks of {len(self.calls)} records are stuck, because what a handler has sent "
            f"to {batch.topic}-{batch.partition} is not stored yet",
            "see the producer's health(); the records fail after its delivery_timeout_ms",
        )
