"""The order of disk calls for each kind of step. See "Write order" in docs/internals/storage.md."""

import pytest

from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.types import Offset, Position
from tests.faults.crash.log_harness import CONFIG, Harness
from tests.unit.storage.log.test_partition_disk import RecordingDisk

FIRST = "00000000000000000000"


def started() -> tuple[RecordingDisk, Harness]:
    disk = RecordingDisk()
    harness = Harness(disk, CONFIG)
    harness.start()
    harness.append_own()
    harness.flush()
    disk.taken()
    return disk, harness


def order_of(calls: list[str], *wanted: str) -> None:
    """Assert that the calls include `wanted` in this order."""
    position = 0
    for call in wanted:
        assert call in calls[position:], f"{call} not found after {calls[:position]} in {calls}"
        position += calls[position:].index(call) + 1


def test_simple_job_writes_flushes_and_then_advances_the_mark() -> None:
    disk, harness = started()
    for _i in range(3):
        harness.append(1, None, 1)
    harness.flush()
    assert disk.taken() == [
        "SYNC durable-marks", f"WRITE {FIRST}.log", f"SYNC {FIRST}.log", "WRITE durable-marks",
    ]  # fmt: skip


def test_control_entry_is_flushed_before_the_next_batch_is_written() -> None:
    disk, harness = started()
    harness.append(1, None, 1)
    harness.append_own()
    harness.append(1, None, 1)
    harness.flush()
    assert disk.taken()[1:] == [
        f"WRITE {FIRST}.log", "WRITE raft-log", "SYNC raft-log", f"WRITE {FIRST}.log",
        f"SYNC {FIRST}.log", "WRITE durable-marks",
    ]  # fmt: skip


def test_a_roll_flushes_the_old_segment_before_its_seal_and_the_new_file() -> None:
    disk, harness = started()
    harness.append(1, 1, 1, 500)
    harness.append(1, 1, 1, 500)
    harness.flush()
    order_of(
        disk.taken(),
        f"WRITE {FIRST}.log",
        f"SYNC {FIRST}.log",
        f"CREATE {FIRST}.seal",
        "CREATE 00000000000000000001.log",
        "SYNC_DIRECTORY orders-3",
        "WRITE 00000000000000000001.log",
        "SYNC 00000000000000000001.log",
        "WRITE durable-marks",
    )


def test_truncation_lowers_the_mark_then_cuts_segments_then_raft_log() -> None:
    disk, harness = started()
    for _i in range(3):
        harness.append(1, 1, 1, 500)
        harness.append_own()
    harness.flush()
    disk.taken()
    harness.truncate(Position(Offset(1), 2))
    harness.append(1, 1, 1)
    harness.advance_job()
    harness.advance_job()
    order_of(
        disk.taken(),
        "WRITE durable-marks",
        "SYNC durable-marks",
        "WRITE durable-marks",
        "SYNC durable-marks",
        "UNLINK 00000000000000000002.log",
        "SYNC_DIRECTORY orders-3",
        "UNLINK 00000000000000000001.seal",
        "TRUNCATE 00000000000000000001.log",
        "SYNC 00000000000000000001.log",
        "SYNC_DIRECTORY orders-3",
        "TRUNCATE raft-log",
        "SYNC raft-log",
        "WRITE raft-log",
        "SYNC raft-log",
        "WRITE 00000000000000000001.log",
    )


def test_truncation_above_the_mark_leaves_the_mark_unchanged() -> None:
    disk, harness = started()
    harness.append(1, 1, 1)
    harness.append(1, 1, 1)
    harness.truncate(Position(Offset(1), 1))
    harness.advance_job()
    harness.advance_job()
    assert "WRITE durable-marks" not in disk.taken()


def test_log_start_move_flushes_start_state_first_and_replaces_raft_log_last() -> None:
    disk, harness = started()
    for _i in range(3):
        harness.append(1, 1, 1, 500)
    harness.append_own(EntryKind.LOG_START, b"")
    harness.flush()
    disk.taken()
    harness.move_log_start(Offset(2))
    harness.advance_job()
    harness.advance_job()
    order_of(
        disk.taken(),
        "SYNC start-state.tmp",
        "RENAME start-state.tmp",
        "SYNC_DIRECTORY orders-3",
        f"UNLINK {FIRST}.log",
        "UNLINK 00000000000000000001.log",
        "SYNC_DIRECTORY orders-3",
        "SYNC raft-log.new",
        "RENAME raft-log.new",
        "SYNC_DIRECTORY orders-3",
    )


def test_reset_sets_its_flag_first_and_clears_it_last() -> None:
    disk, harness = started()
    harness.append(1, 1, 1, 500)
    harness.append(1, 1, 1, 500)
    harness.flush()
    disk.taken()
    harness.reset(3, 0, 0)
    harness.advance_job()
    harness.advance_job()
    order_of(
        disk.taken(),
        "RENAME start-state.tmp",
        "SYNC_DIRECTORY orders-3",
        "WRITE durable-marks",
        "SYNC durable-marks",
        "UNLINK 00000000000000000001.log",
        f"UNLINK {FIRST}.log",
        "SYNC_DIRECTORY orders-3",
        "RENAME raft-log.new",
        "CREATE 00000000000000000005.log",
        "SYNC_DIRECTORY orders-3",
        "RENAME start-state.tmp",
        "SYNC_DIRECTORY orders-3",
    )


@pytest.mark.parametrize("earlier", ["reset", "move"])
def test_an_earlier_job_does_not_complete_a_reset(earlier: str) -> None:
    _disk, harness = started()
    harness.append(2, 1, 1, 500)
    harness.flush()
    if earlier == "reset":
        harness.reset(3, 0, 0)
    else:
        harness.move_log_start(Offset(1))
    harness.advance_job()
    harness.reset(3, 0, 0)
    while harness.job is not None:
        harness.advance_job()
    assert harness.log.is_resetting
    harness.flush()
    assert not harness.log.is_resetting
    assert harness.log.start_state is not None


def test_unflushed_job_is_flushed_by_a_later_job() -> None:
    disk, harness = started()
    harness.append(1, None, 1)
    harness.write_only()
    assert harness.log.written == harness.log.end
    assert harness.log.durable < harness.log.end
    assert harness.log.take_job() is None
    disk.taken()
    job = harness.log.take_job(flush=True)
    assert job is not None
    job.write()
    assert [file.name for file in job.files_to_sync()] == [f"orders-3/{FIRST}.log"]
    job.sync()
    job.mark()
    harness.log.on_job_done(job)
    assert harness.log.durable == harness.log.end
    assert disk.taken() == [f"SYNC {FIRST}.log", "WRITE durable-marks"]
    assert harness.log.take_job(flush=True) is None


def test_close_job_saves_the_caches_and_a_clean_mark() -> None:
    disk, harness = started()
    harness.append(1, 1, 1)
    harness.flush()
    disk.taken()
    job = harness.log.close_job()
    job.write()
    job.sync()
    job.mark()
    harness.log.on_job_done(job)
    order_of(
        disk.taken(),
        f"WRITE {FIRST}.index",
        f"WRITE {FIRST}.timeindex",
        "WRITE producer-snapshot",
        "WRITE durable-marks",
    )
    assert job.end_mark is not None
    assert job.end_mark.clean
