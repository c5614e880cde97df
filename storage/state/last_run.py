"""The `last-run` file, which tells a starting broker whether the previous one stopped cleanly.

A clean shutdown writes a digest of the durable marks to the file, and a start empties it. The
digest reveals a run by an older version or an offline tool in between, since those write marks but
do not know this file.

`crash-count` holds the number of crashes after which sole replicas could resume their terms. It
outlasts a clean shutdown, because an idle replica has not skipped its terms yet.
See "Restarting a sole replica" in docs/internals/replication.md.
"""

import contextlib
import enum
from typing import Final, NamedTuple

import msgspec

from ringlog.storage.errors import DamagedState, DiskFull, FileMissing, ReadFailed
from ringlog.storage.fs.interface import FAILED_FLUSH_NAME, Directory
from ringlog.storage.fs.state_file import read_state, write_state
from ringlog.storage.state.durable_marks import DurableMarks

LAST_RUN_NAME: Final = "last-run"
CRASH_COUNT_NAME: Final = "crash-count"
CRASH_COUNT_FORMAT: Final = 1
MAX_CRASH_COUNT: Final = 1000
"""Limits the terms that a crash skips, since a term has only 31 bits."""


class LastRun(enum.Enum):
    """How the previous process left a data directory."""

    CLEAN = enum.auto()
    """It flushed and closed every log."""
    UNCLEAN = enum.auto()
    """It crashed, or this is a copy taken while it ran. It may have followed a clean shutdown."""
    INTACT = enum.auto()
    """As `UNCLEAN`, but this one log needed no recovery, and the crash has been counted."""
    UNKNOWN = enum.auto()
    """No clean shutdown has ever been recorded."""


def _take_last_run(directory: Directory, marks: DurableMarks) -> LastRun:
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


class _CrashCount(msgspec.Struct):
    count: int


class RunStart(NamedTuple):
    """What a starting broker knows about the files of the last one."""

    last_run: LastRun
    is_flushed: bool
    """Whether everything that it wrote is durable."""
    earlier_crashes: int

    def for_log(self, *, is_first_open: bool, is_clean: bool, is_intact: bool) -> LastRun:
        """Return how one log was left, given what opening it has found."""
        if is_first_open and self.last_run is LastRun.CLEAN and is_clean:
            return LastRun.CLEAN
        if self.last_run is LastRun.CLEAN:
            return LastRun.UNCLEAN
        if is_first_open and self.is_flushed and is_intact:
            return LastRun.INTACT
        return self.last_run


def begin_run(directory: Directory, marks: DurableMarks, *, sync_all: bool) -> RunStart:
    """Find out how the last run ended, and durably note that a new one has begun.

    With `sync_all`, one flush of the file system after a crash replaces several for each log.

    Raises:
        LogDirFailed: A write or flush failed.
    """
    last_run = _take_last_run(directory, marks)
    try:
        crashes = read_state(
            directory, CRASH_COUNT_NAME, _CrashCount, format=CRASH_COUNT_FORMAT
        ).count
    except FileMissing:
        crashes = 0
    except DamagedState, ReadFailed:
        crashes = MAX_CRASH_COUNT
    if last_run is LastRun.CLEAN:
        return RunStart(last_run, is_flushed=True, earlier_crashes=crashes)
    if sync_all and crashes < MAX_CRASH_COUNT and directory.sync_all():
        with contextlib.suppress(DiskFull):
            counted = _CrashCount(crashes + 1)
            write_state(directory, CRASH_COUNT_NAME, counted, format=CRASH_COUNT_FORMAT)
            return RunStart(LastRun.UNCLEAN, is_flushed=True, earlier_crashes=crashes)
    last_run = LastRun.UNCLEAN if crashes else last_run
    return RunStart(last_run, is_flushed=False, earlier_crashes=crashes)


def end_run(directory: Directory, marks: DurableMarks) -> None:
    """Record a clean shutdown, after every log has been flushed and closed.

    Raises:
        DiskFull: There is no space. The next start treats the shutdown as unclean.
        LogDirFailed: A write or flush failed.
    """
    marks.flush()
    if directory.exists(FAILED_FLUSH_NAME):
        directory.unlink(FAILED_FLUSH_NAME)
    file = directory.open(LAST_RUN_NAME, create=True)
    try:
        # The file's name must be durable before its contents allow a term to be resumed.
        directory.sync()
        file.pwrite([marks.digest()], 0)
        file.sync()
    finally:
        file.close()
