"""Describe the environment of a benchmark run: software versions, load and file system."""

import os
import platform
import re
import tempfile
from pathlib import Path

import zmq

from ringlog import __version__
from ringlog.storage.portable import IN_MEMORY, file_system_type


def facts(folder: Path | None) -> dict[str, object]:
    """Return the environment fields of `--json` for a run in `folder` (None: the temp dir)."""
    return {
        "ringlog_version": __version__,
        "python": platform.python_version(),
        "libzmq": zmq.zmq_version(),
        "kernel": platform.release(),
        "cores": len(os.sched_getaffinity(0)),
        "processor": _processor(),
        "load_average": os.getloadavg()[0],
        "file_system": file_system(folder),
    }


def _processor() -> str:
    found = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    return found[1] if found else platform.machine()


def stolen_cpu_s() -> float:
    """Return how long, since boot, the average core of this virtual machine waited for its host."""
    with Path("/proc/stat").open() as lines:
        steal_ticks = int(next(lines).split()[8])
    return steal_ticks / os.sysconf("SC_CLK_TCK") / os.sysconf("SC_NPROCESSORS_ONLN")


def with_load_average(title: str) -> str:
    """Return `title` with the one-minute load average appended."""
    return f"{title}; load average {os.getloadavg()[0]:.1f}"


def caveat(folder: Path | None) -> str | None:
    """Return a warning if `folder` is on an in-memory file system, else None."""
    if (kind := file_system(folder)) not in IN_MEMORY:
        return None
    return (
        f"{folder or tempfile.gettempdir()} is in memory ({kind}), so flushes do "
        "nothing and all reads are cached; use --data-dir to choose a directory on a "
        "disk"
    )


def file_system(folder: Path | None) -> str | None:
    """Return the file system type of `folder`, such as `ext4`, or None if it is unknown."""
    return file_system_type(folder or tempfile.gettempdir()) or None
