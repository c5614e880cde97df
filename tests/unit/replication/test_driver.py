"""Tests for the driver's ordering of disk writes, commits and messages."""

import random
from collections.abc import Callable
from uuid import UUID

import pytest

from ringlog.replication.driver import Driver
from ringlog.replication.effects import Read, SaveState, Send, Truncated
from ringlog.replication.messages import Message, Payload, VoteAnswer
from ringlog.replication.raft import Raft
from ringlog.storage.errors import DamagedLog, DiskFull, LogDirFailed
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.read import ReadPlan, ReadResult
from ringlog.storage.log.recovery import create_partition, open_partition_log
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.state.raft_state import RaftState, load_raft_state, save_raft_state
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import LeaderEpoch, Offset, Position
from tests.unit.replication import raft_bench
from tests.unit.replication.raft_bench import Bench

BATCH = encode_batch([b"v"])
IDENTITY = PartitionIdentity(topic="t", topic_uuid=UUID(int=1), partition=0, created_ms=0)

Done = Callable[[LogJob, Exception | None], None]


class World:
    """Fake disk, group and owner for one driver. Jobs wait until `finish` is called."""

    def __init__(self, *, flushed: bool = True) -> None:
        root = MemoryDirectory()
        root.create()
        self.directory = root.subdirectory("t-0")
        marks = DurableMarks.open(root)
        create_partition(self.directory, marks, IDENTITY, configuration=["me"])
        opened = open_partition_log(self.directory, marks, IDENTITY, LogConfig(), now_ms=0)
        self.log: PartitionLog = opened.log
        self.jobs: list[tuple[LogJob, Done, bool]] = []
        self.saves: list[tuple[RaftState, Callable[[Exception | None], None]]] = []
        self.notified: list[tuple[str, object]] = []
        self.stored: list[Position] = []
        self.deadlines: list[int | None] = []
        state = load_raft_state(self.directory, seed=IDENTITY.checksum_seed)
        raft = Raft(self.log, state, me="me", rng=random.Random(0))
        self.driver = Driver(self.log, raft, self, flushed=flushed, group=self)
        self.driver.attach(self)

    # -- Disk

    def store(self, job: LogJob, on_done: Done, *, sync: bool) -> None:
        self.jobs.append((job, on_done, sync))

    def save_state(self, state: RaftState, on_done: Callable[[Exception | None], None]) -> None:
        self.saves.append((state, on_done))

    def read(
        self,
        plan: ReadPlan,
        on_done: Callable[[ReadResult | None, Exception | None], None],
        *,
        is_filling: bool,
    ) -> None:
        raise AssertionError("a sole voter reads nothing")

    # -- Group

    def send(self, to: str, message: Message, payload: Payload) -> None:
        raise AssertionError("a sole voter speaks to nobody")

    def on_leader(self, leader: str | None, term: LeaderEpoch) -> None:
        pass

    def on_truncated(self, end: Position) -> None:
        raise AssertionError("nothing of a sole voter is cut")

    def on_damaged(self, error: Exception) -> None:
        raise error

    def on_confirmed(self, ticket: int, *, ok: bool) -> None:
        self.notified.append(("confirmed", (ticket, ok)))

    def on_deadline(self, deadline_ms: int | None) -> None:
        self.deadlines.append(deadline_ms)

    # -- Owner

    def on_batch_received(self, size_bytes: int) -> None:
        self.notified.append(("taken", size_bytes))

    def on_stored(self, position: Position) -> None:
        self.stored.append(position)

    def on_released(self, size_bytes: int) -> None:
        if size_bytes:
            self.notified.append(("released", size_bytes))

    def on_committed(self, position: Position) -> None:
        self.notified.append(("committed", position))

    def on_log_start(self, log_start: Offset, *, by_reset: bool) -> None:
        self.notified.append(("log start by reset" if by_reset else "log start", log_start))

    def on_disk_full(self, error: Exception) -> None:
        self.notified.append(("full", str(error)))

    def on_storage_failed(self, error: Exception) -> None:
        self.notified.append(("failed", str(error)))

    # -- steps

    def finish(self, error: Exception | None = None) -> bool:
        """Complete the job in flight and return whether it was flushed."""
        job, on_done, sync = self.jobs.pop(0)
        if error is None:
            job.write()
            if sync:
                job.sync()
                job.mark()
        on_done(job, error)
        return sync

    def begin(self) -> World:
        """Start the driver and commit the term-start entry."""
        self.driver.start(0)
        state, saved = self.saves.pop()
        save_raft_state(self.directory, state, seed=IDENTITY.checksum_seed)
        saved(None)
        self.finish()
        self.notified.clear()
        return self

    def append(self) -> Offset:
        offset = self.driver.append(BATCH, read_header(BATCH), 0)
        self.driver.pump()
        return offset


