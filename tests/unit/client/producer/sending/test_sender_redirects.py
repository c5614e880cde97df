"""Tests for the routing and order of batches when leaders move or fail."""

from ringlog.client.errors import (
    Busy,
    DeadlineExceeded,
    DeliveryExpired,
    DeliveryUnknown,
    LeaderNotAvailable,
    NoBrokerReachable,
    NotLeader,
    RequestTimedOut,
)
from ringlog.client.network.requests import LEADER_CHECK_MS
from ringlog.client.network.routing.redirects import MAX_HOPS
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.sending.effects import Produce
from tests.unit.client.producer_world import LOST, World, header

DEAD = NoBrokerReachable("a:1: connection refused")


def moved(broker_id: int = 2, epoch: int = 2) -> NotLeader:
    endpoint = {1: "a:1", 2: "b:2", 3: "c:3"}[broker_id]
    return NotLeader("not the leader", broker_id=broker_id, endpoint=endpoint, leader_epoch=epoch)


def sequences(produce: Produce) -> list[int]:
    return [header(batch).base_sequence for batch in produce.batches]


def several(world: World, count: int) -> tuple[list[Batch], list[Produce]]:
    """Put several full batches in flight to partition 0, each in its own request."""
    batches = [world.open(b"a", b"b", b"c", b"d") for _ in range(count)]
    sent, world.sent = world.sent, []
    assert [one.batches for one in sent] == [[batch] for batch in batches]
    return batches, sent


def test_redirected_batch_goes_to_the_new_leader_immediately() -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open()
    before = world.wants_metadata
    world.answer(world.take(), moved())
    again = world.take()
    assert (again.broker_id, again.batches, world.now_ms) == (2, [batch], 0)
    world.answer(again, 7)
    assert batch.base_offset == 7
    assert world.wants_metadata == before
    world.open()
    assert world.take().broker_id == 2


def test_redirected_batches_keep_their_order_and_sequence_numbers() -> None:
    world = World()
    world.ack_first_batch()
    batches, sent = several(world, 3)
    first = [header(batch).base_sequence for batch in batches]
    world.answer(sent[0], moved())
    assert world.sent == [], "the old leader may still respond to the rest"
    world.answer(sent[1], moved())
    newer = world.open(b"1", b"2", b"3", b"4")
    assert world.sent == []
    world.answer(sent[2], moved())
    again = world.take()
    assert (again.broker_id, again.batches) == (2, [*batches, newer])
    assert sequences(again)[:3] == first
    assert world.now_ms == 0


def test_batches_rejected_together_count_as_one_redirect() -> None:
    world = World(max_in_flight=5)
    world.ack_first_batch()
    batches, sent = several(world, 5)
    for one in sent:
        world.answer(one, moved())
    assert world.take().batches == batches
    assert world.now_ms == 0


def test_batch_with_a_lost_response_keeps_its_sequence_across_a_redirect() -> None:
    world = World()
    world.ack_first_batch()
    batches, sent = several(world, 2)
    sequence = header(batches[0]).base_sequence
    world.fail(sent[0], LOST)
    world.answer(sent[1], moved())
    world.wait(100)
    again = world.take()
    assert (again.broker_id, again.batches) == (2, batches)
    assert sequences(again)[0] == sequence
    world.wait(20_000)
    assert isinstance(world.error_of(batches[0]), DeliveryUnknown)


def test_redirect_loop_backs_off_after_max_hops() -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open()
    asked = 0
    while not batch.done:
        at_once = 0
        while world.sent:
            sent = world.take()
            at_once += 1
            world.answer(sent, moved(3 - sent.broker_id, epoch=1))
        asked += at_once
        assert at_once <= 1 + MAX_HOPS
        world.wait(10)
    assert MAX_HOPS < asked <= 100
    error = world.error_of(batch)
    assert isinstance(error, DeadlineExceeded)
    assert not isinstance(error, DeliveryUnknown)
    assert "not the leader" in error.cause


