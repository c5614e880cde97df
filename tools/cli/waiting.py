"""Report on standard error why a command has stalled.

The command supplies a token that changes whenever it makes progress, and a function that returns
the reason for a stall. Each reason is printed once until there is progress again. Reasons that
differ only in their numbers, such as a count of free bytes, are treated as the same.
"""

import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ringlog.tools.cli.output import say

STALL_S = 3.0
"""Seconds without progress before a stall is reported."""

POLL_INTERVAL_S = 0.5
_NUMBER = re.compile(r"\d+")


class StallDetector:
    """Decides when to report a stall. The caller supplies the time."""

    def __init__(self) -> None:
        self._token: object = None
        self._since_s = 0.0
        self._last_reason = ""

    def check(self, token: object, reason: Callable[[], str], now_s: float) -> str:
        """Return the message to print now, or "" if there is none.

        Args:
            token: A value that changes with each step of progress, or None if nothing is pending.
            reason: Returns the reason for the stall, or "" if unknown. Called only during a stall.
            now_s: Monotonic time in seconds.
        """
        if token is None or token != self._token:
            self._token, self._since_s, self._last_reason = token, now_s, ""
            return ""
        if now_s - self._since_s < STALL_S:
            return ""
        text = " ".join(reason().split())
        without_numbers = _NUMBER.sub("", text)
        if not text or without_numbers == self._last_reason:
            return ""
        self._last_reason = without_numbers
        return f"waiting: {text}"


@contextmanager
def report_stalls(token: Callable[[], object], reason: Callable[[], str]) -> Iterator[None]:
    """Report stalls while the block runs. `token` and `reason` are called on another thread."""
    ended = threading.Event()

    def watch() -> None:
        detector = StallDetector()
        while not ended.wait(POLL_INTERVAL_S):
            line = detector.check(token(), reason, time.monotonic())
            if line and not ended.is_set():
                say(line)

    thread = threading.Thread(target=watch, name="ringlog-waiting", daemon=True)
    thread.start()
    try:
        yield
    finally:
        # Do not join the thread: it may be blocked on an unresponsive broker.
        ended.set()
