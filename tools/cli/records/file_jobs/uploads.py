"""Find out whether a delivery is still being uploaded. scp and SFTP write under the final name."""

import os
import stat
import sys
import time
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from ringlog.tools.cli.records.file_jobs.snapshots import Snapshot

RECENT_S = 60
"""For this long after its last change, a file may have a writer that is not seen."""


class Uploads:
    """The writers of one listing of the files."""

    def is_running(self, file: Snapshot) -> bool:
        """Return True if a file is open for writing, or has grown since it was listed."""
        # In this order, an upload that ends between the two checks is seen by the second.
        if os.path.realpath(file.file.path) in self._open_for_writing:
            return True
        try:
            status = Path(file.file.path).stat()
        except FileNotFoundError:
            return False
        return os.path.samestat(status, file.status) and status.st_size > file.status.st_size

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


def may_have_unseen_writer(file: Snapshot) -> bool:
    """Return True for a recent file whose writer may be hidden: another user, or off Linux, any."""
    may_be_hidden = sys.platform != "linux" or file.status.st_uid != os.geteuid()
    return may_be_hidden and age_s(file) < RECENT_S


def age_s(file: Snapshot) -> float:
    """Return the time since a file was last modified."""
    return time.time() - file.status.st_mtime


def _entries(folder: str) -> list[os.DirEntry[str]]:
    with suppress(OSError), os.scandir(folder) as entries:
        return list(entries)
    return []
