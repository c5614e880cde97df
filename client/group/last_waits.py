"""The waits of a member that closes, which a cancellation shortens and does not skip.

Owns the cancellation meanwhile, and the last waits. Must not know the application.

A scope of anyio cancels every await in it anew. Without its last word a member would drop its
verdicts, and be taken for crashed a session later.

Invariants:
    LAW1 Behind a cancellation each wait lasts its `grace_ms` at most, however many more come.
    LAW2 The cancellation is raised where the block is left.
"""

import logging
import types
from collections.abc import Callable
from functools import partial
from typing import Self

from ringlog.client.at_exit import is_cancellation
from ringlog.client.engine import monotonic_ms
from ringlog.client.group.core import GroupCore
from ringlog.client.group.settling import unflushed, unstored
from ringlog.client.waits import Waits

log = logging.getLogger("ringlog.client")

LAST_WORD_MS = 250
"""So long a member that leaves has for its verdicts, however short its time, and as long again to
say goodbye, however they fare: else the group waits for it until its session ends."""

BEGINNINGS_MS = 1_000
"""So long it waits at most until its group has stored where it begins: a leader may be away."""

WaitUntil = Callable[[Callable[[], bool], int], Waits[bool]]


class LastWaits:
    """See the module; a context manager."""

    def __init__(self, wait_until: WaitUntil) -> None:
        self._wait_until = wait_until
        self._cancelled: BaseException | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        if self._cancelled is not None and isinstance(error, Exception | None):
            raise self._cancelled

    def until(self, done: Callable[[], bool], until_ms: int, *, grace_ms: int) -> Waits[bool]:
        """Wait until something is so; False: time was up."""
        while True:
            if self._cancelled is not None:
                until_ms = min(until_ms, monotonic_ms() + grace_ms)
            try:
                return (yield from self._wait_until(done, until_ms))
            except BaseException as error:
                if not is_cancellation(error):
                    raise
                self._cancelled = self._cancelled or error


def last_word(core: GroupCore, waits: LastWaits, until_ms: int) -> Waits[None]:
    """Have the verdicts stored, and leave the group; the lock of the consumer is held."""
    until_ms = max(until_ms - LAST_WORD_MS, monotonic_ms() + LAST_WORD_MS)
    open_ones = partial(unflushed, core.holdings, core.flush(monotonic_ms()))
    yield from waits.until(lambda: not open_ones(), until_ms, grace_ms=LAST_WORD_MS)
    if left := [one for one in open_ones() if one.has_own_verdicts]:
        log.warning("records may come again: %s", unstored(left, core.line.trouble))
    # Else a new group has no offsets: it would show no lag, and count no loss.
    soon_ms = min(until_ms, monotonic_ms() + BEGINNINGS_MS)
    yield from waits.until(lambda: _has_begun(core), soon_ms, grace_ms=0)
    core.member.leave()
    until_ms += LAST_WORD_MS
    yield from waits.until(lambda: core.member.is_out, until_ms, grace_ms=LAST_WORD_MS)


def _has_begun(core: GroupCore) -> bool:
    return all(one.begun or one.is_revoked for one in core.holdings.values())
