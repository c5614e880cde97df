"""Events that interrupt a replica while it is being discarded or copied."""

from collections.abc import Callable
from functools import partial

import pytest

from ringlog.broker.replicas.loader import OnDone, PartitionLoader
from ringlog.broker.replicas.slots import HostedTopic, ReplicaSlot
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import RefetchReplicaRequest
from ringlog.registry.model import TopicInfo, TopicState
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.types import Offset
from tests.faults.brokers import FIRST, VALUES, Brokers
from tests.unit.broker.core_bench import batch
from tests.unit.broker.handlers.admin.test_replica_recovery import force
from tests.unit.broker.plans_bench import apply, cancel, current_assignment, plan, send_apply, state

SLOWLY = 65_536


def filled(brokers: Brokers) -> Brokers:
    """Write enough records that a throttled copy takes 15 seconds."""
    for _ in range(40):
        brokers.produce(b"x" * 25_000)
    return brokers


def test_broker_starts_with_a_partial_log_in_which_it_was_the_sole_voter() -> None:
    brokers = filled(Brokers(1, spare=2))
    apply(brokers, plan(brokers, "replace", 1, 2))
    brokers.advance(9_000)
    send_apply(brokers, plan(brokers, "replace", 2, 1), SLOWLY)
    brokers.advance(3_000)
    brokers.kill(1)
    brokers.start(1)
    brokers.advance(3_000)
    group = brokers.partition_on(1).group
    assert group.configuration.voters == (group.me,)
    assert brokers.bench(1).core.cluster._lifecycle._idle is None, "startup must have finished"


def test_copy_of_records_older_than_a_recovery_survives_leader_changes_and_restarts() -> None:
    brokers = filled(Brokers(spare=1))
    brokers.delete_records(3)
    brokers.advance(1_000)
    for number in (1, 2):
        brokers.kill(number)
    brokers.advance(10_000)
    force(brokers)
    for number in (1, 2):
        brokers.start(number)
    brokers.advance(20_000)
    plan_id = plan(brokers, "replace", 2, 4)
    send_apply(brokers, plan_id, SLOWLY)
    brokers.advance(3_000)
    brokers.kill(4)
    brokers.start(4)
    other = 1 if brokers.leader == 3 else 3
    brokers.until(lambda: bool(brokers.leaders()) and brokers.try_to_lead(other))
    brokers.until(lambda: state(brokers, plan_id) == "done", 60_000)
    assert brokers.discarded_replicas(4) == 0


@pytest.mark.parametrize("end", ["deleted", "stopped", "moved"])
def test_replica_can_be_removed_while_it_waits_to_be_discarded(end: str) -> None:
    brokers = Brokers(spare=1)
    slow = brokers.bench(2)
    slow.hold_flushes = True
    brokers.produce(b"x")
    brokers.bench(1).send(m.ApiKey.REFETCH_REPLICA, RefetchReplicaRequest("t", b"", 0, 2, 10_000))
    brokers.advance(1_500)
    stopped: list[bool] = []
    if end == "deleted":
        brokers.controller.send(m.ApiKey.DELETE_TOPIC, m.DeleteTopicRequest("t", b"", 10_000))
    elif end == "stopped":
        slow.core.stop(lambda: stopped.append(True))
    else:
        apply(brokers, plan(brokers, "replace", 2, 4))
    brokers.advance(5_000)
    slow.hold_flushes = False
    brokers.advance(5_000)
    assert slow.failure is None
    assert brokers.discarded_replicas(2) == 0
    assert stopped or not slow.disk.directory().subdirectory("t-0").exists("start-state")


@pytest.mark.parametrize("is_back_first", [False, True])
def test_replica_can_move_away_and_back_while_a_worker_discards_it(
    monkeypatch: pytest.MonkeyPatch, *, is_back_first: bool
) -> None:
    brokers = Brokers(spare=1)
    slow = brokers.bench(2)
    run = slow.run
    held: list[Callable[[], None]] = []

    def hold(work: Callable[[], object], done: Callable[[object, Exception | None], None]) -> None:
        if getattr(work, "__name__", "") == "renew":
            held.append(partial(done, work(), None))
        else:
            run(work, done)

    monkeypatch.setattr(slow, "run", hold)
    brokers.bench(1).send(m.ApiKey.REFETCH_REPLICA, RefetchReplicaRequest("t", b"", 0, 2, 10_000))
    brokers.until(lambda: bool(held))
    apply(brokers, plan(brokers, "replace", 2, 4))
    brokers.advance(5_000)
    assert slow.disk.directory().exists("t-0"), "a worker still uses the files"
    if not is_back_first:
        held.pop()()
    plan_id = plan(brokers, "replace", 4, 2)
    apply(brokers, plan_id)
    brokers.advance(5_000)
    if is_back_first:
        held.pop()()
    brokers.until(lambda: state(brokers, plan_id) == "done")
    brokers.until(lambda: brokers.try_to_lead(2) and brokers.serves(2))


