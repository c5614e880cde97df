"""The log of a `__groups` partition: appends, commits, replay and snapshots."""

import itertools
from contextlib import nullcontext

import pytest

from ringlog.broker.groups import log as module
from ringlog.broker.groups.loader import commands_batch
from ringlog.broker.groups.log import GroupLog, Limits
from ringlog.broker.replicas.partition import Wait
from ringlog.client.errors import (
    BrokerError,
    BrokerStopping,
    Busy,
    DiskFull,
    NotLeader,
    RequestTimedOut,
)
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.storage.types import Position
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.unit.broker.core_bench import Bench
from tests.unit.broker.groups.fake_coordinator import FakeGroupState, joined, names, prepared

NEVER = Limits(1 << 40, 1 << 40)


class LogWithState:
    """A group log together with the state that its commands are applied to."""

    def __init__(self, bench: Bench, limits: Limits = NEVER) -> None:
        self.bench = bench
        self.partition = bench.partition(GROUPS_TOPIC, 3)
        self.state = FakeGroupState()
        self.log = GroupLog(self.partition, bench, self.state, bench.core.partitions, limits)
        self.replayed: list[BrokerError | None] = []
        self.log.replay(self.replayed.append)

    def ready(self) -> LogWithState:
        self.bench.settle()
        assert self.replayed == [None]
        return self

    def put(self, group_id: str, *names: str) -> Position:
        commands = [joined(name) for name in names]
        end = self.log.append(group_id, commands)
        for command in commands:
            self.state.apply(group_id, command)
        return end

    def fill(self, count: int, group_id: str = "g", each: int = 1) -> None:
        for number in range(count):
            self.put(group_id, *(f"{number}-{row}" for row in range(each)))
            self.bench.settle()


@pytest.fixture
def bench() -> Bench:
    return prepared(Bench())


def test_appended_commands_are_replayed_in_order(bench: Bench) -> None:
    context = LogWithState(bench).ready()
    context.put("g", "a", "b")
    context.put("h", "c")
    context.put("g", "d")
    bench.settle()
    again = LogWithState(bench.restarted()).ready()
    assert again.state.groups == context.state.groups
    assert names(again.state.groups["g"]) == ["a", "b", "d"]


def test_callback_runs_only_after_the_commit(bench: Bench) -> None:
    context = LogWithState(bench).ready()
    bench.hold_flushes = True
    ends: list[tuple[str, BrokerError | None]] = []
    first, second = context.put("g", "a"), context.put("g", "b")
    context.log.when_committed(second, lambda error: ends.append(("second", error)))
    context.log.when_committed(first, lambda error: ends.append(("first", error)))
    bench.settle()
    assert ends == []
    bench.hold_flushes = False
    bench.settle()
    assert ends == [("first", None), ("second", None)]


def test_log_clock_never_goes_backwards(bench: Bench) -> None:
    """A clock that was set back would otherwise postpone retries by the same amount."""
    log = LogWithState(bench).ready().log
    times = [log.now_ms()]
    for step_ms in (3_600_000, -3_600_000, 0):
        bench.wall_ms += step_ms
        bench.advance(100)
        times.append(log.now_ms())
    assert [later - earlier for earlier, later in itertools.pairwise(times)] == [
        3_600_100,
        100,
        100,
    ]


def test_callback_runs_in_a_later_event_loop_iteration(bench: Bench) -> None:
    context = LogWithState(bench).ready()
    ends: list[BrokerError | None] = []
    bench.hold_calls = True
    end = context.put("g", "a")
    context.log.when_committed(end, ends.append)
    bench.settle()
    assert context.partition.high_watermark == end.offset
    context.log.when_committed(end, ends.append)  # already committed
    assert ends == []
    bench.hold_calls = False
    bench.settle()
    assert ends == [None, None]


