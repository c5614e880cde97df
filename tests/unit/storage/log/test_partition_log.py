"""`PartitionLog`: positions, rolling, retention and the log start."""

import dataclasses
import random

import pytest

from ringlog.client.producer.config import MAX_IN_FLIGHT
from ringlog.storage.errors import OffsetOutOfRange
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.producer_replay import ROLL_SNAPSHOT_NAME
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.types import LeaderEpoch, Offset, Position
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.faults.crash.log_harness import CONFIG, KILL, NAME, Harness, replay


def started(config: LogConfig = CONFIG) -> Harness:
    harness = Harness(SimulatedDisk(), config)
    harness.start()
    harness.append_own()
    harness.flush()
    return harness


def bases(harness: Harness) -> list[int]:
    return [segment.base_offset for segment in harness.log._segments]


def test_log_starts_at_offset_0_and_elections_leave_no_gap() -> None:
    harness = started()
    harness.append(2, None, 1)
    harness.append_own()
    harness.append(1, None, 1)
    assert harness.log.end == Position(Offset(3), 2)


def test_written_and_durable_advance_with_their_job_phases() -> None:
    harness = started()
    harness.append(2, None, 1)
    log = harness.log
    assert (log.end.offset, log.written.offset, log.durable.offset) == (2, 0, 0)
    job = log.take_job()
    assert job is not None
    assert log.take_job() is None  # a job is already in flight
    job.write()
    assert log.written.offset == 0
    job.sync()
    job.mark()
    log.on_job_done(job)
    assert (log.written.offset, log.durable.offset) == (2, 2)
    assert log.take_job() is None  # nothing pending


def test_job_taken_before_a_truncation_advances_nothing() -> None:
    harness = started()
    harness.append(1, None, 1)
    harness.append(1, None, 1)
    log = harness.log
    job = log.take_job()
    assert job is not None
    log.truncate(Position(Offset(1), 1))
    job.write()
    job.sync()
    job.mark()
    log.on_job_done(job)
    assert log.durable == log.written == Position(Offset(0), 1)
    harness.flush()
    assert log.durable == log.end == Position(Offset(1), 1)


def test_segment_rolls_by_size_and_age_unless_empty() -> None:
    harness = started(dataclasses.replace(CONFIG, segment_size_bytes=300, segment_age_ms=1000))
    harness.append(1, None, 1, 400)  # oversized, so it gets its own segment
    harness.append(1, None, 1)
    assert bases(harness) == [0, 1]
    harness.now_ms += 1000
    harness.log.roll(harness.now_ms, if_due=True)
    assert bases(harness) == [0, 1, 2]
    harness.now_ms += 1000
    harness.log.roll(harness.now_ms, if_due=True)
    assert bases(harness) == [0, 1, 2]
    harness.append(1, None, 1)
    harness.now_ms += 1000
    harness.append(1, None, 1)
    assert bases(harness) == [0, 1, 2, 3]


def test_segment_age_survives_a_clean_restart() -> None:
    harness = started(dataclasses.replace(CONFIG, segment_age_ms=1000))
    harness.append(1, None, 1)
    harness.now_ms += 900
    harness.restart_cleanly()
    harness.now_ms += 200
    harness.log.roll(harness.now_ms, if_due=True)
    assert bases(harness) == [0, 1]


@pytest.mark.parametrize(
    ("retention_ms", "retention_bytes", "after_ms", "expected"),
    [
        (-1, -1, 10**9, None),
        (5_000, -1, 4_999, None),
        (5_000, -1, 5_000, 3),  # the active segment stays
        (-1, 10**6, 0, None),
        (-1, 1200, 0, 1),
        (-1, 600, 0, 2),
        (-1, 0, 0, 3),
    ],
)
def test_retention_drops_whole_closed_segments_oldest_first(
    retention_ms: int, retention_bytes: int, after_ms: int, expected: int | None
) -> None:
    harness = started(dataclasses.replace(CONFIG, segment_size_bytes=500, segment_age_ms=10**8))
    for _i in range(4):
        harness.append(1, None, 1, 500)
    log = harness.log
    log.config = dataclasses.replace(
        CONFIG, retention_ms=retention_ms, retention_size_bytes=retention_bytes
    )
    assert bases(harness) == [0, 1, 2, 3]
    assert log.proposed_log_start(harness.now_ms + after_ms) == expected


def test_retention_counts_from_the_later_of_record_time_and_roll_time() -> None:
    harness = started(dataclasses.replace(CONFIG, segment_size_bytes=100, retention_ms=1000))
    harness.append(1, None, harness.now_ms + 700)
    harness.append(1, None, 0)
    harness.append(1, None, 0)
    log, now_ms = harness.log, harness.now_ms
    assert log.proposed_log_start(now_ms + 1699) is None  # the newest record has not expired
    assert log.proposed_log_start(now_ms + 1700) == 2


def test_log_start_moves_immediately_and_the_base_by_whole_segments() -> None:
    harness = started(dataclasses.replace(CONFIG, segment_size_bytes=100))
    for _i in range(4):
        harness.append(2, None, 1)
    harness.append_own()
    harness.append(2, None, 1)
    harness.flush()
    log = harness.log
    log.move_log_start(Offset(5))
    assert (log.log_start, log.base) == (5, Position(Offset(4), 1))
    assert not log.start_state
    with pytest.raises(OffsetOutOfRange):
        log.read(Offset(4), 100, end=log.end.offset)
    assert log.read(Offset(4), 100, end=log.end.offset, from_base=True) is not None
    harness.flush()
    start = log.start_state
    assert start is not None
    assert (start.base, start.log_start, start.term_before) == (Position(Offset(4), 1), 5, 1)
    log.move_log_start(Offset(3))
    assert log.log_start == 5
    assert log.take_job() is None