def at(offset: int, own: int = 1) -> Position:
    return Position(Offset(offset), own)


def facts(world: World) -> tuple[bool, bool]:
    """Return the driver's `leads` and `knows_commit` properties."""
    return world.driver.leads, world.driver.knows_commit


def test_term_start_entry_waits_until_the_term_is_saved() -> None:
    world = World()
    world.driver.start(0)
    assert world.jobs == []
    assert facts(world) == (False, False)
    world.saves.pop()[1](None)
    assert facts(world) == (True, False)
    world.finish()
    assert facts(world) == (True, True)
    assert world.notified == [("committed", at(0))]


def test_commit_advances_on_job_completion_and_never_on_append() -> None:
    world = World().begin()
    assert world.append() == 0
    assert world.notified == []
    assert world.driver.committed == at(0)
    world.finish()
    assert world.notified == [("released", len(BATCH)), ("committed", at(1))]


def test_appends_during_a_job_are_grouped_into_the_next_job() -> None:
    world = World().begin()
    for _ in range(3):
        world.append()
    assert len(world.jobs) == 1
    world.finish()
    assert world.driver.committed == at(1)
    assert len(world.jobs) == 1
    world.finish()
    assert world.driver.committed == at(3)
    assert world.jobs == []


def test_weak_flush_policy_commits_on_write_but_flushes_control_entries() -> None:
    world = World(flushed=False)
    world.driver.start(0)
    world.saves.pop()[1](None)
    assert world.finish() is True
    world.append()
    assert world.finish() is False
    assert world.driver.committed == at(1)
    assert world.log.durable == at(0)
    world.driver.pump(sync=True)
    assert world.finish() is True
    assert world.log.durable == at(1)
    world.driver.pump(sync=True)
    assert world.jobs == [], "nothing was left to flush"


def test_sync_requested_during_a_job_is_not_lost() -> None:
    world = World(flushed=False)
    world.driver.start(0)
    world.saves.pop()[1](None)
    world.finish()
    world.append()
    world.driver.pump(sync=True)
    assert world.finish() is False
    assert world.finish() is True
    assert world.log.durable == at(1)


def test_log_start_moves_on_commit_and_is_reported_when_durable() -> None:
    world = World().begin()
    world.append()
    world.append()
    world.finish()
    world.finish()
    world.notified.clear()
    assert world.driver.propose_log_start(Offset(1)) == at(2, 2)
    world.driver.pump()
    assert world.log.log_start == 0
    world.finish()
    assert world.log.log_start == 1
    assert world.notified == [("committed", at(2, 2))]
    world.finish()
    assert world.notified[1:] == [("log start", 1)]


def test_recommitting_control_entries_after_a_restart_undoes_nothing() -> None:
    world = World().begin()
    for _ in range(3):
        world.append()
        world.finish()
    for offset in (2, 1):
        world.driver.propose_log_start(Offset(offset))
        world.driver.pump()
        world.finish()
    while world.jobs:
        world.finish()
    assert world.log.log_start == 2