def test_replay_waits_for_the_term_to_commit_and_for_the_local_flush(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    LogWithState(bench).ready().fill(2)
    kind = type(bench.partition(GROUPS_TOPIC, 3))
    asked: list[tuple[str, Position]] = []
    waits: list[Wait] = []
    for name in ("await_commit", "await_stored"):

        def note(_self: object, end: Position, wait: Wait, name: str = name) -> None:
            asked.append((name, end))
            waits.append(wait)

        monkeypatch.setattr(kind, name, note)
    context = LogWithState(bench)
    end = context.partition.log.end
    for number, name in enumerate(("await_commit", "await_stored")):
        bench.settle()
        assert context.replayed == []
        assert asked[number:] == [(name, end)]
        waits[number].on_complete(None)
    assert names(context.ready().state.groups["g"]) == ["0-0", "1-0"]


@pytest.mark.parametrize("name", ["await_commit", "await_stored"])
def test_replay_fails_when_its_term_ends(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    error = NotLeader("it is over")
    kind = type(bench.partition(GROUPS_TOPIC, 3))
    monkeypatch.setattr(kind, name, lambda _self, _end, wait: wait.on_complete(error))
    context = LogWithState(bench)
    bench.settle()
    assert context.replayed == [error]


def test_callback_may_append(bench: Bench) -> None:
    context = LogWithState(bench).ready()
    ends: list[BrokerError | None] = []

    def more(error: BrokerError | None) -> None:
        ends.append(error)
        context.log.when_committed(context.put("g", "b"), ends.append)

    context.log.when_committed(context.put("g", "a"), more)
    bench.settle()
    assert ends == [None, None]
    assert names(LogWithState(bench.restarted()).ready().state.groups["g"]) == ["a", "b"]


def test_crash_loses_only_uncommitted_commands(bench: Bench) -> None:
    context = LogWithState(bench).ready()
    context.fill(3)
    bench.hold_flushes = True
    context.put("g", "lost")
    again = LogWithState(bench.crashed(CrashMode.LOSE_ALL)).ready()
    assert names(again.state.groups["g"]) == ["0-0", "1-0", "2-0"]


def test_confirm_waits_for_all_appended_commands(bench: Bench) -> None:
    context = LogWithState(bench).ready()
    bench.hold_flushes = True
    ends: list[BrokerError | None] = []
    context.put("g", "a")
    context.log.confirm(ends.append)
    bench.settle()
    assert ends == []
    bench.hold_flushes = False
    bench.settle()
    assert ends == [None]


def test_failed_commit_wait_reports_an_unknown_outcome(bench: Bench) -> None:
    context = LogWithState(bench).ready()
    bench.hold_flushes = True
    ends: list[BrokerError | None] = []
    context.log.when_committed(context.put("g", "a"), ends.append)
    bench.core.abandon(BrokerStopping("nothing was stored"))
    bench.settle()
    (error,) = ends
    assert isinstance(error, RequestTimedOut)
    assert "outcome is unknown" in error.cause


def test_closed_log_fails_appends_and_commit_waits(bench: Bench) -> None:
    context = LogWithState(bench).ready()
    context.put("g", "a")
    bench.settle()
    end = context.log.end
    context.log.close()
    ends: list[BrokerError | None] = []
    with pytest.raises(NotLeader):
        context.put("g", "b")
    context.log.when_committed(end, ends.append)
    context.log.confirm(ends.append)
    bench.settle()
    assert [type(error) for error in ends] == [NotLeader, NotLeader]
    assert context.log.end == end


def test_closing_cancels_the_replay_callback(bench: Bench) -> None:
    LogWithState(bench).ready().fill(3)
    bench = bench.restarted()
    for steps in range(6):
        context = LogWithState(bench)
        for _ in range(steps):
            if bench.has_ready_work:
                bench.step()
        if context.replayed:
            break
        context.log.close()
        bench.settle()
        assert context.replayed == []
    else:
        raise AssertionError("no replay came to its end")


def test_append_is_rejected_when_too_much_is_uncommitted(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    size_bytes = len(commands_batch("g", [joined("a")], 1))
    monkeypatch.setattr(module, "MAX_UNCOMMITTED_BYTES", 2 * size_bytes + 1)
    context = LogWithState(bench).ready()
    bench.hold_flushes = True
    for name in "abc":
        context.put("g", name)
    end = context.log.end
    with pytest.raises(Busy, match="uncommitted group changes"):
        context.put("g", "refused")
    assert names(context.state.groups["g"]) == ["a", "b", "c"]
    assert context.log.end == end
    bench.hold_flushes = False
    bench.settle()
    context.put("g", "taken")


@pytest.mark.parametrize("free_bytes", [1_000, 999, 250, 249])
def test_leaders_and_followers_keep_disk_space_reserved_for_deletions(
    bench: Bench, free_bytes: int
) -> None:
    context, space = LogWithState(bench).ready(), bench.core.partitions.space
    space.reserve_bytes, end = 4_000, context.log.end
    space.measured(free_bytes, space.begin_measurement(0))
    assert context.partition.group._raft._replica.has_space() == (free_bytes >= 250)
    has_space = free_bytes >= 1_000
    with (
        nullcontext() if has_space else pytest.raises(DiskFull, match="consumer groups may not use")
    ):
        context.put("g", "a")
    assert (context.log.end > end) == has_space


# -- snapshots -----------------------------------------------------------------------------


def test_command_count_triggers_a_snapshot_and_advances_the_log_start(bench: Bench) -> None:
    context = LogWithState(bench, Limits(1 << 40, 10)).ready()
    context.fill(9)
    assert context.partition.log.log_start == 0
    context.fill(1)
    assert context.partition.log.log_start == 10
    context.put("h", "after")
    bench.settle()
    again = LogWithState(bench.restarted()).ready()
    assert again.state.groups == context.state.groups
    assert sum(map(len, again.state.groups.values())) == 11


def test_byte_count_triggers_a_snapshot(bench: Bench) -> None:
    context = LogWithState(bench, Limits(1_000, 1 << 40)).ready()
    while context.partition.log.log_start == 0:
        context.fill(1)
        assert len(context.state.groups["g"]) < 20


def test_snapshot_waits_until_appended_commands_are_applied(bench: Bench) -> None:
    context = LogWithState(bench, Limits(1 << 40, 1)).ready()
    context.put("g", "a")  # the snapshot becomes due during the append
    bench.settle()
    assert context.partition.log.log_start == 1
    assert names(LogWithState(bench.restarted()).ready().state.groups["g"]) == ["a"]


def test_snapshots_use_no_more_log_space_than_commands(bench: Bench) -> None:
    context = LogWithState(bench, Limits(1 << 40, 10)).ready()
    context.fill(1, each=2_000)
    sizes = []
    for number in range(600):
        before = context.partition.log.end.offset
        context.put("g", str(number))
        bench.settle()
        sizes.append(context.partition.log.end.offset - before - 1)
    # Each snapshot is about as large as 300 commands, so expect at most one per 600.
    assert sum(size > 0 for size in sizes) in {1, 2, 3}


def test_incomplete_snapshot_is_ignored(bench: Bench) -> None:
    context = LogWithState(bench, Limits(1 << 40, 10)).ready()
    context.fill(9)
    before = {group: list(rows) for group, rows in context.state.groups.items()}
    original = context.partition.produce
    batches = 0

    def produce(batch: bytes, now_ms: int) -> object:
        nonlocal batches
        batches += 1
        if batches == 4:  # the command, then two snapshot batches
            raise NotLeader("a planted end")
        return original(batch, now_ms)

    context.state.part = 1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(context.partition), "produce", lambda _self, *given: produce(*given))
        patch.setattr("ringlog.broker.groups.loader.PART_BYTES", 1)
        context.fill(1)
    assert batches == 4
    assert context.partition.log.log_start == 0
    end = context.partition.log.end.offset
    context.put("h", "after")
    bench.settle()
    assert end > 11
    again = LogWithState(bench.restarted()).ready()
    assert again.state.groups == context.state.groups
    assert len(again.state.groups["g"]) == len(before["g"]) + 1


def test_crash_before_the_log_start_moves_loses_nothing(bench: Bench) -> None:
    context = LogWithState(bench, Limits(1 << 40, 10)).ready()
    context.fill(9)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(context.partition), "delete_records", lambda *_given: None)
        context.fill(1)
    assert context.partition.log.log_start == 0
    context.put("h", "after")
    bench.settle()
    again = LogWithState(bench.restarted(), Limits(1 << 40, 10)).ready()
    assert again.state.groups == context.state.groups
    # The thresholds count from the last snapshot, not from the log start.
    again.fill(8)
    assert again.partition.log.log_start == 0
    again.fill(1)
    assert again.partition.log.log_start > 20


def test_log_start_moves_only_after_the_snapshot_commits(bench: Bench) -> None:
    context = LogWithState(bench, Limits(1 << 40, 10)).ready()
    context.fill(9)
    bench.hold_flushes = True
    context.put("g", "tenth")
    bench.settle()
    assert context.partition.log.end.offset > 10
    assert context.partition.log.log_start == 0
    again = LogWithState(bench.crashed(CrashMode.LOSE_ALL)).ready()
    assert len(again.state.groups["g"]) == 9
