"""Counts the messages that idempotent handlers skip, for the log and the worker's reports."""

import logging
from dataclasses import dataclass

from ringlog.client.runtime.signal_safe import RLock

WARN_AFTER = 100
"""So many skips in a row are reported, once for each handler. A crash can cause them too."""
REBUILD_HINT = (
    "to rebuild its results, stop the group, delete them, call forget() on the decorated "
    "function, and reset the group"
)

log = logging.getLogger("ringlog.client")


@dataclass
class _Totals:
    """The messages of all idempotent handlers in this process."""

    skipped: int = 0
    handled: int = 0


totals = _Totals()
_lock = RLock()


class SkipCounter:
    """Counts for one handler."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._in_a_row = 0
        self._has_warned = False

    def add(self, skipped: int, handled: int) -> None:
        """Count the messages of a call."""
        with _lock:
            totals.skipped += skipped
            totals.handled += handled
            self._in_a_row = 0 if handled else self._in_a_row + skipped
            in_a_row = self._in_a_row
            must_warn = in_a_row >= WARN_AFTER and not self._has_warned
            self._has_warned |= must_warn
        if must_warn:
            log.warning(
                "the idempotent handler %r has skipped %d messages in a row as already processed, "
                "as it should after a crash; %s (logged once)",
                self._name,
                in_a_row,
                REBUILD_HINT,
            )
