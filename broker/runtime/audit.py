"""The audit log: failed logins, denied requests and administrative actions.

Each entry is one line of ASCII JSON on the logger `ringlog.audit`, whatever the broker's log level.
Text is escaped and truncated, so a client cannot forge an entry or make it large.

Successful actions are always logged. Anyone can cause failures, so they are limited for each source
and in total. The next entry of the same kind says how many were suppressed.
"""

import json
import logging
from collections import Counter
from collections.abc import Callable, Mapping

import msgspec

from ringlog.client.runtime.log_throttle import LogThrottle

INTERVAL_MS = 10_000
FAILURES_PER_SOURCE = 5
"""Entries of one kind in each interval, for one address or user."""

FAILURES_IN_TOTAL = 50
MAX_TEXT = 300
MAX_ITEMS = 20
MAX_DEPTH = 3

_log = logging.getLogger("ringlog.audit")
_log.setLevel(logging.INFO)


class AuditLog:
    """Writes audit entries and counts the failures. Not thread-safe."""

    def __init__(self, monotonic_ms: Callable[[], int]) -> None:
        self.failed_logins: Counter[str] = Counter()
        """By listener, including those whose entries were suppressed."""
        self.denied_requests = 0
        self._monotonic_ms = monotonic_ms
        self._by_source = LogThrottle(every_ms=INTERVAL_MS, at_once=FAILURES_PER_SOURCE)
        self._in_total = LogThrottle(every_ms=INTERVAL_MS, at_once=FAILURES_IN_TOTAL)
        self._suppressed: Counter[str] = Counter()
        self._polled_ms: dict[tuple[str, str], int] = {}

    def login_failed(self, listener: str, address: str, reason: str, user: str = "") -> None:
        """Record a failed login from an IP address. `user` is the name it claimed, if any."""
        self.failed_logins[listener] += 1
        fields = {"user": user, "listener": listener, "address": address, "reason": reason}
        self._write_failure("login_failed", address, fields)

    def denied(self, user: str, operation: str, resource: str) -> None:
        """Record that the ACLs refused a request."""
        self.denied_requests += 1
        fields = {"user": user, "operation": operation, "resource": resource}
        self._write_failure("denied", user, fields)

    def action(
        self, user: str, action: str, details: Mapping[str, object], error: str | None
    ) -> None:
        """Record an administrative action and its outcome. `details` must not hold secrets."""
        fields = {"user": user, "action": action, "details": details, "outcome": error or "ok"}
        if error is None:
            _write(logging.INFO, {"event": "action", **fields})
        else:
            self._write_failure("action", user, fields)

    def is_repeat(self, user: str, request: str) -> bool:
        """Return True if a client sends a request again, as it does while it waits for it."""
        now_ms = self._monotonic_ms()
        recent = {key: ms for key, ms in self._polled_ms.items() if now_ms < ms + INTERVAL_MS}
        self._polled_ms = recent | {(user, request): now_ms}
        return (user, request) in recent

    def _write_failure(self, event: str, source: str, fields: Mapping[str, object]) -> None:
        now_ms = self._monotonic_ms()
        if self._by_source.count((event, source), now_ms) and self._in_total.count(event, now_ms):
            entry = {"event": event, **fields}
            if suppressed := self._suppressed.pop(event, 0):
                entry["suppressed"] = suppressed
            _write(logging.WARNING, entry)
        else:
            self._suppressed[event] += 1


def _write(level: int, entry: Mapping[str, object]) -> None:
    fields = {name: _bounded(value, MAX_DEPTH) for name, value in entry.items()}
    _log.log(level, "%s", json.dumps(fields), extra={"audit": fields})


def _bounded(value: object, depth: int) -> object:
    """Return `value` as JSON data of limited size. Bytes are left out, since they may be keys."""
    if value is None or isinstance(value, int | float):
        return value
    if isinstance(value, str):
        return value if len(value) <= MAX_TEXT else f"{value[:MAX_TEXT]}..."
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    if depth and isinstance(value, Mapping):
        items = list(value.items())
        kept = {_bounded(str(key), 0): _bounded(one, depth - 1) for key, one in items[:MAX_ITEMS]}
        return kept | ({"...": len(items) - MAX_ITEMS} if len(items) > MAX_ITEMS else {})
    if depth and isinstance(value, list | tuple):
        rest = [f"and {len(value) - MAX_ITEMS} more"] if len(value) > MAX_ITEMS else []
        return [_bounded(one, depth - 1) for one in value[:MAX_ITEMS]] + rest
    return "..."
