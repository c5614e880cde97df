"""Decide when a service restarts its process, because it seems to hold a dead connection.

A connection that a module has opened at its import stays closed after the server has restarted, and
raises the same errors as a server that is down. Only a new process can tell the two apart.
"""

import time

from ringlog.client.group.failures.causes import ErrorClasses
from ringlog.client.group.failures.database_codes import Meaning, meaning_of
from ringlog.tools.cli.worker.held_connections import is_from_held_connection

FIRST_WAIT_S = 60.0
QUIET_S = 60.0
"""After this time without a driver's error, the next one begins the wait anew."""
FORGET_S = 900.0
"""After this time, it begins a new outage. A waiting record is retried more often than that."""


class DeadConnection:
    """Follows the errors of a worker's function. Any thread may report them."""

    def __init__(self, restarts: int, pause_on: ErrorClasses) -> None:
        """`restarts` is how often this outage has restarted the process."""
        self.restarts = restarts
        self._pause_on = pause_on
        self._since_s: float | None = None
        self._last_s = time.monotonic()

    def note(self, error: Exception) -> None:
        """Note a failed call. A database that reports a timeout is still connected."""
        if meaning_of(error) is Meaning.TIMEOUT or not is_from_held_connection(
            error, self._pause_on
        ):
            return
        now_s = time.monotonic()
        if now_s > self._last_s + FORGET_S:
            self.restarts = 0
        if now_s > self._last_s + QUIET_S or self._since_s is None:
            self._since_s = now_s
        self._last_s = now_s

    @property
    def is_due(self) -> bool:
        """Whether the errors have lasted for a minute, which doubles with each restart."""
        now_s = time.monotonic()
        if self._since_s is None or now_s > self._last_s + QUIET_S:
            return False
        return now_s >= self._since_s + FIRST_WAIT_S * (1 << self.restarts)
