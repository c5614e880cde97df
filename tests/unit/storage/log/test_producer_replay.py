"""Rebuilding the producer state from disk, with and without snapshot files."""

import pytest

from ringlog.storage.errors import DamagedLog
from ringlog.storage.log.producer_replay import (
    PRODUCER_CACHES,
    ROLL_SNAPSHOT_NAME,
    producers_at,
    save_producers,
)
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.state.producer_state import SNAPSHOT_NAME, TableSnapshot
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import Offset, Position
from ringlog.tools.simulator.disk.files import Call, SimulatedDisk
from tests.faults.crash.log_harness import NAME, Harness, replay


def filled() -> Harness:
    harness = Harness(SimulatedDisk())
    harness.start()
    for i in range(12):
        harness.append(1, i % 3, 1, 150)
    harness.flush()
    assert len(harness.log._segments) > 2
    return harness


def table_at(harness: Harness, offset: int, *, is_past_damage: bool = False) -> TableSnapshot:
    log = harness.log
    assert log._disk.start is not None
    return producers_at(
        Offset(offset), log._disk.files, log._disk.start, log._segments, log.raft_log.epoch_at,
        is_past_damage=is_past_damage,
    )  # fmt: skip


def expected_at(harness: Harness, offset: int) -> TableSnapshot:
    entries = [entry for entry in harness.model.entries if entry.end.offset <= offset]
    return replay(harness.model.origin, entries)


def test_table_is_correct_at_every_batch_boundary() -> None:
    harness = filled()
    for offset in range(13):
        assert table_at(harness, offset) == expected_at(harness, offset)
    for name in PRODUCER_CACHES:
        harness.log._disk.files.directory.unlink(name)
    for offset in range(13):
        assert table_at(harness, offset) == expected_at(harness, offset)


def test_replay_starts_at_the_nearest_snapshot() -> None:
    harness = filled()
    harness.disk.damage(f"{NAME}/{segment_name(Offset(0))}", 30, b"\xff")
    assert table_at(harness, 12) == expected_at(harness, 12)
    with pytest.raises(DamagedLog):
        table_at(harness, 2)


def test_another_partitions_snapshot_is_ignored() -> None:
    harness = filled()
    files = harness.log._disk.files
    for name in (SNAPSHOT_NAME, ROLL_SNAPSHOT_NAME):
        files.directory.unlink(name)
    foreign = type(files)(files.directory, files.seed + 1, 100)
    save_producers(foreign, SNAPSHOT_NAME, TableSnapshot(), Position(Offset(11), 1))
    assert table_at(harness, 12) == expected_at(harness, 12)
    save_producers(files, SNAPSHOT_NAME, TableSnapshot(), Position(Offset(11), 1))
    assert table_at(harness, 12) != expected_at(harness, 12)


def test_unreadable_snapshot_is_treated_as_missing() -> None:
    harness = filled()
    harness.disk.fail(Call.READ, name=ROLL_SNAPSHOT_NAME)
    assert table_at(harness, 12) == expected_at(harness, 12)


def test_skipping_damage_keeps_only_producers_that_wrote_after_it() -> None:
    harness = filled()
    for name in PRODUCER_CACHES:
        harness.log._disk.files.directory.unlink(name)
    damaged = next(iter(harness.log._segments))
    harness.disk.damage(f"{NAME}/{segment_name(damaged.base_offset)}", 30, b"\xff")
    with pytest.raises(DamagedLog):
        table_at(harness, 12)
    rest = [one for one in harness.model.entries if one.begin.offset >= damaged.next_offset]
    assert table_at(harness, 12, is_past_damage=True) == replay(StartState(), rest)


def test_unreadable_segment_is_not_treated_as_empty() -> None:
    harness = filled()
    harness.disk.fail(Call.READ, name=segment_name(Offset(0)))
    with pytest.raises(DamagedLog, match="cannot be read"):
        table_at(harness, 2)


def test_foreign_segment_is_not_replayed() -> None:
    harness, other = filled(), Harness(SimulatedDisk())
    other.start()
    for i in range(12):
        other.append(1, (i + 1) % 3, 1, 150)
    other.flush()
    harness.restart_cleanly()
    path = f"{NAME}/{segment_name(Offset(0))}"
    harness.disk.damage(path, 0, other.disk.durable_bytes(path) or b"")
    with pytest.raises(DamagedLog):
        table_at(harness, 2)
