"""The backup's threads and clocks. The simulator replaces them, to run one thread at a time."""

import secrets
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol


class Event(Protocol):
    """What the backup uses of `threading.Event`."""

    def set(self) -> None:
        """Set the flag, and wake the threads that wait."""

    def clear(self) -> None:
        """Reset the flag."""

    def is_set(self) -> bool:
        """Return the flag."""

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for the flag, and return it."""


class Condition(AbstractContextManager[object, None], Protocol):
    """What the backup uses of `threading.Condition`."""

    def wait_for(self, predicate: Callable[[], bool]) -> bool:
        """Wait until the predicate is true."""

    def notify_all(self) -> None:
        """Wake the threads that wait."""


class Threads:
    """Real threads in real time."""

    def start(self, name: str, work: Callable[[], None]) -> threading.Thread:
        """Call `work` on a new thread."""
        # An executor's threads would keep the process from exiting while a store hangs.
        thread = threading.Thread(target=work, name=name, daemon=True)
        thread.start()
        return thread

    def event(self) -> Event:
        """Return a new event."""
        return threading.Event()

    def condition(self) -> Condition:
        """Return a new condition variable."""
        return threading.Condition()

    def now_ms(self) -> int:
        """Return the Unix time."""
        return time.time_ns() // 1_000_000

    def monotonic_s(self) -> float:
        """Return the time by which threads wait."""
        return time.monotonic()

    def unique_id(self) -> str:
        """Return an id that no other process has."""
        return secrets.token_hex(8)
