"""The `last-run` file, which tells a starting broker whether the previous one stopped cleanly.

A clean shutdown writes a digest of the durable marks to the file, and a start empties it. The
digest reveals a run by an older version or an offline tool in between, since those write marks but
do not know this file.
"""

import enum
from typing import Final

from ringlog.storage.errors import ReadFailed
from ringlog.storage.fs.interface import Directory
from ringlog.storage.state.durable_marks import DurableMarks

LAST_RUN_NAME: Final = "last-run"


class LastRun(enum.Enum):
    """How the previous process left a data directory."""

    CLEAN = enum.auto()
    """It flushed and closed every log."""
    UNCLEAN = enum.auto()
    """It crashed, or this is a copy taken while it ran. It may have followed a clean shutdown."""
    UNKNOWN = enum.auto()
    """No clean shutdown has ever been recorded."""


def begin_run(directory: Directory, marks: DurableMarks) -> LastRun:
    """Return how the last run ended, and durably note that a new one has begun.

    Raises:
        LogDirFailed: The file cannot be emptied.
    """
    if not directory.exists(LAST_RUN_NAME):
        return LastRun.UNKNOWN
    file, digest = directory.open(LAST_RUN_NAME), marks.digest()
    try:
        try:
            is_clean = file.pread(len(digest), 0) == digest
        except ReadFailed:
            is_clean = False
        file.truncate(0)
        file.sync()
    finally:
        file.close()
    return LastRun.CLEAN if is_clean else LastRun.UNCLEAN


def end_run(directory: Directory, marks: DurableMarks) -> None:
    """Record a clean shutdown, after every log has been flushed and closed.

    Raises:
        DiskFull: There is no space. The next start treats the shutdown as unclean.
        LogDirFailed: A write or flush failed.
    """
    marks.flush()
    file = directory.open(LAST_RUN_NAME, create=True)
    try:
        # The file's name must be durable before its contents allow a term to be resumed.
        directory.sync()
        file.pwrite([marks.digest()], 0)
        file.sync()
    finally:
        file.close()
