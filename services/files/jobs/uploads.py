"""Find out whether a delivery is still being uploaded. scp and SFTP write under the final name."""

import os
import signal
import stat
import sys
import time
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from ringlog.services.files.jobs.snapshots import Snapshot
from ringlog.storage.portable import file_system_type

if sys.platform == "linux":
    import fcntl

RECENT_S = 60
"""For this long after its last change, a file may have a writer that is not seen."""

_SHARES = ("nfs", "cifs", "smb", "ceph", "9p", "virtiofs", "fuse.")
"""How the types of the file systems begin whose writers may be on other machines."""


class Uploads:
    """The writers of one listing of the files."""

    def __init__(self) -> None:
        self._file_systems: dict[int, str] = {}
        """The type of each device's file system."""

    def is_running(self, file: Snapshot) -> bool:
        """Return True if a file is open for writing, or has grown since it was listed."""
        # In this order, an upload that ends between the two checks is seen by the second.
        if os.path.realpath(file.file.path) in self._open_for_writing:
            return True
        # A share also refuses a lease on a file that nobody writes.
        if not self._is_on_share(file) and _refuses_read_lease(file):
            return True
        try:
            status = Path(file.file.path).stat()
        except FileNotFoundError:
            return False
        return os.path.samestat(status, file.status) and status.st_size > file.status.st_size

    def may_have_unseen_writer(self, file: Snapshot) -> bool:
        """Return True for a recent file whose writer `is_running` may have missed."""
        may_be_hidden = (
            sys.platform != "linux" or file.status.st_uid != os.geteuid() or self._is_on_share(file)
        )
        return may_be_hidden and age_s(file) < RECENT_S

    def _is_on_share(self, file: Snapshot) -> bool:
        device = file.status.st_dev
        if device not in self._file_systems:
            self._file_systems[device] = file_system_type(file.file.path)
        return self._file_systems[device].startswith(_SHARES)

    @cached_property
    def _open_for_writing(self) -> set[str]:
        """The paths that Linux shows: those of this user's processes, and for root, of all."""
        paths = set()
        for process in _entries("/proc"):
            for link in _entries(f"{process.path}/fd") if process.name.isdecimal() else ():
                with suppress(OSError):  # it has been closed
                    # The link has the mode of the descriptor. Following it could hang on a mount.
                    if link.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:
                        paths.add(str(Path(link.path).readlink()))
        return paths


def _refuses_read_lease(file: Snapshot) -> bool:
    """Return True if Linux refuses a lease on a file, which it does while anyone can write to it.

    This finds the writers that /proc hides even from their own user: OpenSSH's SFTP server, and
    processes in other containers. Only the file's owner and root may ask.
    """
    if sys.platform == "linux":
        with suppress(OSError), Path(file.file.path).open("rb", buffering=0) as stream:
            # A writer that comes before the file is closed causes a signal. SIGIO would kill us.
            fcntl.fcntl(stream, fcntl.F_SETSIG, signal.SIGURG)
            try:
                fcntl.fcntl(stream, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            except BlockingIOError:
                return os.path.samestat(os.fstat(stream.fileno()), file.status)
    return False


def age_s(file: Snapshot) -> float:
    """Return the time since a file was last modified."""
    return time.time() - file.status.st_mtime


def _entries(folder: str) -> list[os.DirEntry[str]]:
    with suppress(OSError), os.scandir(folder) as entries:
        return list(entries)
    return []
