"""The sends that belong to no call of a handler, but that a running call may have caused.

A thread pool does not pass on the handler's context, so its sends look like those of any other
thread. An ack therefore waits for every such send from before the end of its call.

Such a send is *unattributed*, and its failure blames no record. The failure is *handled* once its
delivery has given the error to the program, outside a callback, or a `flush` or `close` of its
sender has raised it. Otherwise, after `GRACE_S`, the calls that overlapped it fail (see
`client.group.failures.overlapped_records`). A call overlaps the sends whose numbers are in the
range from `COUNT` at its start to `COUNT` at its end.

Sends are kept by batch and numbered, so that their cost does not depend on the number of workers.
Any thread may call these functions.
"""

import sys
import threading
import weakref
from collections.abc import Callable, Sized
from typing import Any, Protocol

from ringlog.client.clock import monotonic
from ringlog.client.errors import DeliveryFailed, RinglogError, own_copy

GRACE_S = 5.0
CHECK_S = 0.01
"""How often a waiting ack looks whether a failure has been handled."""
MAX_FAILED = 256
"""The number of failed batches that are remembered. A single failure is enough to fail a call."""
ALL = range(sys.maxsize)

_HINT = (
    "for a handler's work in a pool, write pool.submit(contextvars.copy_context().run, function, "
    "...); for a producer that no handler uses, write BatchProducer(raise_on_failure=False)"
)


class Batch(Protocol):
    """What the handlers' side needs of a producer's batch."""

    topic: str
    partition: int
    opened_ms: int
    done: bool
    error: RinglogError | None
    seen: set[int]
    unattributed_slots: dict[int, tuple[object, int]] | None
    """The `slots` of its open `BatchSends`, to which the compiled `send` adds by itself."""
    last_unattributed: int
    """The number of its latest unattributed send."""

    @property
    def parts(self) -> Sized:
        """The batches that it was split into."""

    def error_of(self, index: int) -> RinglogError | None:
        """Return the error of a record."""

    def wait(self, timeout: float | None, *, told: bool = False, again: bool = False) -> bool:
        """Block until it has completed."""

    def add_callback(self, callback: Callable[[], object]) -> None:
        """Run `callback` when it has completed."""


class BatchSends:
    """The unattributed sends in one batch."""

    __slots__ = ("_errors", "_failed_s", "_last", "batch", "producer", "seen", "slots", "thread")

    def __init__(self, batch: Batch, producer: object) -> None:
        self.batch: Batch | None = batch
        """None once it is retired, because a batch that is kept cannot count as abandoned."""
        self.slots: dict[int, tuple[object, int]] = {}
        """The `sender` of each, and its number, which is `COUNT` from before it."""
        self.producer = weakref.ref(producer)
        self.thread = threading.get_ident()
        self.seen = batch.seen
        self._errors: dict[int, RinglogError] = {}
        self._failed_s = 0.0
        self._last = 0

    @property
    def last(self) -> int:
        """The number of the latest send."""
        batch = self.batch
        return self._last if batch is None else batch.last_unattributed

    @property
    def is_in_grace(self) -> bool:
        """Whether the batch has failed, and the program still has time to handle that."""
        return monotonic() < self._failed_s + GRACE_S

    def unhandled(self, numbers: range = ALL) -> dict[int, RinglogError]:
        """Return the errors of these sends that the program has not handled yet, by slot."""
        if (batch := self.batch) is not None and batch.done:
            self.retire(batch)
        return {
            slot: error
            for slot, error in self._errors.copy().items()
            if slot not in self.seen and self.slots[slot][1] in numbers
        }

    def retire(self, batch: Batch) -> None:
        """Keep only the errors of the batch, which has completed."""
        batch.unattributed_slots = None  # first, so that a send that comes too late notices it
        self._last = batch.last_unattributed
        if batch.error is not None or batch.parts:
            self._failed_s = monotonic()
            for slot in self.slots.copy():
                if slot not in self.seen and (error := batch.error_of(slot)) is not None:
                    self._errors[slot] = own_copy(error)  # its traceback would keep the producer
        if self._errors:
            _failed[self] = None  # first, so that `since` finds it in one of the two places
        _open.pop(batch, None)
        self.batch = None


