"""Measures how long the data directory's disk takes to answer, also while the broker is idle.

The probe has its own thread and descriptor. On a worker it would also measure the wait for other
jobs, such as calls to ZooKeeper, and blame the disk for them.
"""

import threading
from collections.abc import Callable

from ringlog.client.clock import monotonic

PROBES_PER_TIMEOUT = 20
STANDALONE_PROBES_PER_TIMEOUT = 2
"""No failover waits for a standalone broker's probe, and it often idles on a laptop."""

_clock_s = monotonic  # this module times real I/O


class DiskWait:
    """The time since a thread that uses the disk last got an answer. Any thread may read it."""

    def __init__(self) -> None:
        self._since_s: float | None = None

    def restart(self) -> None:
        """Note that the work has begun, or that one of its calls has returned."""
        self._since_s = _clock_s()

    def end(self) -> None:
        """Note that nothing waits for the disk any more."""
        self._since_s = None

    def elapsed_ms(self) -> int:
        """Return the length of the current wait, or 0 if there is none."""
        since_s = self._since_s
        return 0 if since_s is None else int(1000 * (_clock_s() - since_s))


class DiskProbe:
    """Repeats one small durable write, from its creation until `close`."""

    def __init__(self, write: Callable[[], None], timeout_ms: int, *, is_standalone: bool) -> None:
        probes = STANDALONE_PROBES_PER_TIMEOUT if is_standalone else PROBES_PER_TIMEOUT
        self._interval_s = timeout_ms / probes / 1000
        self._slow_ms = timeout_ms / PROBES_PER_TIMEOUT
        self._write = write
        self._wait = DiskWait()
        self._last_ms = 0
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="ringlog-disk-probe", daemon=True)
        self._thread.start()

    def wait_ms(self) -> int:
        """Return how long the last write took, or the running one if that has taken longer."""
        return max(self._wait.elapsed_ms(), self._last_ms)

    def close(self) -> None:
        """Stop the thread, after the write that it has begun."""
        self._closing.set()
        self._thread.join()

    def _run(self) -> None:
        # A slow write is repeated at once, so that one hiccup does not pass for a lasting one.
        while not self._closing.wait(0 if self._last_ms >= self._slow_ms else self._interval_s):
            self._wait.restart()
            self._write()
            self._last_ms = self._wait.elapsed_ms()
            self._wait.end()
