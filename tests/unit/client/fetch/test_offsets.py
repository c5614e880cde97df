"""Tests for offset lookups and for waiting on their results."""

import threading

import pytest

from ringlog.client.errors import ClientClosed, DeadlineExceeded, PartitionDamaged
from ringlog.client.fetch.offsets import await_positions, find_offsets
from ringlog.client.protocol.messages import EARLIEST, LATEST
from ringlog.storage.types import TopicPartition
from tests.unit.client.agent_world import AgentWorld


def find(
    world: AgentWorld, targets: dict[TopicPartition, int], timeout_ms: int
) -> dict[TopicPartition, int]:
    return world.run_operation(find_offsets(world.agent, targets, timeout_ms, world.check_open))


def settle(world: AgentWorld, places: list[TopicPartition], timeout_ms: int) -> None:
    waits = await_positions(world.agent, world.fetcher, places, timeout_ms, world.check_open)
    world.run_operation(waits)


def test_earliest_latest_and_timestamp_are_looked_up_together() -> None:
    world = AgentWorld(4)
    for number in range(4):
        world.leader.append(number, 10)
        world.leader.delete(number, 2)
    targets = dict(
        zip(map(world.topic_partition, range(4)), (EARLIEST, LATEST, 4_500, 99_000), strict=True)
    )
    found = find(world, targets, 1_000)
    assert list(found.values()) == [2, 10, 5, -1]
    assert list(found) == list(targets)
    assert world.agent.finders == []


def test_plain_tuples_and_empty_input_are_accepted() -> None:
    world = AgentWorld()
    targets: dict[TopicPartition, int] = {("t", 0): LATEST}  # type: ignore[dict-item]  # a caller's shorthand
    assert find(world, targets, 1_000) == {world.topic_partition(): 0}
    assert find(world, {}, 1_000) == {}


def test_many_partitions_take_one_request_per_leader() -> None:
    world = AgentWorld(100)
    world.drop_requests = True
    with pytest.raises(DeadlineExceeded):
        world.run_operation(
            find_offsets(
                world.agent,
                {world.topic_partition(n): LATEST for n in range(100)},
                0,
                world.check_open,
            )
        )
    assert len(world.take_requests()) == 2


def test_partition_error_is_raised_once() -> None:
    world = AgentWorld()
    world.assign(0)
    world.run()
    world.partition_state().halt(PartitionDamaged("bad"))
    with pytest.raises(PartitionDamaged):
        world.run_operation(
            await_positions(
                world.agent, world.fetcher, [world.topic_partition()], 1_000, world.check_open
            )
        )
    # The error has been raised, so a second wait returns normally.
    settle(world, [world.topic_partition()], 1_000)


def test_timeout_error_names_the_partition_and_the_reason() -> None:
    world = AgentWorld()
    world.drop_requests = True
    world.assign(0)
    with pytest.raises(
        DeadlineExceeded, match="in t-0 is not known after 0 ms: no response from the broker"
    ):
        settle(world, [world.topic_partition()], 0)
    world.turn()
    world.answer(world.take_requests()[0], DeadlineExceeded("no response from b:1"))
    with pytest.raises(DeadlineExceeded, match="no response from b:1"):
        settle(world, [world.topic_partition()], 0)


def test_response_ends_the_wait() -> None:
    world = AgentWorld()
    world.assign(0)
    later = threading.Timer(0.01, world.run)
    later.start()
    settle(world, [world.topic_partition()], 20_000)
    later.join()
    assert world.partition_state().position == 0


def test_closed_consumer_does_not_wait() -> None:
    world = AgentWorld()
    world.drop_requests = True
    world.closed = True
    with pytest.raises(ClientClosed):
        find(world, {world.topic_partition(): LATEST}, 60_000)
    assert world.agent.finders == []


def test_unassigned_partition_is_not_waited_for() -> None:
    world = AgentWorld(2)
    world.assign(0)
    world.run()
    places = [world.topic_partition(0), world.topic_partition(1)]
    waits = await_positions(world.agent, world.fetcher, places, 60_000, world.check_open)
    assert next(waits, "ended without a wait") == "ended without a wait"
    assert list(world.fetcher.states) == [world.topic_partition(0)]


def test_offset_query_timeout_does_not_suggest_polling() -> None:
    world = AgentWorld()
    world.drop_requests = True
    with pytest.raises(DeadlineExceeded, match="the offsets of t-0 are not known") as raised:
        world.run_operation(
            find_offsets(world.agent, {world.topic_partition(): LATEST}, 0, world.check_open)
        )
    assert "poll" not in raised.value.hint
