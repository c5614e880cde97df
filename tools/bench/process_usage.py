"""Read the CPU time, memory use and open files of a process on Linux.

Source: proc(5), clock_getcpuclockid(3).
"""

import ctypes
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_PROC = Path("/proc")
_libc = ctypes.CDLL(None)


class Usage(NamedTuple):
    """A sample of one process's resource use."""

    cpu_s: float
    """User and system CPU seconds of all threads since the process started."""
    rss_bytes: int


def usage_of(pid: int) -> Usage:
    """Sample the resource use of a process. Raises OSError if the process does not exist."""
    pages = resident_pages((_PROC / str(pid) / "statm").read_text())
    return Usage(_cpu_s(pid), pages * os.sysconf("SC_PAGE_SIZE"))


def _cpu_s(pid: int) -> float:
    """Read the process's CPU clock. The 10 ms ticks in `/proc` are too coarse for short runs."""
    clock = ctypes.c_int()
    if problem := _libc.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(problem, os.strerror(problem))
    return time.clock_gettime(clock.value)


def peak_rss_bytes(pid: int) -> int:
    """Return the most memory that a process has had resident since it started."""
    status = (_PROC / str(pid) / "status").read_text()
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])


def read_bytes_of(pid: int) -> int:
    """Return the bytes that a process has read from files, whether or not they were cached."""
    counters = (_PROC / str(pid) / "io").read_text()
    return int(counters.partition("rchar:")[2].split()[0])


def open_files_of(pid: int) -> int:
    """Count a process's open file descriptors. Raises OSError if they cannot be listed."""
    return sum(1 for _ in (_PROC / str(pid) / "fd").iterdir())


def threads_of(pid: int) -> int:
    """Count a process's threads, including native ones."""
    return sum(1 for _ in (_PROC / str(pid) / "task").iterdir())


def resident_pages(statm: str) -> int:
    """Parse the resident page count from the contents of `/proc/PID/statm`."""
    return int(statm.split()[1])


def tree_cpu_s(pid: int) -> float:
    """Return the CPU seconds used by a process and all its running descendants."""
    children: set[int] = set()
    for thread in (_PROC / str(pid) / "task").iterdir():
        with suppress(OSError):  # the thread has just exited
            children.update(map(int, (thread / "children").read_text().split()))
    total_s = usage_of(pid).cpu_s
    for child in children:
        with suppress(OSError):
            total_s += tree_cpu_s(child)
    return total_s
