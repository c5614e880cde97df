"""Log lines that peers can cause, bounded in number.

Owns what is said in their place. Must not know what is logged, nor how it is counted
(`client.runtime.log_throttle`). Untrusted text goes in as an argument of `%s` wrapped in `escaped`,
so that no peer
can write lines or control codes into the log.

Invariants:
    L1  At most `burst` lines per kind in `interval_ms`; what was left out is counted and said
        with the next line that is let through.
"""

import logging

from ringlog.client.runtime.log_throttle import Pace

MAX_TEXT = 200


def escaped(text: object) -> str:
    """Printable ASCII for untrusted text, cut at `MAX_TEXT` characters."""
    full = ascii(text)
    return full if len(full) <= MAX_TEXT else f"{full[:MAX_TEXT]}..."


class LimitedLog:
    """A logger with a budget per kind of line. Kinds are our own words, never a peer's."""

    def __init__(
        self, logger: logging.Logger, *, burst: int = 5, interval_ms: int = 10_000
    ) -> None:
        self._logger = logger
        self._pace = Pace(every_ms=interval_ms, at_once=burst)

    def log(self, kind: str, level: int, now_ms: int, text: str, *values: object) -> None:
        """Log `text % values` unless `kind` has used its budget. `now_ms` is monotonic."""
        # What nobody would see takes nothing of the budget, and is not missed.
        if not self._logger.isEnabledFor(level) or not self._take(kind, now_ms):
            return
        self._logger.log(level, text, *values)

    def failure(self, kind: str, error: BaseException, now_ms: int, text: str) -> None:
        """Log `text` with the traceback of `error`, within the budget of `kind`."""
        if self._take(kind, now_ms):
            self._logger.error(text, exc_info=error)

    def _take(self, kind: str, now_ms: int) -> bool:
        count = self._pace.count(kind, now_ms)
        if count > 1:
            self._logger.warning("%d more lines about %s were left out", count - 1, kind)
        return count > 0
