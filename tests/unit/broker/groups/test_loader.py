"""A replay either rebuilds the state from every committed record or fails."""

from itertools import pairwise

import pytest

from ringlog.broker.groups import loader as module
from ringlog.broker.groups.loader import Replay, commands_batch, snapshot_batches
from ringlog.broker.groups.log import Limits
from ringlog.broker.groups.state.commands import GroupEmptied
from ringlog.broker.replicas.partition import Partition
from ringlog.client.errors import BrokerError, InternalError, PartitionDamaged
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.storage.log.read import ReadPlan
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.unit.broker.core_bench import NOW_MS, Bench
from tests.unit.broker.groups.fake_coordinator import FakeGroupState, joined, names, prepared
from tests.unit.broker.groups.test_log import LogWithState
from tests.unit.broker.replicated import Waiter

PARTS = [("g", [joined("a"), joined("b")]), ("h", [joined("c")])]


@pytest.fixture
def bench() -> Bench:
    return prepared(Bench())


@pytest.fixture
def partition(bench: Bench) -> Partition:
    return bench.partition(GROUPS_TOPIC, 3)


def write(bench: Bench, partition: Partition, *batches: bytes) -> None:
    for batch in batches:
        partition.produce(batch, NOW_MS)
    partition.pump()
    bench.settle()


def replay(bench: Bench, partition: Partition) -> tuple[FakeGroupState, Replay]:
    """Run a replay that is expected to succeed."""
    state, ends = FakeGroupState(), list[BrokerError | None]()
    state.apply("stale", joined("x"))
    one = Replay(bench, partition, state, ends.append)
    one.start(partition.log.end)
    bench.settle()
    assert ends == [None]
    return state, one


def refused(bench: Bench, partition: Partition) -> BrokerError:
    """Run a replay that is expected to fail, and return its error."""
    ends: list[BrokerError | None] = []
    Replay(bench, partition, FakeGroupState(), ends.append).start(partition.log.end)
    bench.settle()
    (error,) = ends
    assert error is not None
    return error


def test_empty_log_gives_an_empty_state(bench: Bench, partition: Partition) -> None:
    state, one = replay(bench, partition)
    assert state.groups == {}
    assert (one.commands, one.size_bytes, one.snapshot_bytes) == (0, 0, 0)


