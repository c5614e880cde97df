"""The failed deliveries that the program has not looked at. Each raises exactly once.

A failure is *seen* once the program has been handed its error, or `run` has failed the record whose
handler sent it. Its slot is then in `Batch.seen` or `Batch.seen_in_callbacks`.

`flush` and `close` raise for every unseen failure. `send` raises only for the *abandoned* ones of
its topic, of which the program has dropped every delivery, so that it can no longer look. A
delivery keeps its batch alive, so a weak reference to the batch tells that.

A call of a handler keeps its deliveries until they are seen. So no call has abandoned failures.
While a call is running, `send` does not raise them: the refused record might be that call's work.

The I/O thread adds failures, any thread takes them, and the garbage collector may report a batch
at any point. So there is no lock: whoever removes an entry from its dict owns it.
"""

import weakref
from collections import deque
from collections.abc import Sequence

from ringlog.client.errors import DeliveryFailed, RinglogError, own_copy
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.runtime import handler_sends, unattributed_sends


class _Failure:
    """Records that have failed with one error."""

    __slots__ = ("error", "seen", "seen_in_callbacks", "slots", "topic")

    def __init__(self, batch: Batch, slots: Sequence[int], error: RinglogError) -> None:
        self.topic = batch.topic
        self.slots = slots
        self.seen = batch.seen
        self.seen_in_callbacks = batch.seen_in_callbacks
        self.error = error

    def count_unseen(self) -> int:
        """Return the number of records whose failure has not been seen."""
        seen = self.seen | self.seen_in_callbacks
        return sum(slot not in seen for slot in self.slots) if seen else len(self.slots)


class UnseenFailures:
    """The unseen failures of one producer."""

    def __init__(self) -> None:
        self._held: dict[_Failure, weakref.ref[Batch]] = {}
        """The failures of which the program may still have a delivery."""
        self._dropped: deque[_Failure] = deque()
        """Those whose batch has been freed. The next `send` that opens a batch counts them."""
        self._abandoned: dict[str, tuple[int, RinglogError]] = {}
        """The number of abandoned records and their last error, by topic."""

    def add(self, failed: Batch, error: RinglogError) -> None:
        """Note a failed batch, which may be a part of the batch that the deliveries refer to."""
        batch, slots = _slots_of(failed)
        failure = _Failure(batch, slots, own_copy(error))
        dropped = self._dropped  # a reference to `self` would make a cycle
        self._held[failure] = weakref.ref(batch, lambda _: dropped.append(failure))

    def raise_abandoned(self, topic: str) -> None:
        """Raise DeliveryFailed for a topic's abandoned failures, instead of sending a record."""
        while self._dropped:
            try:
                self._abandon(self._dropped.popleft())
            except IndexError:  # another thread took the last one
                break
        if topic not in self._abandoned or handler_sends.is_any_call_running():
            return
        if found := self._abandoned.pop(topic, None):
            count, last = found
            cause = f"this record was not sent, because {_describe(count, last, 'earlier ')}"
            error = DeliveryFailed(cause, hint=last.hint)
            error.__cause__ = own_copy(last)
            raise error

    def take(self, *, spares_running: bool = False) -> DeliveryFailed | None:
        """Return the error for all unseen failures, which then count as seen.

        `spares_running` leaves out the batches whose callbacks may yet ask for the error. After a
        flush, those are the ones that another thread has sent in the meantime.
        """
        self._dropped.clear()
        for failure, reference in self._held.copy().items():
            if not spares_running or (batch := reference()) is None or batch.callbacks_done:
                self._abandon(failure)
        return self._take_abandoned()

    def _take_abandoned(self) -> DeliveryFailed | None:
        total = 0
        last = None
        for topic in list(self._abandoned):
            if found := self._abandoned.pop(topic, None):
                total += found[0]
                last = found[1]
        return None if last is None else delivery_failed(total, last)

    @property
    def is_empty(self) -> bool:
        """Whether there is certainly nothing to raise."""
        return not (self._held or self._abandoned)

    def raise_all(self, producer: object, *, spares_running: bool = False) -> None:
        """Raise DeliveryFailed for all unseen failures, and for the caller's unattributed sends.

        Another thread's flush may have raised for those sends, but that has not handled them.
        """
        error = None if self.is_empty else self.take(spares_running=spares_running)
        own = unattributed_sends.take_own(producer)
        if error is not None:
            raise error
        if own:
            raise delivery_failed(len(own), own[-1])

    def _abandon(self, failure: _Failure) -> None:
        if self._held.pop(failure, None) is not None and (count := failure.count_unseen()):
            # Two threads that count one topic at once can make the number too low, but not zero.
            earlier, _ = self._abandoned.pop(failure.topic, (0, None))
            self._abandoned[failure.topic] = earlier + count, failure.error


def delivery_failed(count: int, last: RinglogError) -> DeliveryFailed:
    """Build the error for `count` failed records."""
    error = DeliveryFailed(_describe(count, last), hint=last.hint)
    error.__cause__ = own_copy(last)
    return error


def _describe(count: int, last: RinglogError, earlier: str = "") -> str:
    subject = "the producer " if earlier else ""
    return f"{subject}failed to deliver {count} {earlier}record(s); last error: {last.cause}"


def _slots_of(batch: Batch) -> tuple[Batch, Sequence[int]]:
    """Return the batch that a part was split from, or else the batch itself, and the slots."""
    if (parent := batch.parent) is None:
        slots = range(batch.claimed())
        return batch, [one for one in slots if one not in batch.holes] if batch.holes else slots
    whole, slots_of_parent = _slots_of(parent)
    positions = next(places for places, part in parent.parts if part is batch)
    return whole, [slots_of_parent[at] for at in positions]