def hint_of(brokers: Brokers, number: int) -> str:
    ((_key, damage),) = brokers.bench(number).core.partitions.damaged()
    return damage.hint


def test_damaged_copy_of_a_sole_replica_gives_a_working_hint() -> None:
    brokers = filled(Brokers(1, spare=2))
    plan_id = plan(brokers, "replace", 1, 2)
    send_apply(brokers, plan_id, SLOWLY)
    brokers.advance(300)
    brokers.kill(2)
    brokers.flip(2, FIRST, 100)
    brokers.start(2)
    brokers.advance(3_000)
    assert "cancel the plan and create a new one" in hint_of(brokers, 2)
    cancel(brokers, plan_id)
    brokers.advance(9_000)
    apply(brokers, plan(brokers, "replace", 1, 2))
    brokers.until(lambda: brokers.leaders() == [2] and brokers.count_served(2) == len(VALUES) + 40)


def test_unreplicated_batch_lost_by_one_of_two_replicas_gives_a_working_hint() -> None:
    brokers = Brokers(2)
    brokers.cut_link(1, 2)
    for _ in range(4):
        brokers.bench(1).send_produce(batch(b"u" * 25_000))
        brokers.settle()
    brokers.kill(1)
    brokers.flip(1, f"t-0/{segment_name(Offset(len(VALUES)))}", 100)
    brokers.cut.clear()
    brokers.start(1)
    brokers.advance(10_000)
    assert "ringlog cluster recover t --partition 0" in hint_of(brokers, 1)
    brokers.kill(1)
    brokers.advance(10_000)
    force(brokers, number=2)
    brokers.restart_as_leader(1)
    brokers.produce(b"x")


@pytest.mark.parametrize("away_ms", [0, 1_000, 4_000])
def test_one_of_two_replicas_catches_up_however_soon_it_returns_empty(away_ms: int) -> None:
    brokers = Brokers(2)
    brokers.kill(2)
    brokers.wipe(2)
    brokers.advance(away_ms)
    brokers.start(2)
    brokers.advance(10_000)
    brokers.until(lambda: brokers.try_to_lead(2) and brokers.serves(2))


def test_replica_can_be_discarded_before_the_rest_of_its_topic_is_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    brokers = Brokers()
    two = TopicInfo("u", b"u" * 16, TopicState.CREATING, {}, (current_assignment(brokers),) * 2, 1)
    brokers.registries[brokers.shared.controller_id].create_topic(two)
    brokers.advance(2_000)
    brokers.kill(2)
    held: list[Callable[[], None]] = []
    at_once = PartitionLoader.open

    def slowly(
        me: PartitionLoader, topic: HostedTopic, slot: ReplicaSlot, *, create: bool, on_done: OnDone
    ) -> None:
        held.append(partial(at_once, me, topic, slot, create=create, on_done=on_done))
        if slot.identity.partition == 0:
            held.pop()()

    monkeypatch.setattr(PartitionLoader, "open", slowly)
    brokers.start(2)
    brokers.advance(1_000)
    brokers.bench(1).core.partitions.find("u", b"", 0).group.order_discard(
        brokers.directory_id(2), 0
    )
    brokers.advance(1_000)
    held.pop()()
    brokers.advance(3_000)
    assert brokers.discarded_replicas(2) == 1
    assert not any(slot.failure for slot in brokers.bench(2).core.partitions.slots())


def test_sole_voter_that_learns_of_a_recovery_does_not_block_startup() -> None:
    brokers = filled(Brokers(1, spare=2))
    send_apply(brokers, plan(brokers, "replace", 1, 3), SLOWLY)
    brokers.advance(3_000)
    brokers.kill(1)
    brokers.advance(10_000)
    brokers.cut_link(2, 3)  # hide this from the controller
    force(brokers)
    brokers.start(1)
    brokers.bench(1).hold_flushes = True
    brokers.advance(1_000)
    brokers.bench(1).hold_flushes = False
    brokers.until(lambda: brokers.bench(1).started)