@pytest.mark.parametrize("then", ["goes on", "is stopped", "is killed"])
def test_producers_are_known_at_the_base_and_at_the_end(then: str) -> None:
    harness = started()
    for producer in (1, 2, 3):
        harness.append(1, producer, 1)
    harness.flush()
    harness.delete_records(Offset(3))
    harness.append(1, 2, 1)
    harness.flush()
    if then == "is stopped":
        harness.restart_cleanly()
    elif then == "is killed":
        harness.disk = harness.disk.image(random.Random(0), KILL)
        harness.start()
    start, entries = harness.log.start_state, harness.model.entries
    assert start is not None
    at_end = harness.log.producers.snapshot()
    assert start.producers == replay(harness.model.origin, entries[:-1])
    assert at_end == replay(harness.model.origin, entries)


def test_duplicate_batch_is_detected_after_a_deep_truncation() -> None:
    harness = started()
    for i in range(12):
        harness.append(1, i % 2, 1, 150)
    harness.restart_cleanly()  # the in-memory history starts here
    harness.truncate(Position(Offset(3), 1))
    harness.append(1, 1, 1)
    assert not _knows_producers(harness)
    with pytest.raises(AssertionError, match="replayed"):
        _ = harness.log.producers
    harness.flush()
    assert _knows_producers(harness)
    assert harness.log.producers.snapshot() == replay(harness.model.origin, harness.model.entries)


def test_batch_epoch_must_match_the_last_control_entry() -> None:
    harness = started()
    harness.term = LeaderEpoch(harness.term + 1)
    with pytest.raises(AssertionError, match="wrong epoch"):
        harness.append(1, None, 1)


def test_changes_and_truncations_counters() -> None:
    harness = started()
    for _i in range(3):
        harness.append(1, None, 1)
    harness.flush()
    log = harness.log
    assert (log.changes, log.truncations) == (0, 0)
    log.move_log_start(Offset(1))
    assert (log.changes, log.truncations) == (1, 0)
    log.truncate(Position(Offset(2), 1))
    assert (log.changes, log.truncations) == (2, 1)
    log.truncate(log.end)
    assert (log.changes, log.truncations) == (2, 1)


def _knows_producers(harness: Harness) -> bool:
    """Wrap the property in a call, so that type checkers do not assume it is constant."""
    return harness.log.knows_producers


def test_retention_can_delete_a_damaged_segment() -> None:
    """The oldest segment has a bad sector."""
    harness = started()
    for _ in range(12):
        harness.append(2, 1, 1, padding=90)
    harness.flush()
    path = f"{NAME}/{segment_name(Offset(0))}"
    harness.disk.damage(path, 70, b"damage")
    first, second = bases(harness)[:2]
    harness.move_log_start(Offset(second))
    harness.flush()
    assert bases(harness)[0] == second > first
    harness.restart_cleanly()
    assert harness.log.read(Offset(second), 1 << 20, end=harness.log.end.offset)


def test_deep_truncation_above_a_damaged_segment_only_loses_producer_state() -> None:
    """Once the segment is repaired, the state is rebuilt and includes later appends."""
    harness = started()
    for _ in range(12):
        harness.append(2, 1, 1, padding=90)
    harness.restart_cleanly()
    harness.disk.directory().subdirectory(NAME).unlink(ROLL_SNAPSHOT_NAME)
    path = f"{NAME}/{segment_name(Offset(0))}"
    whole = harness.disk.durable_bytes(path)
    assert whole is not None
    harness.disk.damage(path, 70, b"damage")
    harness.truncate(harness.model.edges()[-2])
    harness.advance_job()
    assert harness.job is not None
    job = harness.job
    harness.flush()
    assert job.damage is not None
    assert job.damage.first_offset == 0
    assert not _knows_producers(harness)
    harness.append(1, 2, 1)
    assert not harness.log._history._batches, "batches must not pile up until the repair"
    harness.disk.damage(path, 0, whole)
    harness.log.find_producers()
    harness.append(1, 3, 1)
    harness.flush()
    assert _knows_producers(harness)
    stored = replay(harness.model.origin, harness.model.entries)
    assert harness.log.producers.snapshot() == stored


@pytest.mark.parametrize("restart", [False, True])
def test_a_retry_is_recognised_after_a_deletion_and_a_truncation_of_all_later_batches(restart):
    """A producer that still waits for a batch has sent less than a window of later ones."""
    harness = started()
    for _ in range(MAX_IN_FLIGHT):
        harness.append(1, 1, 1, padding=500)
    first = next(entry for entry in harness.model.entries if entry.header)
    if restart:  # the deletion then starts from the producer state at the log end
        harness.restart_cleanly()
    harness.delete_records(first.end.offset)
    harness.flush()
    assert harness.log.base == first.end
    harness.truncate(first.end)
    harness.flush()
    assert harness.log.producers.check(first.header) == 0
    assert [row.batches[-1].base_offset for row in harness.log.producers.snapshot().producers] == [
        0
    ]


def test_the_snapshot_of_an_undone_roll_is_not_used():
    """Otherwise the retry of a truncated batch would be acknowledged without being stored."""
    harness = started()
    begin = harness.log.end
    for _ in range(2):
        harness.append(1, 1, 1, padding=500)
    harness.flush()
    assert bases(harness) == [0, 1]
    harness.truncate(begin)
    for _ in range(3):
        harness.append(1, 2, 1)
    harness.restart_cleanly()
    assert bases(harness) == [0]
    harness.truncate(harness.model.edges()[-2])  # this rebuilds the state from the files
    harness.flush()
    assert harness.log.producers.snapshot() == replay(harness.model.origin, harness.model.entries)