def test_replay_reads_in_slices_and_yields_between_them(
    bench: Bench, partition: Partition, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SLICE_BYTES", 1_000)
    batches = [commands_batch("g", [joined(f"m{number}")], NOW_MS) for number in range(100)]
    write(bench, partition, *batches)
    most = 1_000 // len(batches[0])
    state = FakeGroupState()
    Replay(bench, partition, state, lambda _error: None).start(partition.log.end)
    sizes = [0]
    while bench.has_ready_work:
        bench.step()
        sizes.append(len(state.groups.get("g", ())))
    assert names(state.groups["g"]) == [f"m{number}" for number in range(100)]
    assert 0 < max(after - before for before, after in pairwise(sizes)) <= most


def test_snapshot_replaces_earlier_state(bench: Bench, partition: Partition) -> None:
    before = commands_batch("old", [joined("x")], NOW_MS)
    snapshot = list(snapshot_batches(PARTS, NOW_MS))
    after = commands_batch("g", [joined("d")], NOW_MS)
    write(bench, partition, before, *snapshot, after)
    state, one = replay(bench, partition)
    assert {group: names(rows) for group, rows in state.groups.items()} == {
        "g": ["a", "b", "d"],
        "h": ["c"],
    }
    assert (one.commands, one.size_bytes) == (1, len(after))
    assert one.snapshot_bytes == sum(map(len, snapshot))


def test_multi_batch_snapshot_needs_its_end_record(
    bench: Bench, partition: Partition, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.broker.groups.loader.PART_BYTES", 1)
    *parts, end = snapshot_batches(PARTS, NOW_MS)
    write(bench, partition, commands_batch("old", [joined("x")], NOW_MS), *parts)
    assert set(replay(bench, partition)[0].groups) == {"old"}
    # The end record is ignored, because a command in between aborted that snapshot.
    write(bench, partition, commands_batch("old", [joined("y")], NOW_MS), *parts[1:], end)
    state = replay(bench, partition)[0]
    assert {group: names(rows) for group, rows in state.groups.items()} == {"old": ["x", "y"]}
    # A second begin record discards the first snapshot.
    write(bench, partition, parts[0], *parts, end)
    assert set(replay(bench, partition)[0].groups) == {"g", "h"}


def test_trimmed_log_without_a_leading_snapshot_is_rejected(
    bench: Bench, partition: Partition
) -> None:
    write(bench, partition, *(commands_batch("g", [joined(n)], NOW_MS) for n in "abc"))
    partition.delete_records(Offset(1), Waiter())
    bench.settle()
    assert partition.log.log_start == 1
    error = refused(bench, partition)
    assert isinstance(error, PartitionDamaged)
    assert "starts at offset 1 without a snapshot" in error.cause


def test_trimmed_log_may_start_with_a_snapshot(bench: Bench, partition: Partition) -> None:
    write(bench, partition, commands_batch("old", [joined("x")], NOW_MS))
    write(bench, partition, *snapshot_batches(PARTS, NOW_MS))
    partition.delete_records(Offset(1), Waiter())
    bench.settle()
    assert set(replay(bench, partition)[0].groups) == {"g", "h"}


def test_unreadable_record_is_reported_with_its_offset(bench: Bench, partition: Partition) -> None:
    write(bench, partition, commands_batch("g", [joined("a")], NOW_MS))
    write(bench, partition, encode_batch([b"\x09 of a newer version"], keys=[b"g"]))
    error = refused(bench, partition)
    assert isinstance(error, PartitionDamaged)
    assert "offset 1: the commands have format 9" in error.cause
    assert "upgrade" in error.hint


def test_failing_command_fails_the_replay_without_crashing_the_broker(
    bench: Bench, partition: Partition, caplog: pytest.LogCaptureFixture
) -> None:
    write(bench, partition, commands_batch("g", [GroupEmptied(1)], NOW_MS))
    assert isinstance(refused(bench, partition), InternalError)
    assert partition.closed_by is None
    assert "replay of partition __groups-3" in caplog.text


def test_replay_restarts_when_the_log_start_moves(
    bench: Bench, partition: Partition, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SLICE_BYTES", 1)
    write(bench, partition, *(commands_batch("g", [joined(n)], NOW_MS) for n in "uvwxyz"))
    write(bench, partition, *snapshot_batches(PARTS, NOW_MS))
    state, ends = FakeGroupState(), list[BrokerError | None]()
    Replay(bench, partition, state, ends.append).start(partition.log.end)
    while len(state.groups.get("g", ())) < 3:
        bench.step()
    partition.delete_records(Offset(6), Waiter())
    bench.hold_calls = True
    bench.settle()
    assert partition.log.log_start == 6
    bench.hold_calls = False
    bench.settle()
    assert ends == [None]
    assert {group: names(rows) for group, rows in state.groups.items()} == {
        "g": ["a", "b"],
        "h": ["c"],
    }


def test_stale_read_is_planned_again(
    bench: Bench, partition: Partition, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(bench, partition, commands_batch("g", [joined("a")], NOW_MS))
    original, runs = ReadPlan.run, list[int]()

    def run(plan: ReadPlan, *, cached_only: bool) -> object:
        runs.append(1)
        return None if len(runs) < 3 else original(plan, cached_only=cached_only)

    monkeypatch.setattr(ReadPlan, "run", run)
    assert names(replay(bench, partition)[0].groups["g"]) == ["a"]
    assert len(runs) == 3


def test_damage_is_reported_and_fails_the_partition(bench: Bench, partition: Partition) -> None:
    write(bench, partition, commands_batch("g", [joined("a")], NOW_MS))
    bench.disk.damage(f"{GROUPS_TOPIC}-3/{0:020d}.log", 65, b"\xff\xff")
    error = refused(bench, partition)
    assert isinstance(error, PartitionDamaged)
    assert isinstance(partition.closed_by, PartitionDamaged)


def test_replay_succeeds_after_a_crash_at_any_point_of_a_snapshot() -> None:
    """Whatever reached the disk, the replayed prefix includes everything that was committed."""
    for seed in range(25):
        bench = prepared(Bench())
        context = LogWithState(bench, Limits(1 << 40, 7)).ready()
        ends: list[BrokerError | None] = []
        for number in range(30):
            context.log.when_committed(context.put("g", str(number)), ends.append)
            for _ in range(seed % 5):
                if bench.has_ready_work:
                    bench.step()
        mode = list(CrashMode)[seed % len(CrashMode)]
        again = LogWithState(bench.crashed(mode, seed)).ready()
        found = names(again.state.groups.get("g", []))
        assert found == [str(number) for number in range(len(found))]
        assert len(found) >= len(ends)
        assert set(ends) <= {None}
