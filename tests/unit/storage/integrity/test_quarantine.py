"""Discarding a log or its tail, including crashes at every file operation."""

import random

import pytest

from ringlog.storage.errors import DamagedState, FileMissing, UntruncatableLog
from ringlog.storage.integrity.quarantine import open_without_tail, quarantine_partition
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.recovery import open_partition_log
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.raft_state import RaftState, load_raft_state, save_raft_state
from ringlog.storage.types import LeaderEpoch, Offset
from ringlog.tools.simulator.disk.files import SimulatedCrash, SimulatedDisk
from tests.faults.crash.log_harness import (
    CONFIG,
    IDENTITY,
    KILL,
    LOSE_ALL,
    NAME,
    POWER_CUT,
    Harness,
    open_on,
    read_all,
    replay,
)
from tests.unit.storage.integrity.test_replica_repair import content, written
from tests.unit.storage.log.test_partition_log import bases, started
from tests.unit.storage.log.test_recovery import stopped

NOWHERE = random.Random(0)

SEED = IDENTITY.checksum_seed


def quarantine(disk: SimulatedDisk) -> RaftState:
    directory = disk.directory().subdirectory(NAME)
    marks = DurableMarks.open(disk.directory())
    return quarantine_partition(directory, marks, IDENTITY)


def test_quarantined_replica_is_blank_and_restricted_with_a_new_incarnation() -> None:
    disk = stopped()
    directory = disk.directory().subdirectory(NAME)
    save_raft_state(
        directory,
        RaftState(term=LeaderEpoch(5), voted_for="a", life=2),
        seed=SEED,
    )
    state = quarantine(disk)
    assert state == RaftState(
        term=LeaderEpoch(5), voted_for="a", life=3, no_vote_up_to=LeaderEpoch(5)
    )
    assert directory.names() == ["partition.json", "raft-state"]
    _marks, opened = open_on(disk)
    assert opened.log.is_blank


def test_nothing_is_discarded_without_raft_state() -> None:
    disk = stopped()
    directory = disk.directory().subdirectory(NAME)
    directory.unlink("raft-state")
    before = directory.names()
    with pytest.raises(FileMissing):
        quarantine(disk)
    assert directory.names() == before


def test_interrupted_quarantine_never_leaves_a_shorter_log() -> None:
    """After the crash, the log is complete, blank, or unopenable until it is discarded again."""
    spare = stopped()
    begin = spare.call_count
    _marks, opened = open_on(stopped())
    whole = opened.log.end
    quarantine(spare)
    for call in range(begin + 1, spare.call_count + 1):
        disk = stopped()
        disk.crash_at(call, after=False)
        with pytest.raises(SimulatedCrash):
            quarantine(disk)
        for mode in (KILL, LOSE_ALL, POWER_CUT):
            image = disk.crash(random.Random(call), mode)
            directory = image.directory().subdirectory(NAME)
            assert (
                directory.exists("start-state") or load_raft_state(directory, seed=SEED).life == 1
            )
            try:
                _marks, opened = open_on(image)
            except DamagedState:
                quarantine(image)
                _marks, opened = open_on(image)
            assert opened.log.is_blank or opened.log.end == whole
            if opened.log.is_blank:
                state = load_raft_state(image.directory().subdirectory(NAME), seed=SEED)
                assert state.life >= 1


def failed_truncation(loss: str) -> tuple[Harness, Offset]:
    """Return a log whose truncation hit damage in its second segment, and that segment's base."""
    harness = started()
    for number in range(30):
        harness.append(2, 1, 1)
        if number % 7 == 0:
            harness.append_own()
    harness.restart_cleanly()
    base = Offset(bases(harness)[1])
    if loss == "file":
        harness.disk.directory().subdirectory(NAME).unlink(segment_name(base))
    else:
        at = harness.log._segments.containing(base).size_bytes if loss == "end" else 70
        harness.disk.damage(f"{NAME}/{segment_name(base)}", max(70, at - 100), b"!" * 100)
    if loss == "batch and index":
        harness.disk.damage(f"{NAME}/{segment_name(base).replace('.log', '.index')}", 0, b"!" * 20)
        harness.log._segments.containing(base).replace_index(None)
    harness.log._segments.containing(base).close()

    def cut() -> None:
        harness.truncate(next(edge for edge in harness.model.edges() if edge.offset > base))
        harness.flush()

    with pytest.raises(UntruncatableLog) as caught:
        cut()
    assert caught.value.first_offset == base
    harness.log.close()
    return harness, base


def reopen(harness: Harness, untruncatable: Offset) -> PartitionLog | None:
    where = harness.disk.directory().subdirectory(NAME), harness.marks, IDENTITY
    return open_without_tail(
        *where, lambda: open_partition_log(*where, CONFIG, now_ms=0).log, None, untruncatable
    )


@pytest.mark.parametrize("loss", ["batch", "batch and index", "end", "file"])
def test_untruncatable_segment_is_removed_and_earlier_ones_are_kept(loss: str) -> None:
    harness, base = failed_truncation(loss)
    log = reopen(harness, base)
    assert log is not None
    assert log.end.offset == base
    kept = [entry for entry in harness.model.entries if entry.end <= log.end]
    assert read_all(log, Offset(0)) == b"".join(one.data for one in kept if one.own is None)
    assert log.producers.snapshot() == replay(harness.model.origin, kept)


def test_interrupted_tail_discard_never_leaves_a_shorter_unrestricted_log() -> None:
    spare, base = failed_truncation("batch")
    begin, whole = spare.disk.call_count, spare.log.end
    reopen(spare, base)
    for call in range(begin + 1, spare.disk.call_count + 1):
        harness, _ = failed_truncation("batch")
        harness.disk.crash_at(call, after=False)
        with pytest.raises(SimulatedCrash):
            reopen(harness, base)
        for mode in (KILL, LOSE_ALL, POWER_CUT):
            root = harness.disk.crash(random.Random(call), mode).directory()
            where = root.subdirectory(NAME), DurableMarks.open(root), IDENTITY
            opened = open_partition_log(*where, CONFIG, now_ms=0, others_have=True)
            assert opened.log.end.offset >= base
            assert opened.log.end == whole or opened.raft_state.life == 1


def test_discarded_foreign_tail_does_not_reappear_after_a_power_cut() -> None:
    """Once the mark is lowered, the foreign batches would be indistinguishable from valid ones."""
    harness = written(1)
    harness.restart_cleanly()
    base = Offset(bases(harness)[-1])
    path = f"{NAME}/{segment_name(base)}"
    harness.log.close()
    harness.disk.damage(path, 0, content(written(2), path))
    where = harness.disk.directory().subdirectory(NAME), harness.marks, IDENTITY
    image = open_without_tail(*where, lambda: harness.disk.crash(NOWHERE, LOSE_ALL))
    assert image is not None
    _marks, opened = open_on(image)
    assert (opened.log.end.offset, opened.report.cut_bytes) == (base, 0)


def test_discarding_the_tail_does_not_open_a_log_without_start_state() -> None:
    root = stopped().directory()
    directory = root.subdirectory(NAME)
    directory.unlink("start-state")
    assert open_without_tail(directory, DurableMarks.open(root), IDENTITY, lambda: "opened") is None