def test_stale_redirect_is_ignored() -> None:
    world = World()
    world.lead(1, 1, epoch=5)
    world.ack_first_batch()
    world.open()
    before = world.wants_metadata
    world.answer(world.take(), moved(2, epoch=4))
    assert world.sent == []
    assert world.wants_metadata == before + 1
    world.wait(60)
    assert world.take().broker_id == 1


def test_busy_new_leader_causes_a_backoff() -> None:
    world = World()
    world.ack_first_batch()
    world.open()
    world.answer(world.take(), moved())
    world.answer(world.take(), Busy("full"))
    assert world.sent == []
    world.wait(60)
    assert world.take().broker_id == 2


def test_dead_or_hung_leader_does_not_block_other_partitions() -> None:
    world = World()
    world.lead(1, 2)
    world.ack_first_batch()
    silent = world.open(partition=0)
    stuck = world.take()
    for turn in range(20):
        batch = world.open(partition=1)
        sent = world.take()
        assert (sent.broker_id, sent.batches) == (2, [batch])
        world.answer(sent, turn)
        assert batch.base_offset == turn
    world.fail(stuck, DEAD, sent=False)
    for _ in range(20):
        batch = world.open(partition=1)
        world.answer(world.take(), 99)
        assert batch.base_offset == 99
    assert world.now_ms == 0
    assert not silent.done


def test_expiry_error_names_the_dead_leader() -> None:
    world = World()
    world.lead(1, 2)
    world.ack_first_batch()
    batch = world.open(partition=0)
    world.fail(world.take(), DEAD, sent=False)
    away = LeaderNotAvailable("broker 1 holds t-0 and is unreachable", hint="start broker 1")
    world.lead(-1, 2, because=away)
    world.core.on_metadata(world.now_ms)
    world.wait(10_000)
    error = world.error_of(batch)
    assert isinstance(error, DeadlineExceeded)
    assert "broker 1 holds t-0 and is unreachable" in error.cause
    assert world.sent == []


def test_waiting_batches_are_sent_as_soon_as_the_leader_returns() -> None:
    world = World()
    world.lead(1, 2)
    world.ack_first_batch()
    batch = world.open(partition=0)
    world.fail(world.take(), DEAD, sent=False)
    world.lead(-1, 2, because=LeaderNotAvailable("away"))
    world.core.on_metadata(world.now_ms)
    world.wait(5_000)
    world.lead(1, 2)
    world.core.on_metadata(world.now_ms)
    world.turn()
    assert world.take().batches == [batch]


def test_leaderless_partition_keeps_refreshing_metadata() -> None:
    # The backoff grows to a second, but the election can finish at any time.
    world = World()
    world.ack_first_batch()
    world.open()
    world.fail(world.take(), DEAD)
    for round_number in range(1, 20):
        world.wait(100)
        for produce in world.sent:
            world.fail(produce, DEAD, sent=False)
        world.sent.clear()
        before = world.wants_metadata
        world.lead(1, 1)
        world.core.on_metadata(world.now_ms)
        world.turn()
        assert world.wants_metadata == before + 1, f"no refresh in round {round_number}"
    world.lead(2, 1, epoch=2)
    world.core.on_metadata(world.now_ms)
    world.turn()
    assert world.take().broker_id == 2


def test_busy_error_does_not_refresh_metadata() -> None:
    world = World()
    world.ack_first_batch()
    world.open()
    world.answer(world.take(), Busy("full"))
    before = world.wants_metadata
    world.core.on_metadata(world.now_ms)
    world.turn()
    assert world.wants_metadata == before


def test_newer_leader_resets_the_backoff() -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open()
    for _ in range(6):
        world.fail(world.take(), DEAD, sent=False)
        world.wait(1_000)
    world.fail(world.take(), DEAD, sent=False)
    world.lead(2, 1, epoch=2)
    world.core.on_metadata(world.now_ms)
    world.turn()
    world.answer(world.take(), Busy("it is being opened"))
    world.wait(50)
    produce = world.take()
    assert (produce.broker_id, produce.batches) == (2, [batch])