def test_nothing_is_committed_or_stored_after_a_failed_job() -> None:
    world = World().begin()
    world.append()
    world.append()
    world.finish(LogDirFailed("no"))
    assert world.notified[0][0] == "released"
    assert world.notified[-1] == ("failed", "no")
    assert world.driver.committed == at(0)
    world.append()
    world.driver.pump(sync=True)
    assert world.jobs == []
    released = sum(
        size for what, size in world.notified if what == "released" and type(size) is int
    )
    assert released == 2 * len(BATCH)


def test_failure_to_save_the_term_is_a_storage_failure() -> None:
    world = World()
    world.driver.start(0)
    world.saves.pop()[1](LogDirFailed("no"))
    assert world.notified == [("failed", "no")]
    assert not world.driver.leads


def test_job_is_retried_in_order_after_a_full_disk() -> None:
    world = World().begin()
    world.append()
    job = world.jobs[0][0]
    world.finish(DiskFull("full"))
    assert world.notified == [("full", "full")]
    world.append()
    assert world.jobs == [], "a later job overtook the one that waits"
    world.driver.retry()
    assert world.jobs[0][0] is job
    world.driver.retry()
    assert len(world.jobs) == 1, "stored twice"
    world.finish()
    world.finish()
    assert world.driver.committed == at(2)


def test_abandoned_driver_releases_memory_and_stops_writing() -> None:
    world = World().begin()
    idle: list[bool] = []
    world.append()
    world.append()
    world.driver.abandon()
    world.driver.when_idle(lambda: idle.append(True))
    assert idle == []
    world.finish()
    assert idle == [True]
    assert world.jobs == []
    released = sum(
        size for what, size in world.notified if what == "released" and type(size) is int
    )
    assert released == 2 * len(BATCH)


def test_abandon_drops_a_job_that_waits_for_space() -> None:
    world = World().begin()
    idle: list[bool] = []
    world.append()
    world.finish(DiskFull("full"))
    world.driver.abandon()
    world.driver.when_idle(lambda: idle.append(True))
    assert idle == [True]
    world.driver.retry()
    assert world.jobs == []


def test_idle_callback_runs_when_nothing_is_pending() -> None:
    world = World().begin()
    idle: list[bool] = []
    world.append()
    world.append()
    world.driver.when_idle(lambda: idle.append(True))
    world.finish()
    assert idle == []
    world.finish()
    assert idle == [True]
    world.append()
    world.finish()
    assert idle == [True]


def test_idle_callback_waits_for_a_state_save_in_flight() -> None:
    world = World()
    idle: list[str] = []
    world.driver.start(0)
    saved = world.saves.pop()[1]
    world.driver.when_idle(lambda: idle.append("idle"))
    assert idle == [], "raft-state is being replaced: the directory must stay where it is"
    saved(None)
    assert idle == [], "the term-start entry is pending"
    world.finish()
    assert idle == ["idle"]


def test_abandoned_driver_finishes_its_state_save_and_starts_no_other() -> None:
    world = World()
    idle: list[str] = []
    world.driver.start(0)
    saved = world.saves.pop()[1]
    world.driver.abandon()
    world.driver.when_idle(lambda: idle.append("idle"))
    assert idle == []
    saved(None)
    assert idle == ["idle"]
    world.driver.perform([SaveState(RaftState())])
    assert world.saves == [], "the directory may be another topic's by now"


def test_idle_callback_waits_for_the_job_in_flight_after_a_failed_save() -> None:
    world = World().begin()
    idle: list[str] = []
    world.append()
    world.driver.perform([SaveState(RaftState(term=LeaderEpoch(2)))])
    world.driver.when_idle(lambda: idle.append("idle"))
    world.saves.pop()[1](LogDirFailed("gone"))
    assert world.notified[-1] == ("failed", "gone")
    assert idle == []
    world.finish()
    assert idle == ["idle"]


def test_no_job_follows_the_close_job() -> None:
    world = World().begin()
    world.append()
    world.finish()
    world.driver.close_job()
    world.driver.pump(sync=True)
    assert world.jobs == []


