"""Telling the end of the journal from lost frames, and from the gaps in a copy."""

import random
import re

import pytest

from ringlog.broker.replicas.journal import CHECKPOINT_INTERVAL_MS, MARK_INTERVAL_MS
from ringlog.client.errors import PartitionDamaged
from ringlog.storage.errors import DamagedState
from ringlog.storage.integrity.journal_repair import repair_journal
from ringlog.storage.journal.format import FILLER, MIN_JOURNAL_BYTES, PAGE_BYTES
from ringlog.storage.journal.replay import JournalReplay
from ringlog.storage.journal.scan import scan_journal
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.raft_state import MAY_VOTE
from ringlog.tools.simulator.cluster.checks.durable_view import durable_state
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.faults.journal.benches import journaling, power_cut, values_of, write
from tests.faults.journal.test_damage import VALUES, page_of
from tests.fixtures.seeds import seeds
from tests.unit.broker.replicated import Replicated

pytestmark = pytest.mark.usefixtures("rare_health_checks")


def sudden_cut(bench):
    """Return the disk after a power cut that leaves no time to mark the newest frames."""
    return bench.disk.image(random.Random(0), CrashMode.LOSE_ALL)


@pytest.mark.parametrize("lost", [2, 3])
@pytest.mark.parametrize("kind", ["zeros", "unreadable"])
def test_a_blank_end_is_noticed_without_the_mark(kind, lost):
    bench = journaling()
    write(bench, *VALUES)
    disk = sudden_cut(bench)
    for value in VALUES[-lost:]:
        if kind == "zeros":
            disk.damage("journal", page_of(disk, value), bytes(PAGE_BYTES))
        else:
            disk.lose_page("journal", page_of(disk, value))
    with pytest.raises(DamagedState, match="it is blank from frame"):
        bench.restart_on(disk)


@pytest.mark.parametrize("is_busy", [False, True])
def test_an_outdated_journal_is_noticed_after_one_interval(is_busy):
    bench = journaling(journal_bytes=1 << 20)
    write(bench, b"old")
    outdated = power_cut(bench).durable_bytes("journal")
    write(bench, b"new")
    for _ in range(MARK_INTERVAL_MS // 5):
        bench.advance(5)
        if is_busy:
            write(bench, b"more")
    disk = sudden_cut(bench)
    disk.damage("journal", 0, outdated)
    with pytest.raises(DamagedState, match="missing from its end"):
        bench.restart_on(disk)


def test_the_mark_costs_one_flush_for_each_interval():
    bench = journaling(journal_bytes=4 << 20)
    before = bench.disk.flush_count
    for _ in range(2 * MARK_INTERVAL_MS):
        write(bench, b"a")
        bench.advance(1)
    assert bench.disk.flush_count - before <= 2 * MARK_INTERVAL_MS + 3


def test_records_of_zeros_do_not_pass_for_a_blank_end():
    bench = journaling(journal_bytes=1 << 20)
    write(bench, *[bytes(8000)] * 60)
    for _ in range(130):
        write(bench, b"small")
        root = sudden_cut(bench).directory()
        assert scan_journal(root, DurableMarks.open(root)).unknown_loss == ""


@pytest.mark.parametrize("kind", ["bit", "zeros"])
def test_damage_to_unmarked_frames_does_not_pass_for_a_copy(kind):
    bench = journaling()
    write(bench, *VALUES, b"fourth")
    disk = sudden_cut(bench)
    if kind == "bit":
        disk.damage("journal", disk.durable_bytes("journal").index(b"second"), b"X")
    else:
        disk.damage("journal", page_of(disk, b"second"), bytes(PAGE_BYTES))
    with pytest.raises(PartitionDamaged):
        values_of(bench.restart_on(disk))


@seeds(0, 1, 4, 11, 20, 29, 376804597)
def test_a_slow_copy_has_all_that_was_acknowledged_before_it(seed):
    rng = random.Random(seed)
    bench = journaling(journal_bytes=1 << 20, inode=1)
    sent = []

    def work(most):
        for _ in range(rng.randint(0, most)):
            sent.append(rng.randbytes(rng.choice((10, 10, 6000))))
            write(bench, sent[-1])
        bench.advance(rng.choices((0, 30, CHECKPOINT_INTERVAL_MS), (30, 30, 1))[0])

    work(200)
    before = len(sent)
    marks = bench.disk.durable_bytes("durable-marks")
    journal = b""
    while piece := bench.disk.durable_bytes("journal")[len(journal) :][: 16 * PAGE_BYTES]:
        journal += piece
        work(seed % 30)
    for inode, are_marks_first in [(1, True), (2, True), (2, False)]:
        copy = sudden_cut(bench)
        copy.inode = inode
        if are_marks_first:
            copy.damage("durable-marks", 0, marks)
        copy.damage("journal", 0, journal)
        try:
            found = values_of(bench.restart_on(copy))
        except PartitionDamaged as error:
            # One missing frame that the mark names looks like a lost write, and must be reported.
            first_damaged = int(re.search(r"offsets (\d+) to", str(error))[1])
            if are_marks_first or first_damaged < before:
                raise
        else:
            assert len(found) >= before
            assert found == sent[: len(found)]


@pytest.fixture
def follower_disk():
    cluster = Replicated(journal_bytes=4 * MIN_JOURNAL_BYTES)
    while not cluster.bench(2).core.partitions.journal.is_open:
        cluster.produce(b"warm")
    for value in VALUES:
        cluster.produce(value)
    return sudden_cut(cluster.bench(2))


@pytest.mark.parametrize("has_gap", [False, True])
def test_a_replica_does_not_vote_after_a_gap(follower_disk, has_gap):
    if has_gap:
        follower_disk.damage("journal", page_of(follower_disk, b"second"), FILLER * PAGE_BYTES)
    root = follower_disk.directory()
    JournalReplay.load(root, DurableMarks.open(root))
    assert (durable_state(follower_disk, "t-0").no_vote_up_to != MAY_VOTE) == has_gap


def test_a_replica_that_is_away_during_the_repair_of_a_lost_journal_loses_its_mark(follower_disk):
    root = follower_disk.directory()
    root.unlink("journal")
    root.rename("t-0", "away")
    marks = DurableMarks.open(root)
    (key,) = marks.keys()
    repair_journal(root, marks, scan_journal(root, marks), ["t-0"], keys={"t-0": key})
    assert DurableMarks.open(root).get(key) is None
