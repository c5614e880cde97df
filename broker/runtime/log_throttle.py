"""Rate limiting for log lines that clients or other brokers can trigger.

At most `burst` lines of each kind are logged per `interval_ms`. The number of suppressed lines is
logged with the next line that gets through.

Pass untrusted text through `escaped` and as a `%s` argument, so that a client cannot inject lines
or control codes into the log.
"""

import logging

from ringlog.client.runtime.log_throttle import LogThrottle

MAX_TEXT = 200


def escaped(text: object) -> str:
    """Return untrusted text as printable ASCII, truncated to `MAX_TEXT` characters."""
    full = ascii(text)
    return full if len(full) <= MAX_TEXT else f"{full[:MAX_TEXT]}..."


class LimitedLog:
    """A logger with a rate limit per kind of line. A kind must never come from untrusted input."""

    def __init__(
        self, logger: logging.Logger, *, burst: int = 5, interval_ms: int = 10_000
    ) -> None:
        self._logger = logger
        self._throttle = LogThrottle(every_ms=interval_ms, at_once=burst)

    def log(self, kind: str, level: int, now_ms: int, text: str, *values: object) -> None:
        """Log `text % values` unless `kind` is over its rate limit. `now_ms` is monotonic."""
        # Lines below the log level count neither towards the limit nor as suppressed.
        if not self._logger.isEnabledFor(level) or not self._take(kind, now_ms):
            return
        self._logger.log(level, text, *values)

    def failure(self, kind: str, error: BaseException, now_ms: int, text: str) -> None:
        """Log `text` with the traceback of `error`, unless `kind` is over its rate limit."""
        if self._take(kind, now_ms):
            self._logger.error(text, exc_info=error)

    def _take(self, kind: str, now_ms: int) -> bool:
        count = self._throttle.count(kind, now_ms)
        if count > 1:
            self._logger.warning("suppressed %d more log lines (%s)", count - 1, kind)
        return count > 0
