"""The sends that belong to no call of a handler, but that a running call may have caused.

A thread pool does not pass on the handler's context, so its sends look like those of any other
thread. A call therefore answers for every such send that was made while it ran. A wrong guess
delays an ack by at most `delivery_timeout_ms`, and costs the record an attempt if the send fails.

The failure stays unseen, because the send may belong to another part of the program.

Sends are kept by batch and numbered, so that their cost does not depend on the number of workers.
Any thread may call these functions.
"""

import threading
from collections import deque
from collections.abc import Callable, Sized
from typing import Protocol

from ringlog.client.errors import RinglogError, own_copy, reworded

MAX_FAILED = 256
"""The number of failed batches that are remembered. A single unseen failure fails a call."""


class Batch(Protocol):
    """What the handlers' side needs of a producer's batch."""

    topic: str
    partition: int
    opened_ms: int
    done: bool
    error: RinglogError | None
    seen: set[int]
    stray_slots: list[int] | None
    """The `slots` of its open `Strays`, to which the compiled `send` appends by itself."""
    last_stray: int
    """The number of its latest stray send."""

    @property
    def parts(self) -> Sized:
        """The batches that it was split into."""

    def error_of(self, index: int) -> RinglogError | None:
        """Return the error of a record."""

    def wait(self, timeout: float | None, *, told: bool = False, again: bool = False) -> bool:
        """Block until it has completed."""

    def add_callback(self, callback: Callable[[], object]) -> None:
        """Run `callback` when it has completed."""


class Strays:
    """The stray sends in one batch."""

    __slots__ = ("_errors", "_last", "_seen", "batch", "slots", "thread")

    def __init__(self, batch: Batch) -> None:
        self.batch: Batch | None = batch
        """None once it is retired, because a batch that is kept cannot count as abandoned."""
        self.slots: list[int] = []
        self.thread = threading.get_ident()
        self._seen = batch.seen
        self._errors: dict[int, RinglogError] = {}
        self._last = 0

    @property
    def last(self) -> int:
        """The number of the latest send."""
        batch = self.batch
        return self._last if batch is None else batch.last_stray

    def error(self) -> RinglogError | None:
        """Return the error of a send that has failed, and that the program has not seen."""
        if (batch := self.batch) is not None and batch.done:
            self.retire(batch)
        for slot, error in self._errors.copy().items():
            if slot not in self._seen:
                return reworded(error, about="a send of another thread failed during the call")
        return None

    def retire(self, batch: Batch) -> None:
        """Keep only the errors of the batch, which has completed."""
        batch.stray_slots = None  # first, so that a send that comes too late notices it
        self._last = batch.last_stray
        if batch.error is not None or batch.parts:
            for slot in self.slots:
                if slot not in self._seen and (error := batch.error_of(slot)) is not None:
                    self._errors[slot] = own_copy(error)  # its traceback would keep the producer
        if self._errors:
            _failed.append(self)  # first, so that `since` finds it in one of the two places
        _open.pop(batch, None)
        self.batch = None


COUNT = [0]
"""The number of stray sends so far. It is a list, so that the workers' loops can keep it."""

_open: dict[Batch, Strays] = {}
_failed: deque[Strays] = deque(maxlen=MAX_FAILED)
_prune_at = 0


def note(batch: Batch, index: int) -> None:
    """Note a stray send."""
    strays = _open.get(batch) or _add(batch)
    batch.stray_slots = strays.slots
    strays.slots.append(index)
    COUNT[0] += 1  # atomic section, with the next line (see `client.producer.batching.batch`)
    batch.last_stray = COUNT[0]
    if batch.done:  # another thread may have retired it without this slot
        strays.retire(batch)


def _add(batch: Batch) -> Strays:
    global _prune_at  # noqa: PLW0603 the process has one list
    if len(_open) >= _prune_at:
        _prune()
        _prune_at = 2 * len(_open)
    return _open.setdefault(batch, Strays(batch))


def _prune() -> None:
    for batch, strays in _open.copy().items():
        if batch.done:
            strays.retire(batch)


def since(count: int) -> list[Strays]:
    """Return the open and the failed sends that were made after `COUNT` had that value."""
    if count == COUNT[0]:
        return []
    _prune()
    return [one for one in (*_open.copy().values(), *_failed.copy()) if one.last > count]


def pending(strays: list[Strays]) -> list[Batch]:
    """Return the batches that have not completed."""
    batches = (one.batch for one in strays)
    return [batch for batch in batches if batch is not None and not batch.done]


def first_error(strays: list[Strays]) -> RinglogError | None:
    """Return the error of a send that has failed, and that the program has not seen."""
    return next(filter(None, map(Strays.error, strays)), None)