def test_already_known_new_leader_is_used_without_backoff() -> None:
    world = World()
    world.ack_first_batch()
    batches, sent = several(world, 2)
    world.lead(2, 1, epoch=2)
    world.core.on_metadata(world.now_ms)
    for produce in sent:
        world.fail(produce, DEAD)
    again = world.take()
    assert (again.broker_id, again.batches, world.now_ms) == (2, batches, 0)


def test_overdue_request_to_a_replaced_leader_is_abandoned() -> None:
    world = World(max_in_flight=16)
    world.ack_first_batch()
    batches, sent = several(world, 16)
    first = [header(batch).base_sequence for batch in batches]
    before = world.wants_metadata
    world.wait(LEADER_CHECK_MS)
    assert world.wants_metadata == before + 1, "overdue responses trigger a refresh"
    world.core.on_metadata(world.now_ms)
    world.turn()
    assert world.withdrawn == [], "it still leads"
    world.lead(2, 1, epoch=2)
    world.core.on_metadata(world.now_ms)
    world.turn()
    assert len(world.withdrawn) == len(sent)
    for produce in sent:
        world.fail(produce, NoBrokerReachable("silent"))
    again = world.take()
    assert (again.broker_id, again.batches) == (2, batches)
    assert sequences(again) == first
    world.answer(again, *range(0, 64, 4))
    assert [batch.base_offset for batch in batches] == list(range(0, 64, 4))


def test_request_that_is_not_overdue_survives_a_leader_change() -> None:
    world = World()
    world.ack_first_batch()
    world.open()
    world.wait(LEADER_CHECK_MS - 1)
    world.lead(2, 1, epoch=2)
    world.core.on_metadata(world.now_ms)
    world.turn()
    assert world.withdrawn == []


def test_leader_stepping_down_leaves_the_outcome_unknown_and_keeps_the_sequence() -> None:
    world = World()
    world.ack_first_batch()
    batches, sent = several(world, 3)
    first = [header(batch).base_sequence for batch in batches]
    for produce in sent:
        world.answer(produce, RequestTimedOut("leadership was lost; the outcome is unknown"))
    assert world.wants_metadata > 0, "the metadata must be refreshed"
    world.lead(2, 1, epoch=2)
    world.core.on_metadata(world.now_ms)
    world.turn()
    again = world.take()
    assert (again.broker_id, again.batches, sequences(again)) == (2, batches, first)
    while not batches[-1].done:
        world.answer(again, *[Busy("full")] * len(again.batches))
        while not world.sent and not batches[-1].done:
            world.wait(100)
        again = world.sent.pop() if world.sent else again
    for batch in batches:
        assert type(world.error_of(batch)) is DeliveryUnknown, "it may be stored by the old leader"


def test_batch_rejected_in_every_attempt_is_definitely_not_stored() -> None:
    world = World()
    world.ack_first_batch()
    batch = world.open()
    while not batch.done:
        for produce in world.sent:
            world.answer(produce, LeaderNotAvailable("an election is under way"))
        world.sent.clear()
        world.wait(200)
    assert type(world.error_of(batch)) is DeliveryExpired


def test_with_acks_1_a_new_leader_may_not_know_the_producer() -> None:
    world = World(acks=1)
    world.ack_first_batch()
    world.lead(2, 1, epoch=2)
    world.core.on_metadata(world.now_ms)
    _, sent = [world.open(b"a", b"b", b"c", b"d") for _ in range(3)], world.sent
    assert [len(produce.batches) for produce in sent] == [1], "the first one alone"
    assert sent[0].body.acks == 1


def test_with_acks_all_a_new_leader_knows_the_producer() -> None:
    world = World()
    world.ack_first_batch()
    world.lead(2, 1, epoch=2)
    world.core.on_metadata(world.now_ms)
    for _ in range(3):
        world.open(b"a", b"b", b"c", b"d")
    assert len(world.sent) == 3
