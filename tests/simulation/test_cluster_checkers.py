"""The cluster simulator detects deliberate bugs and reports the expected invariant.

It must also accept rare situations that only look like violations.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any
from unittest import mock

import msgspec
import pytest

from ringlog.broker.peers.gossip import RAFT_FIRST_BYTE
from ringlog.broker.replicas.disk_io import RuntimeDisk
from ringlog.broker.replicas.partition import Partition
from ringlog.registry.model import Assignment, Moving, TopicState
from ringlog.replication.driver import Driver
from ringlog.replication.messages import VoteAnswer, decode
from ringlog.storage.compaction.key_map import KeyMap
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.state.producer_state import ProducerTable
from ringlog.storage.state.raft_state import RaftState
from ringlog.storage.types import Position
from ringlog.tools.simulator.cluster.checks.compaction_model import CheckedPart
from ringlog.tools.simulator.cluster.checks.liveness import describe_pending, replicas_of
from ringlog.tools.simulator.cluster.options import COMPACTED_SEEDS, Topic
from ringlog.tools.simulator.cluster.runs import Result, run_seed, shrink
from ringlog.tools.simulator.cluster.workload import Producer
from ringlog.tools.simulator.cluster.world import ClusterWorld
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedDisk
from ringlog.tools.simulator.tiering.world import TieredWorld
from ringlog.tools.simulator.violation import Violation
from tests.simulation.fault_free_group import TOPIC, FaultFreeWorld, fault_free_options

STEPS = 3_000
BUDGET = 40
"""The number of seeds within which each bug must be detected."""
KNOWN_SEEDS = {"await_commit": 1, "retry": 31}
"""The seed to try first, for the bugs that seed 0 does not detect."""


def _forget_votes(
    self: RuntimeDisk, state: RaftState, on_done: Callable[[Exception | None], None]
) -> None:
    del state
    self._runtime.run(lambda: None, lambda _result, error: on_done(error))


def _answer_at_once(self: Partition, end: Position, wait: Any) -> None:
    del self, end
    wait.on_complete(None)


BROKEN: list[tuple[type, str, object, set[str]]] = [
    (Driver, "stored", property(lambda self: self._log.end), {"GO2"}),
    (RuntimeDisk, "save_state", _forget_votes, {"GO1"}),
    (ProducerTable, "check", lambda _self, _header: None, {"HISTORY"}),
    (Partition, "await_commit", _answer_at_once, {"HISTORY"}),
    (Partition, "stable_end", property(lambda self: self.log.end.offset), {"HISTORY", "BP3"}),
    (Driver, "retry", lambda _self: None, {"LIVE"}),
]
"""Each bug as (class, attribute, replacement, invariants that may report it)."""


class _Endless(BaseException):
    """Ends a run in which a bug only makes the cluster spin. It would take minutes to report."""


def _stop_if_endless(world) -> None:
    if world.events.event_count > 10 * STEPS:
        raise _Endless


def _hunt(owner: type, name: str, broken: object) -> Result:
    with mock.patch.object(owner, name, broken):
        for seed in (KNOWN_SEEDS.get(name, 0), *range(BUDGET)):
            with suppress(_Endless):
                if (result := run_seed(seed, STEPS, progress=_stop_if_endless)).failure:
                    return result
    pytest.fail(f"{owner.__name__}.{name} is broken, but no seed detected it")


@pytest.mark.parametrize(
    ("owner", "name", "broken", "invariants"),
    BROKEN,
    ids=[f"{o.__name__}.{n}" for o, n, *_ in BROKEN],
)
def test_deliberate_bug_is_detected(
    owner: type, name: str, broken: object, invariants: set[str]
) -> None:
    result = _hunt(owner, name, broken)
    assert result.invariant in invariants, result.failure
    assert f"--seed {result.seed} --steps {STEPS}" in result.command


def _keep_only_values(_self, records, _horizon):
    """Keep replaced values. Keep a tombstone only if it could be the last record of the log."""
    last = len(records) - 1
    return [at for at, record in enumerate(records) if record.value is not None or at == last]


@pytest.mark.parametrize(
    ("survivors", "invariant"),
    [(lambda _self, _records, _horizon: [], "CO2"), (_keep_only_values, "CO3")],
    ids=["latest values are removed", "deleted keys come back"],
)
def test_deliberate_compaction_bug_is_detected(survivors, invariant):
    with mock.patch.object(KeyMap, "survivors", survivors):
        failures = (run_seed(seed, STEPS).invariant for seed in COMPACTED_SEEDS[4:12])
        assert next(filter(None, failures), None) == invariant


def test_compaction_check_does_not_reread_unchanged_segments() -> None:
    config = {"cleanup.policy": "compact", "segment.bytes": "700"}
    world = _world(topics=(Topic(TOPIC, 1, 3, config),), is_compacted=True)
    world.run(1_000)
    (partition,) = world.partitions
    model, checked = world.committed_log(partition).compaction, CheckedPart()
    replica = replicas_of(world, partition)[0]
    assert model.check(replica, checked)
    assert checked.held
    with mock.patch.object(PartitionLog, "read", side_effect=AssertionError):
        assert model.check(replica, checked)


def test_failing_run_shrinks_to_fewer_steps() -> None:
    log_lines: list[str] = []
    with mock.patch.object(Driver, "stored", property(lambda self: self._log.end)):
        result = run_seed(0, STEPS)
        small = shrink(result, log_lines.append)
        assert run_seed(small.seed, small.steps, small.without).failure == small.failure
    assert small.invariant == result.invariant == "GO2"
    assert small.steps < result.steps
    assert log_lines


def test_stale_end_offset_from_a_deposed_leader_is_detected() -> None:
    """An isolated leader with a slow clock takes longest to notice that it was deposed."""
    world = _world(producers=0)
    with mock.patch.object(Partition, "confirm", lambda _self, wait: wait.on_complete(None)):
        world._begin()
        world._until(lambda: world.events.now_us > 2_000_000, 9_000_000, str)
        (log,) = world.checker.committed_logs.values()
        (old,) = (b for b in world.brokers.values() if b.directory_id in log.leaders.values())
        old.clock._base_ms, old.clock._rate = old.clock.monotonic_ms(), 1
        for other in {"b1", "b2", "b3", "writer"} - {old.name}:
            world.network.cut((old.name, other))
            world.network.cut((other, old.name))
        world._until(lambda: len(log.leaders) > 1, 9_000_000, lambda: "no new leader")
        writer = world.client("writer"), world.history, world.stream("writer"), world.partitions
        world.producers.append(Producer(*writer, acks=-1, send_ms=100, value_bytes=0))
        world._until(lambda: log.end.offset > 60, 60_000_000, lambda: "nothing was stored")
        old.clock._rate = 1_000
        with mock.patch.object(world, "_begin"):
            assert _failure_of(world, 0).startswith("HISTORY stale")


def _failure_after_deposing_a_leader() -> str:
    """Cut a leader off while it takes records, and reconnect it once it has been replaced."""
    world = _world()
    world._begin()
    world._until(lambda: world.events.now_us > 2_000_000, 9_000_000, str)
    (log,) = world.checker.committed_logs.values()
    (old,) = (b for b in world.brokers.values() if b.directory_id in log.leaders.values())
    for other in sorted({"b1", "b2", "b3"} - {old.name}):
        world.network.cut((old.name, other))
        world.network.cut((other, old.name))
    world._until(lambda: len(log.leaders) > 1, 9_000_000, lambda: "no new leader")
    with mock.patch.object(world, "_begin"):
        return _failure_of(world, 0)


def test_a_deposed_leader_that_does_not_truncate_is_detected() -> None:
    assert _failure_after_deposing_a_leader() == ""
    with mock.patch.object(PartitionLog, "truncate", return_value=None):
        assert _failure_after_deposing_a_leader().startswith(("BP3", "GO2"))


def _failure_of(world: ClusterWorld, steps: int) -> str:
    try:
        world.run(steps)
    except Violation as broken:
        return str(broken)
    return ""


def _world(**replaced: Any) -> ClusterWorld:
    options = msgspec.structs.replace(fault_free_options(1), producers=1, send_ms=15)
    return ClusterWorld(0, options=msgspec.structs.replace(options, **replaced))


def test_vote_for_a_wiped_candidate_is_not_a_double_vote() -> None:
    world = _world()
    check, wiped = world.peers.on_sent, []

    def wipe_candidate(sender, to, frames):
        is_raft = frames[0][:1] == RAFT_FIRST_BYTE
        for message in [one.message for one in decode(list(frames))] if is_raft else ():
            if isinstance(message, VoteAnswer) and message.granted and not message.is_trial:
                world.brokers[to].crash(CrashMode.KILL)
                world.brokers[to].wipe()
                wiped.append(to)
        check(sender, to, frames)

    world._begin()
    world.peers.on_sent = wipe_candidate
    for broker in world.brokers.values():
        broker.crash(CrashMode.KILL)
    world._until(lambda: bool(wiped), 60_000_000, lambda: "no vote was granted")


@pytest.mark.parametrize(("wiped", "must_finish"), [("joined", False), ("departed", True)])
def test_a_move_must_finish_only_if_a_majority_of_its_raft_voters_is_left(
    wiped: str, must_finish: bool
) -> None:
    world = FaultFreeWorld(1)
    world._begin()
    world.admin.create("x0", 1, 2, {})
    world.until(lambda: world.admin.waiting == 0)
    topic = world.topics["x0"]
    joined, stayed = topic.partitions[0].replicas
    (departed,) = world.brokers.keys() - {joined, stayed}
    # Raft has completed this move, but the controller has not recorded the result yet.
    row = Assignment(
        replicas=(departed, stayed),
        directories=(world.brokers[departed].directory_id, world.brokers[stayed].directory_id),
        moving=Moving(target=(joined, stayed), max_bytes_per_second=0),
    )
    victim = world.brokers[joined if wiped == "joined" else departed]
    victim.crash(CrashMode.KILL)
    victim.wipe()
    topics = {**world.topics, "x0": msgspec.structs.replace(topic, partitions=(row,))}
    with mock.patch.object(ClusterWorld, "topics", topics):
        assert ("x0-0 has the assignment" in describe_pending(world)) == must_finish


def test_no_disk_is_wiped_while_the_groups_lack_another_voter() -> None:
    world = FaultFreeWorld(1)
    world._begin()
    victim = world.faults._victim
    absent = next(broker for broker in world.brokers.values() if broker is not victim)
    with mock.patch.object(world, "restart"):
        absent.stop()
        world.until(lambda: absent.number not in world.registry_service.shared.brokers)
        world.start_member(0)
        world.until(lambda: world.have_joined(1))
    world.faults._wipe(world.stream("wipe"))
    assert not world.lost_disks

    for broker in world.brokers.values():
        world.restart(broker)
    voter = absent.directory_id
    world.until(
        lambda: all(voter in row.directories for row in world.topics["__groups"].partitions)
    )
    world.faults._wipe(world.stream("wipe"))
    assert len(world.lost_disks) == 1


@pytest.mark.parametrize(
    ("world_type", "topic", "is_wiped"),
    [(ClusterWorld, "t0.g.dlq", False), (ClusterWorld, "x0", True), (TieredWorld, "x0", False)],
)
def test_a_wipe_takes_the_majority_only_of_a_topic_that_the_run_does_not_need(
    world_type: type[ClusterWorld], topic: str, is_wiped: bool
) -> None:
    world = FaultFreeWorld(1)
    world.expendable_topics = world_type.expendable_topics
    world._begin()
    world.admin.create(topic, 3, 1, {})  # each broker has the only replica of one partition
    world.until(lambda: world.admin.waiting == 0)
    world.faults._wipe(world.stream("wipe"))
    assert bool(world.lost_disks) == is_wiped


def test_only_a_topic_being_deleted_may_commit_without_a_durable_majority() -> None:
    world = _world()
    world._begin()
    world.checker._disk_of = lambda _directory_id: SimulatedDisk()  # the directories are gone
    deleting = {TOPIC: msgspec.structs.replace(world.topics[TOPIC], state=TopicState.DELETING)}
    counts = world.checker.counts
    with mock.patch.object(ClusterWorld, "topics", deleting):
        world._until(lambda: counts["entry"] > 5, 5_000_000, lambda: "nothing was committed")
    with pytest.raises(Violation, match="durable on only 0 of 3"):
        world._until(lambda: False, 5_000_000, lambda: "the commits were accepted")


def test_lost_response_with_acks_0_stores_no_duplicates() -> None:
    def run() -> str:
        world = _world(acks=0)
        reply, lost = world.clients.reply, []

        def lose_one(peer, frames):
            if not lost and world.checker.counts["entry"] > 5:
                connection = world.clients._connections[peer][0]
                if connection.client.name == "c1":
                    lost.append(peer)
                    world.clients._end(connection, None, "cut")
            reply(peer, frames)

        world.clients.reply = lose_one
        return _failure_of(world, 1_000)

    assert run() == ""
    with mock.patch.object(ProducerTable, "check", return_value=None):
        assert run().startswith("HISTORY duplicate"), "the producer did not resend a stored batch"
