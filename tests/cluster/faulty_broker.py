"""Run a broker with an offset wall clock, slow flushes, or flushes that do nothing.

Run this file as a program with the arguments `FILE broker --id 1 ...`. FILE holds a `BrokerFaults`
value as JSON and is polled while the broker runs. If it is missing, no faults are injected. The
broker code is unmodified: `time.time_ns`, `os.fsync`, `os.fdatasync` and `os.pwrite` are patched
before it starts.
"""

import fcntl
import json
import os
import sys
import threading
import time
from pathlib import Path
from typing import NamedTuple


class BrokerFaults(NamedTuple):
    """The faults to inject into one broker."""

    clock_ms: int = 0
    """The offset added to the wall clock."""
    flush_ms: int = 0
    """The delay added to each flush."""
    skip_flush: bool = False
    """If true, flushes report success without doing anything."""


POLL_INTERVAL_S = 0.02


def write(path: Path, faults: BrokerFaults) -> None:
    """Atomically replace a broker's fault file. The broker picks it up within about 20 ms."""
    new = path.with_suffix(".new")
    new.write_text(json.dumps(faults))
    new.replace(path)


def _read(path: Path) -> BrokerFaults:
    return BrokerFaults(*json.loads(path.read_text())) if path.exists() else BrokerFaults()


def _patch_system_calls(path: Path) -> None:
    now = _read(path)

    def follow() -> None:
        nonlocal now
        while True:
            pause.wait(POLL_INTERVAL_S)
            now = _read(path)

    pause = threading.Event()
    threading.Thread(target=follow, daemon=True).start()
    true_time_ns, true_fdatasync, true_fsync = time.time_ns, os.fdatasync, os.fsync
    true_pwrite = os.pwrite

    def time_ns() -> int:
        return true_time_ns() + now.clock_ms * 1_000_000

    def fdatasync(fd: int) -> None:
        pause.wait(now.flush_ms / 1000)
        if not now.skip_flush:
            true_fdatasync(fd)

    def fsync(fd: int) -> None:
        pause.wait(now.flush_ms / 1000)
        if not now.skip_flush:
            true_fsync(fd)

    def pwrite(fd, data, position):
        if now.flush_ms and fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DSYNC:  # the journal's flush
            pause.wait(now.flush_ms / 1000)
        return true_pwrite(fd, data, position)

    if now.skip_flush:
        del os.O_DIRECT  # the journal then calls fdatasync too
    os.pwrite = pwrite
    time.time_ns = time_ns
    os.fdatasync = fdatasync  # type: ignore[assignment]  # the wrapper takes only descriptors
    os.fsync = fsync  # type: ignore[assignment]  # as above


if __name__ == "__main__":
    _patch_system_calls(Path(sys.argv.pop(1)))
    from ringlog.tools.cli import main

    sys.exit(main())
