"""Where a consumer reads, and what an iteration that is ahead makes of a move."""

import threading
from collections.abc import Iterator
from unittest.mock import patch

import pytest

from ringlog.client import Consumer, TopicPartition
from ringlog.client.errors import InvalidArgument, UnknownPartition
from ringlog.client.runtime.signal_safe import Monitor
from tests.unit.client.group.calls_world import FAR_S, World
from tests.unit.client.scripted_broker import ScriptedBroker

T = TopicPartition("t", 0)


@pytest.fixture
def consumer() -> Iterator[Consumer]:
    """It has yielded the first of ten records, and is ahead with others."""
    with ScriptedBroker({"t": 1}) as broker:
        broker.fill("t", 0, 10)
        with Consumer(
            "t", bootstrap_servers=broker.address, auto_offset_reset="earliest"
        ) as running:
            assert next(iter(running)).offset == 0
            assert running._ahead
            yield running


def test_what_an_iteration_is_ahead_with_is_not_passed(consumer: Consumer) -> None:
    assert consumer.position("t", 0) == 1
    assert consumer.lag() == {T: 9}


def test_a_seek_drops_what_an_iteration_is_ahead_with(consumer: Consumer) -> None:
    consumer.seek("t", 0, 7)
    assert not consumer._ahead
    assert next(iter(consumer)).offset == 7
    consumer.seek_to_beginning()
    assert next(iter(consumer)).offset == 0


def test_a_pause_gives_back_what_an_iteration_is_ahead_with(consumer: Consumer) -> None:
    consumer.pause(T)
    assert (consumer.paused, consumer.poll(0.01)) == ({T}, [])
    consumer.resume(T)
    assert consumer.poll(20, 1)[0].offset == 1


def test_a_resume_wakes_who_waits_for_no_answer_will(consumer: Consumer) -> None:
    consumer.pause(T)
    changed = consumer._changed
    assert isinstance(changed, Monitor)
    with changed:
        waiter = threading.Lock()
        waiter.acquire()
        changed._waiters.append(waiter)
        consumer.resume(T)
        assert not waiter.locked()


def test_what_is_not_assigned_is_named(consumer: Consumer) -> None:
    for call in (consumer.pause, consumer.resume, consumer.seek_to_end):
        with pytest.raises(UnknownPartition, match="not assigned"):
            call(TopicPartition("t", 5))
    with pytest.raises(InvalidArgument):
        consumer.seek("t", 0, -1)


@pytest.mark.parametrize("named", [(), (T,)])
def test_a_member_pauses_what_it_holds_and_goes_on_where_it_was(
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


def test_a_pause_of_all_holds_what_is_assigned_later_until_a_resume() -> None:
    with ScriptedBroker({"t": 3}) as broker, Consumer(bootstrap_servers=broker.address) as reader:
        one, two = TopicPartition("t", 1), TopicPartition("t", 2)
        reader.pause()
        reader.assign([T, one])
        assert reader.paused == {T, one}
        reader.resume(T)
        reader.assign([T, one, two])
        assert reader.paused == {one}


def test_seconds_or_an_offset_for_a_time_are_warned_of_once(
    consumer: Consumer, caplog: pytest.LogCaptureFixture
) -> None:
    consumer.seek_to_timestamp(0)
    consumer.seek_to_timestamp(1_800_000_000_000)
    consumer.seek_to_timestamp(1_800_000_000)
    consumer.seek_to_timestamp(5)
    list(consumer.replay("t", start=3, end=3))
    assert [said.partition(" is taken as milliseconds")[0] for said in caplog.messages] == [
        "1800000000",
        "3",
    ]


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


def test_a_replay_asks_for_a_position_only_at_its_ends() -> None:
    """To ask for all behind each poll made 1,000 partitions more than ten times as slow."""
    partitions = 20
    with ScriptedBroker({"t": partitions}) as broker:
        for number in range(partitions):
            broker.fill("t", number, 1_000)
        real = Consumer._do_position
        with (
            Consumer(bootstrap_servers=broker.address) as reader,
            patch.object(Consumer, "_do_position", autospec=True, side_effect=real) as asked,
        ):
            assert sum(1 for _ in reader.replay("t")) == partitions * 1_000
    assert asked.call_count <= 2 * partitions
