"""Retention counts from a segment's last append, across crashes, upgrades and restores."""

import errno
import random

import pytest

from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.recovery import open_partition_log
from ringlog.storage.log.segment_times import SEGMENT_TIMES_NAME
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.tools.simulator.disk.files import Call
from tests.faults.crash.log_harness import IDENTITY, KILL, NAME
from tests.fixtures.compaction import KeyedLog

HOUR = 3_600_000
KEEP = 24 * HOUR
CONFIG = LogConfig(retention_ms=KEEP)


class Quiet(KeyedLog):
    """A log with one record, which has an old timestamp and was first seen at one hour."""

    def __init__(self):
        super().__init__(config=CONFIG)
        self.append([(b"k", b"v")])
        assert not self.expires(HOUR)

    def expires(self, now_ms):
        """Run a retention check, and return True if it would delete records."""
        self.log.note_appends(now_ms)
        self.log.roll(now_ms, if_due=True)
        self.flush()
        return self.log.proposed_log_start(now_ms) is not None

    def restart(self, now_ms):
        self.disk = self.disk.image(random.Random(0), KILL)
        root = self.disk.directory()
        directory, marks = root.subdirectory(NAME), DurableMarks.open(root)
        self.log = open_partition_log(directory, marks, IDENTITY, CONFIG, now_ms=now_ms).log

    def assert_expires_at(self, now_ms):
        assert not self.expires(now_ms - 1)
        assert self.expires(now_ms)


@pytest.mark.parametrize("kills", [0, 3])
def test_quiet_log_expires_after_retention_ms(kills):
    quiet = Quiet()
    for now_ms in range(2 * HOUR, (2 + kills) * HOUR, HOUR):
        quiet.restart(now_ms)
        assert not quiet.expires(now_ms)
    quiet.assert_expires_at(HOUR + KEEP)


@pytest.mark.parametrize("change", ["appended before the kill", "upgraded", "file damaged"])
def test_unknown_last_append_counts_from_the_next_check(change):
    quiet = Quiet()
    if change == "upgraded":
        quiet.log.files.directory.unlink(SEGMENT_TIMES_NAME)
    elif change == "file damaged":
        quiet.log.files.directory.open(SEGMENT_TIMES_NAME).truncate(20)
    else:
        quiet.append([(b"k", b"w")])
    quiet.restart(2 * KEEP)
    assert not quiet.expires(2 * KEEP)
    quiet.assert_expires_at(3 * KEEP)


@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize(("overdue_ms", "pause_ms"), [(1000, 1000), (KEEP, HOUR)])
def test_records_that_expired_in_a_backup_are_not_deleted_at_once(is_closed, overdue_ms, pause_ms):
    quiet, now_ms = Quiet(), HOUR + KEEP + overdue_ms
    if is_closed:
        quiet.log.roll(2 * HOUR)
        quiet.flush()
    quiet.restart(now_ms)
    quiet.assert_expires_at(now_ms + pause_ms)


def test_raising_retention_ms_does_not_end_the_pause():
    quiet = Quiet()
    quiet.restart(3 * KEEP)
    quiet.log.config = LogConfig(retention_ms=KEEP + HOUR)
    quiet.assert_expires_at(3 * KEEP + HOUR)


def test_lowering_retention_ms_ends_the_pause():
    quiet = Quiet()
    quiet.restart(2 * KEEP)
    quiet.log.config = LogConfig(retention_ms=HOUR)
    assert quiet.expires(2 * KEEP)


def test_full_disk_does_not_fail_the_check():
    quiet = Quiet()
    quiet.append([(b"k", b"w")])
    quiet.disk.fail(Call.WRITE, code=errno.ENOSPC)
    assert not quiet.expires(2 * HOUR)
    quiet.assert_expires_at(2 * HOUR + KEEP)
