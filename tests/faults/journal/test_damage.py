"""Damage to the journal is reported and can be repaired. A torn last frame is not damage."""

import pytest

from ringlog.client.errors import PartitionDamaged
from ringlog.storage.errors import DamagedState
from ringlog.storage.integrity.journal_repair import repair_journal
from ringlog.storage.journal.format import PAGE_BYTES
from ringlog.storage.journal.scan import scan_journal
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.raft_state import MAY_VOTE
from ringlog.tools.simulator.cluster.checks.durable_view import durable_state
from tests.faults.journal.benches import journaling, power_cut, values_of, write

VALUES = [b"first", b"second", b"third"]


@pytest.fixture
def bench():
    bench = journaling()
    write(bench, b"other", partition=1)
    write(bench, *VALUES)
    return bench


def page_of(disk, value):
    return disk.durable_bytes("journal").index(value) // PAGE_BYTES * PAGE_BYTES


@pytest.mark.parametrize("value", VALUES)
@pytest.mark.parametrize("kind", ["bit", "zeros", "unreadable"])
def test_a_lost_batch_takes_only_its_own_partition_offline(bench, value, kind):
    disk = power_cut(bench)
    if kind == "bit":
        disk.damage("journal", disk.durable_bytes("journal").index(value), b"X")
    elif kind == "zeros":
        disk.damage("journal", page_of(disk, value), bytes(PAGE_BYTES))
    else:
        disk.lose_page("journal", page_of(disk, value))
    after = bench.restart_on(disk)
    for _ in range(2):
        assert values_of(after, 1) == [b"other"]
        with pytest.raises(PartitionDamaged):
            values_of(after)
        after = after.crashed()


@pytest.mark.parametrize("byte", [0, 9, 15, 25, 40, 100])
def test_a_damaged_frame_header_costs_nothing(bench, byte, caplog):
    disk = power_cut(bench)
    at = page_of(disk, b"second") + byte
    disk.damage("journal", at, bytes([disk.durable_bytes("journal")[at] ^ 1]))
    assert values_of(bench.restart_on(disk)) == VALUES
    assert "check the disk" in caplog.text


def test_a_torn_last_frame_is_dropped(bench):
    bench.disk.damage("journal", bench.disk.durable_bytes("journal").index(b"third"), b"X")
    assert values_of(bench.crashed()) == VALUES[:2]


@pytest.mark.parametrize("half", [0, 1])
def test_losing_half_of_the_file_is_noticed(bench, half):
    disk = power_cut(bench)
    size = len(disk.durable_bytes("journal")) // 2
    disk.damage("journal", half * size, bytes(size))
    with pytest.raises(PartitionDamaged):
        values_of(bench.restart_on(disk))


@pytest.mark.parametrize("kind", ["missing", "short", "zeros", "foreign", "two frames"])
def test_a_loss_of_unknown_extent_needs_a_repair(bench, kind):
    disk = power_cut(bench)
    root = disk.directory()
    if kind == "missing":
        root.unlink("journal")
    elif kind == "short":
        root.open("journal").truncate(PAGE_BYTES)
    elif kind == "zeros":
        disk.damage("journal", 0, bytes(1 << 20))
    elif kind == "foreign":
        later = bench.restarted()
        write(later, b"a", b"b", b"c")
        disk.damage("journal", 0, later.disk.durable_bytes("journal"))
    else:
        for value in VALUES[1:]:
            disk.damage("journal", page_of(disk, value), bytes(PAGE_BYTES))
    with pytest.raises(DamagedState, match="any partition may lack"):
        bench.restart_on(disk)
    marks = DurableMarks.open(root)
    repair_journal(root, marks, scan_journal(root, marks), replicated=["warm-0"])
    assert scan_journal(root, marks) is None
    assert root.exists("journal.damaged-1") == (kind != "missing")
    assert durable_state(disk, "warm-0").no_vote_up_to != MAY_VOTE
    assert durable_state(disk, "t-0").no_vote_up_to == MAY_VOTE