COUNT = [0]
"""The number of unattributed sends so far. It is a list, so that the workers' loops can keep it."""

_open: dict[Batch, BatchSends] = {}
_failed: dict[BatchSends, None] = {}
_prune_at = 0


def sender() -> object:
    """Return a weak reference to the running task, or else to the thread."""
    # The blocking clients do not load asyncio, and another thread may be importing it just now.
    asyncio: Any = sys.modules.get("asyncio")
    is_in_loop = hasattr(asyncio, "current_task") and asyncio._get_running_loop()  # noqa: SLF001 exported
    task = asyncio.current_task() if is_in_loop else None
    return weakref.ref(task or threading.current_thread())


def note(batch: Batch, index: int, producer: object) -> None:
    """Note an unattributed send."""
    sends = _open.get(batch) or _add(batch, producer)
    batch.unattributed_slots = sends.slots
    sends.slots[index] = sender(), COUNT[0]
    COUNT[0] += 1  # atomic section, with the next line (see `client.producer.batching.batch`)
    batch.last_unattributed = COUNT[0]
    if batch.done:  # another thread may have retired it without this slot
        sends.retire(batch)


def _add(batch: Batch, producer: object) -> BatchSends:
    global _prune_at  # noqa: PLW0603 the process has one list
    if len(_open) >= _prune_at:
        _prune()
        _prune_at = 2 * len(_open)
    return _open.setdefault(batch, BatchSends(batch, producer))


def _prune() -> None:
    for batch, sends in _open.copy().items():
        if batch.done:
            sends.retire(batch)
    for sends in _failed.copy():
        if sends.is_in_grace and not sends.unhandled():
            _failed.pop(sends, None)
    for sends in list(_failed)[:-MAX_FAILED]:
        _failed.pop(sends, None)


def since(count: int) -> list[BatchSends]:
    """Return the open and the failed sends that were made after `COUNT` had that value."""
    if count == COUNT[0]:
        return []
    _prune()
    return [one for one in (*_open.copy().values(), *_failed.copy()) if one.last > count]


def pending(sends: list[BatchSends]) -> list[Batch]:
    """Return the batches that have not completed."""
    batches = (one.batch for one in sends)
    return [batch for batch in batches if batch is not None and not batch.done]


def is_undecided(sends: list[BatchSends], numbers: range) -> bool:
    """Return True if the program still has time to handle a failure among these sends."""
    return any(one.unhandled(numbers) and one.is_in_grace for one in sends)


def overlap_error(sends: list[BatchSends], numbers: range) -> DeliveryFailed | None:
    """Return the error for a call that overlapped these sends, if a failure is not handled."""
    for one in sends:
        for last in one.unhandled(numbers).values():
            error = DeliveryFailed(
                "a send outside any call of the handler has failed, and may be the work of this "
                f"record: {last.cause}",
                hint=_HINT,
            )
            error._is_unattributed = True  # noqa: SLF001 not for users
            error.__cause__ = own_copy(last)
            return error
    return None


def is_overlap_error(error: object) -> bool:
    """Return True for an error from `overlap_error`."""
    return isinstance(error, DeliveryFailed) and error._is_unattributed  # noqa: SLF001 as above


def take_own(producer: object) -> list[RinglogError]:
    """Return the errors of the caller's own sends with a producer, which then count as handled."""
    errors = []
    for sends in since(0):
        if sends.producer() is producer:
            for slot, error in sends.unhandled().items():
                if sends.slots[slot][0] == sender():
                    sends.seen.add(slot)
                    errors.append(error)
    return errors
