"""Tests for the sender when a broker's send window is full."""

from ringlog.client.network.connections.flow_control import INITIAL_BYTES
from ringlog.client.network.requests import LEADER_CHECK_MS
from ringlog.client.producer.sending.effects import Produce
from ringlog.client.producer.sending.requests import PROBE
from tests.unit.client.producer_world import LOST, World

FILLING = bytes(INITIAL_BYTES)
"""A value that fills the send window and exceeds the normal request size."""


def leaving(world: World) -> list[Produce]:
    world.turn()
    sent, world.sent = world.sent, []
    return sent


def test_blocked_batch_is_not_encoded_and_expires_as_not_stored() -> None:
    world = World(enable_idempotence=False)
    first, second = world.open(FILLING), world.open(partition=1)
    assert [one.batches for one in leaving(world)] == [[first], []]
    assert second.body is None
    world.wait(10_000)
    assert "behind earlier requests to broker 1" in str(world.error_of(second))
    assert "definitely not stored" in str(world.error_of(second))


def test_batch_awaiting_its_commit_does_not_occupy_the_window() -> None:
    world = World()
    world.ack_first_batch()
    world.open(FILLING)
    assert len(leaving(world)) == 1, "no probe while no partition waits"
    other = world.open(partition=1)
    world.open(partition=1)
    (receipt,) = leaving(world)
    assert receipt.body == PROBE
    world.answer(receipt)
    assert world.take().batches == [other]


def test_probe_that_fails_at_once_is_not_repeated() -> None:
    world = World()
    world.ack_first_batch()
    world.open(FILLING)
    other = world.open(partition=1)
    world.open(partition=1)
    filling, probe = leaving(world)
    assert probe.body == PROBE
    world.fail(probe, LOST, sent=False)
    assert leaving(world) == []
    world.answer(filling, 1)
    assert world.take().batches == [other]


def test_slow_commit_is_not_mistaken_for_congestion() -> None:
    world = World(linger_ms=0)
    world.ack_first_batch()
    for _ in range(3):
        world.open(FILLING)
    arrived, receipt = leaving(world)
    world.now_ms += 3_000
    world.answer(receipt)
    _, on_its_way, _ = leaving(world)
    channel = world.core.channels[1]
    assert [channel.is_congested(one, world.now_ms) for one in (arrived, on_its_way)] == [
        False,
        True,
    ]


def test_partitions_alternate_on_a_slow_connection() -> None:
    world = World(enable_idempotence=False, linger_ms=0)
    world.lead(1, 1, 1)
    for partition in (0, 0, 0, 1, 2):
        world.open(FILLING, partition=partition)
    turns = []
    while sent := leaving(world):
        turns += [batch.partition for one in sent for batch in one.batches]
        world.now_ms += 2_001
        for one in sent:
            world.answer(one)
    assert turns == [0, 0, 1, 2, 0]


def test_partition_blocked_by_a_hung_broker_moves_to_its_new_leader() -> None:
    world = World(enable_idempotence=False)
    world.lead(1, name="u")
    world.open(FILLING)
    held = world.open(topic="u")
    leaving(world)
    world.wait(LEADER_CHECK_MS)
    assert world.asked_about == {"t", "u"}
    world.lead(2, epoch=2, name="u")
    world.core.on_metadata(world.now_ms)
    assert [(one.broker_id, one.batches) for one in leaving(world)] == [(2, [held])]


def test_lost_request_frees_the_window_and_is_retried_before_new_batches() -> None:
    world = World(linger_ms=0)
    world.ack_first_batch()
    first, second = world.open(FILLING), world.open()
    for one in leaving(world):
        world.fail(one, LOST)
    world.wait(200)
    again, receipt = leaving(world)
    assert (again.batches, receipt.batches) == ([first], [])
    world.answer(again, 1)
    assert world.take().batches == [second]
