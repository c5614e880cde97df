"""Positions, seeks and pauses, and how they affect prefetched records."""

import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from unittest.mock import patch

import pytest

from ringlog.client import Consumer, TopicPartition
from ringlog.client.consumer.positions import Positions
from ringlog.client.errors import InvalidArgument, UnknownPartition
from ringlog.client.runtime.signal_safe import Monitor
from tests.unit.client.group.consumer_world import FAR_S, World
from tests.unit.client.scripted_broker import ScriptedBroker

T = TopicPartition("t", 0)


@pytest.fixture
def consumer() -> Iterator[Consumer]:
    """Yield a consumer that has delivered the first of ten records and prefetched the rest."""
    with ScriptedBroker({"t": 1}) as broker:
        broker.fill("t", 0, 10)
        with Consumer(
            "t", bootstrap_servers=broker.address, auto_offset_reset="earliest"
        ) as running:
            assert next(iter(running)).offset == 0
            assert running._prefetched
            yield running


def test_position_does_not_pass_prefetched_records(consumer: Consumer) -> None:
    assert consumer.position("t", 0) == 1
    assert consumer.lag() == {T: 9}


def test_seek_drops_prefetched_records(consumer: Consumer) -> None:
    consumer.seek("t", 0, 7)
    assert not consumer._prefetched
    assert next(iter(consumer)).offset == 7
    consumer.seek_to_beginning()
    assert next(iter(consumer)).offset == 0


def test_pause_takes_back_prefetched_records(consumer: Consumer) -> None:
    consumer.pause(T)
    assert (consumer.paused, consumer.poll(0.01)) == ({T}, [])
    consumer.resume(T)
    assert consumer.poll(20, 1)[0].offset == 1


def test_resume_wakes_a_waiting_poll_without_a_fetch_response(consumer: Consumer) -> None:
    consumer.pause(T)
    changed = consumer._changed
    assert isinstance(changed, Monitor)
    with changed:
        waiter = threading.Lock()
        waiter.acquire()
        changed._waiters.append(waiter)
        consumer.resume(T)
        assert not waiter.locked()


def test_error_names_the_unassigned_partition(consumer: Consumer) -> None:
    for call in (consumer.pause, consumer.resume, consumer.seek_to_end):
        with pytest.raises(UnknownPartition, match="not assigned"):
            call(TopicPartition("t", 5))
    with pytest.raises(InvalidArgument):
        consumer.seek("t", 0, -1)


@pytest.mark.parametrize("named", [(), (T,)])
def test_member_pauses_its_partitions_and_resumes_at_the_same_position(
    named: tuple[TopicPartition, ...],
) -> None:
    world = World()
    with world.broker, world.consumer() as member:
        member.ack(next(iter(member)))
        member.pause(*named)
        assert (member.paused, member.poll(0.01)) == ({T}, [])
        with pytest.raises(UnknownPartition):
            member.pause(TopicPartition("t", 5))
        member.resume(*named)
        assert not member.paused
        assert member.poll(FAR_S, 1)[0].offset == 1


def test_pausing_all_covers_later_assignments_until_resume() -> None:
    with ScriptedBroker({"t": 3}) as broker, Consumer(bootstrap_servers=broker.address) as reader:
        one, two = TopicPartition("t", 1), TopicPartition("t", 2)
        reader.pause()
        reader.assign([T, one])
        assert reader.paused == {T, one}
        reader.resume(T)
        reader.assign([T, one, two])
        assert reader.paused == {one}


@pytest.mark.parametrize("number", [1_800_000_000, 5])
def test_a_time_that_looks_like_seconds_or_an_offset_is_refused(
    consumer: Consumer, number: int
) -> None:
    for call in (
        consumer.seek_to_timestamp,
        lambda time: consumer.offsets_for_times({T: time}),
        lambda time: list(consumer.replay("t", start=time, end=0)),
        lambda time: list(consumer.replay("t", start={0: 0}, end=time)),
    ):
        with pytest.raises(InvalidArgument, match=f"{number} looks like seconds or an offset"):
            call(number)
        call(0)
        call(datetime.fromtimestamp(number / 1000, UTC))


def test_a_partition_may_be_named_as_one_argument() -> None:
    world = World()
    with world.broker, world.consumer() as member:
        assert member.poll(FAR_S, 1)
        member.seek(T, 4)
        assert member.position(T) == 4
        member.seek(T, offset=6)
        assert (member.position(T), member.committed(T)) == (6, 0)
        with pytest.raises(InvalidArgument, match="'t' is not a partition"):
            member.position("t")
        with pytest.raises(InvalidArgument, match="offset is None"):
            member.seek("t", 0)


def test_replay_looks_up_positions_only_at_partition_ends() -> None:
    """Looking up every position after each poll is over ten times slower with 1,000 partitions."""
    partitions = 20
    with ScriptedBroker({"t": partitions}) as broker:
        for number in range(partitions):
            broker.fill("t", number, 1_000)
        real = Positions.position
        with (
            Consumer(bootstrap_servers=broker.address) as reader,
            patch.object(Positions, "position", autospec=True, side_effect=real) as asked,
        ):
            assert sum(1 for _ in reader.replay("t")) == partitions * 1_000
    assert asked.call_count <= 2 * partitions
