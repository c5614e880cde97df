"""Spare the garbage collector the scans that can free nothing.

The objects that a poll deserializes all stay alive until their calls. Collections during the poll
would only move them to the older generations, and so cause one full collection after another.

The threshold is restored after each poll, so it applies to a handler's cycles as usual. It is a
setting of the whole process, so only a process that ringlog owns may change it.
"""

import gc
from collections.abc import Iterator
from contextlib import contextmanager

POSTPONED_THRESHOLD = 100_000
"""This limits the garbage if a deserializer makes cycles, or hangs while other threads do."""

_is_tuned = False


@contextmanager
def tuned() -> Iterator[None]:
    """Enable `postpone`, and keep the imported modules out of the collections during the block."""
    global _is_tuned  # noqa: PLW0603 the collector is global too
    gc.collect()  # or else the garbage of the imports would stay
    gc.freeze()
    _is_tuned = True
    try:
        yield
    finally:
        _is_tuned = False
        gc.unfreeze()  # the exit must finalize a module's objects, as it usually does


def postpone() -> int:
    """Raise the threshold inside `tuned`, and return the argument for `resume`."""
    if not _is_tuned:
        return 0
    threshold = gc.get_threshold()[0]
    # Another thread's poll may have raised it, and then restores it. Zero means no collections.
    if not 0 < threshold < POSTPONED_THRESHOLD:
        return 0
    gc.set_threshold(POSTPONED_THRESHOLD)
    return threshold


def resume(threshold: int) -> None:
    """Undo `postpone`, unless the application has set its own threshold meanwhile."""
    if threshold and gc.get_threshold()[0] == POSTPONED_THRESHOLD:
        gc.set_threshold(threshold)
