"""Reports a set-up in which the outbox or a store is not exact, but which must keep running."""

import logging

from ringlog._logs import contain_errors
from ringlog.client.network.engine import monotonic_ms

REMINDER_MS = 60_000
_MAX_REMEMBERED = 1_000

log = contain_errors(logging.getLogger("ringlog.outbox"))
_next_ms: dict[str, int] = {}
_logged: set[str] = set()


def report(cause: str, hint: str) -> None:
    """Log an error with its remedy. The same cause is logged at most once a minute."""
    now_ms = monotonic_ms()
    if now_ms < _next_ms.get(cause, now_ms):
        return
    if len(_next_ms) >= _MAX_REMEMBERED:
        _next_ms.clear()
    _next_ms[cause] = now_ms + REMINDER_MS  # first, since a log handler may call `send` itself
    log.error("%s (%s)", cause, hint)


def log_once(level: int, cause: str, hint: str) -> None:
    """Log something that may be intended, once in the life of the process."""
    if cause not in _logged and len(_logged) < _MAX_REMEMBERED:
        _logged.add(cause)  # first, as in `report`
        log.log(level, "%s (%s; logged once)", cause, hint)
