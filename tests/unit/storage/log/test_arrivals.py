"""A log never dates a record later than it arrived, whatever a crash or a copy has lost."""

from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.fixtures.compaction import KeyedLog

HOUR_MS = 3_600_000


def batch_at(offset):
    """Return a backfilled record, whose timestamp says nothing about its arrival."""
    return encode_batch([b"x"], keys=[b"k"], timestamps=[5], base_offset=offset)


def append(one, now_ms):
    batch = batch_at(one.log.end.offset)
    one.log.append(batch, read_header(batch), leader_epoch=1, now_ms=now_ms)
    one.flush()


def copy(leader, follower, now_ms):
    start, end = follower.log.end.offset, leader.log.end.offset
    age = leader.log.age_of(start, end)
    for batch in map(batch_at, range(start, end)):
        follower.log.append_copy(batch, read_header(batch), age, leader_epoch=1, now_ms=now_ms)
    follower.flush()


def restarted(one, now_ms):
    again = KeyedLog(one.crashed(CrashMode.KILL))
    again.log.resume_retention(now_ms)
    return again


def times_of(one):
    return [one.log.arrivals.time_of(offset) for offset in range(one.log.end.offset)]


def test_records_after_the_last_save_count_from_that_save():
    one = KeyedLog()
    append(one, 10_000)
    one.log.note_appends(20_000)
    append(one, 30_000)
    assert times_of(restarted(one, HOUR_MS)) == [10_000, 20_000]


def test_a_replica_that_catches_up_after_a_crash_takes_the_leaders_times():
    leader, follower = KeyedLog(), KeyedLog()
    for one in (leader, follower):
        append(one, 10_000)
    for now_ms in (20_000, 30_000, 40_000):
        append(leader, now_ms)
    leader.log.note_appends(50_000)
    follower = restarted(follower, HOUR_MS)
    copy(leader, follower, HOUR_MS)
    assert times_of(follower) == [None, 20_000, 30_000, 40_000]
    assert times_of(restarted(follower, 2 * HOUR_MS)) == times_of(follower)