def test_only_leader_appends_and_log_start_cannot_pass_the_high_watermark() -> None:
    world = World()
    with pytest.raises(AssertionError, match="only a leader"):
        world.driver.append(BATCH, read_header(BATCH), 0)
    world.begin()
    with pytest.raises(AssertionError, match="high watermark"):
        world.driver.propose_log_start(Offset(1))


def test_stored_position_is_reported_after_each_job() -> None:
    world = World().begin()
    world.stored.clear()
    world.append()
    world.append()
    assert world.stored == []
    world.finish()
    assert world.stored == [at(1)]
    assert world.driver.stored == at(1)
    world.finish()
    assert world.stored == [at(1), at(2)]


def test_deadline_is_reported_only_when_it_changes() -> None:
    bench = Bench("abc")
    one = bench.elect("a")
    one.deadlines.clear()
    one.append()
    bench.settle()
    assert one.deadlines == []
    bench.pass_time(400)
    assert len(set(one.deadlines)) == len(one.deadlines) > 0
    assert one.deadlines[-1] == one.raft.next_deadline_ms()
    assert World().begin().deadlines[-1] is None, "a sole voter needs no timer"


# -- with several replicas -------------------------------------------------------------------


def test_message_waits_for_all_earlier_state_saves() -> None:
    bench = Bench()
    one = bench["a"]
    one.hold = True
    vote = VoteAnswer(1, is_trial=False, granted=True)
    first, second = RaftState(term=LeaderEpoch(1)), RaftState(term=LeaderEpoch(2))
    one.driver.perform([Send("b", vote)])
    assert len(bench.network) == 1, "no state save is in flight"
    one.driver.perform([SaveState(first), Send("b", vote), SaveState(second), Send("c", vote)])
    one.driver.perform([Send("d", vote)])
    assert len(bench.network) == 1
    one.flush(1)
    assert [sent.to for sent in bench.network] == ["b", "b"]
    one.flush(1)
    assert [sent.to for sent in bench.network] == ["b", "b", "c", "d"]


def test_state_saves_requested_during_a_save_are_coalesced() -> None:
    one = Bench()["a"]
    one.hold = True
    for term in (1, 2, 3):
        one.driver.perform([SaveState(RaftState(term=LeaderEpoch(term)))])
    one.flush(1)
    assert len(one.held) == 1
    one.flush()
    state = load_raft_state(one.directory, seed=raft_bench.IDENTITY.checksum_seed)
    assert state.term == 3


def test_job_started_before_a_reset_does_not_report_a_stored_position() -> None:
    bench = Bench("abc")
    one = bench["a"]
    one.hold = True
    one.append_control_entry()
    start = StartState(base_offset=Offset(5), base_own=2, configuration=("a",), log_start=Offset(5))
    one.raft.view.reset(start)
    notified: list[Position] = []
    one.on_stored = notified.append  # type: ignore[method-assign,assignment]  # a spy
    one.flush(1)
    assert notified == []
    one.flush()
    assert notified == [at(5, 2)]


def test_log_start_from_a_reset_is_reported_with_by_reset() -> None:
    bench = Bench("abc")
    one = bench["a"]
    one.hold = True
    notified: list[tuple[Offset, bool]] = []

    def spy(log_start: Offset, *, by_reset: bool) -> None:
        notified.append((log_start, by_reset))

    one.on_log_start = spy  # type: ignore[method-assign]  # a spy
    start = StartState(base_offset=Offset(5), base_own=2, configuration=("a",), log_start=Offset(5))
    one.raft.view.reset(start)
    one.driver.perform([Truncated(start.base, is_reset=True)])
    assert notified == []
    one.flush()
    assert notified == [(5, True)]


def test_unreadable_batch_for_a_follower_is_reported_as_damage() -> None:
    bench = Bench("abc")
    one = bench.elect("a")
    one.append()
    bench.settle()
    one.hold = True
    request = Read("b", at(0, 0), Offset(1), 100, LeaderEpoch(1))
    one.driver.perform([request])
    file = one.directory.open(segment_name(Offset(0)))
    file.pwrite([b"?"], 62)
    one.flush()
    (error,) = one.damage
    assert isinstance(error, DamagedLog)
