"""What a figure depends on beside ringlog: versions, the load, and the file system of the run.

Owns how they are found out and named. Must not know what is measured.

Source: proc_pid_mountinfo(5).
"""

import os
import platform
import tempfile
from pathlib import Path

import zmq

from ringlog import __version__

MOUNTS = Path("/proc/self/mountinfo")
IN_MEMORY = ("tmpfs", "ramfs")


def facts(folder: Path | None) -> dict[str, object]:
    """For `--json`, of a run in `folder` (None: the temporary one) that has just ended."""
    return {
        "ringlog_version": __version__,
        "python": platform.python_version(),
        "libzmq": zmq.zmq_version(),
        "kernel": platform.release(),
        "load_average": os.getloadavg()[0],
        "file_system": file_system(folder),
    }


def at_load(title: str) -> str:
    """`title` with the load of the last minute."""
    return f"{title}; load average {os.getloadavg()[0]:.1f}"


def caveat(folder: Path | None) -> str | None:
    """Why the figures of a run in `folder` are not what their titles say; None: they are."""
    if (kind := file_system(folder)) not in IN_MEMORY:
        return None
    return (
        f"{folder or tempfile.gettempdir()} is in memory ({kind}): a flush does nothing there, "
        "and no read is cold (for figures of a disk name a folder on one: --data-dir)"
    )


def file_system(folder: Path | None) -> str | None:
    """Its type, as `ext4`; None where no mount has the device of `folder`."""
    try:
        device = (folder or Path(tempfile.gettempdir())).stat().st_dev
        mounts = MOUNTS.read_text(errors="replace").splitlines()
    except OSError:
        return None
    for mount in mounts:
        place, _, source = mount.partition(" - ")
        if place.split(" ")[2:3] == [f"{os.major(device)}:{os.minor(device)}"]:
            return source.split(" ")[0]
    return None
