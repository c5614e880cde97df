"""`AsyncConsumer` against a scripted broker."""

import asyncio
import logging
import os
from collections.abc import Iterator

import pytest

from ringlog.client import Record, TopicPartition
from ringlog.client.aio.consumer import AsyncConsumer
from ringlog.client.errors import (
    ClientClosed,
    ClientForked,
    DeadlineExceeded,
    DeserializationFailed,
    InvalidArgument,
    NoBrokerReachable,
    OffsetOutOfRange,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.fetch.gaps import Lost
from ringlog.client.network.operations import Operation
from ringlog.client.protocol.messages import ApiKey
from tests.fixtures.looped import looped
from tests.unit.client.scripted_broker import CONNECT_MS, ScriptedBroker

TIMEOUT_S = 20
T, ZERO, ONE = TopicPartition("t", 0), TopicPartition("two", 0), TopicPartition("two", 1)


@pytest.fixture
def broker() -> Iterator[ScriptedBroker]:
    """Run a broker. Topic `t` has ten records, and `two` has two partitions of five."""
    with ScriptedBroker({"t": 1, "two": 2, "empty": 1}) as running:
        running.fill("t", 0, 10)
        running.fill("two", 0, 5)
        running.fill("two", 1, 5)
        yield running


def reading(broker: ScriptedBroker, *topics: str, **settings: object) -> AsyncConsumer:
    values = {"auto_offset_reset": "earliest", "request_timeout_ms": 5_000, **settings}
    return AsyncConsumer(topics, bootstrap_servers=broker.address, **values)  # type: ignore[arg-type]  # kwargs


async def take(consumer: AsyncConsumer, count: int) -> list[Record]:
    records: list[Record] = []
    while len(records) < count:
        got = await consumer.poll(TIMEOUT_S, count - len(records))
        assert got, f"{len(records)} of {count} records within {TIMEOUT_S} s"
        records += got
    return records


def offsets(records: list[Record]) -> list[int]:
    return [one.offset for one in records]


def counted(consumer: AsyncConsumer) -> list[str]:
    """Return a list that records the consumer's future subscriptions."""
    subscribed: list[str] = []
    real = consumer._assignment.subscribe

    def noted(topics: tuple[str, ...], *functions: None) -> Operation[None]:
        subscribed.extend(topics)
        return real(topics, *functions)

    consumer._assignment.subscribe = noted  # type: ignore[method-assign, assignment]  # spy
    return subscribed


# -- subscribing --------------------------------------------------------------------------


@looped
async def test_constructor_topics_are_subscribed_by_the_first_call(
    broker: ScriptedBroker,
) -> None:
    async with reading(broker, "two", "t") as consumer:
        assert consumer.assignment == {ZERO, ONE, T}
        assert len(await take(consumer, 20)) == 20
    consumer = reading(broker, "t")
    subscribed = counted(consumer)
    assert consumer.assignment == set()
    both = await asyncio.gather(consumer.position("t", 0), consumer.position("t", 0))
    assert list(both) == [0, 0]
    assert subscribed == ["t"]
    assert "t-0" in repr(consumer)
    await consumer.close()
    assert repr(consumer) == f"<AsyncConsumer of {broker.address}: closed>"


@looped
async def test_unknown_topic_leaks_nothing(broker: ScriptedBroker) -> None:
    consumer = reading(broker, "nope")
    with pytest.raises(UnknownTopic):
        await consumer.__aenter__()
    with pytest.raises(ClientClosed):
        await consumer.poll()
    assert consumer._client._transports == {}
    with pytest.raises(InvalidArgument):
        reading(broker, "")


@looped
async def test_subscribe_or_assign_replaces_the_current_topics(broker: ScriptedBroker) -> None:
    async with reading(broker) as consumer:
        with pytest.raises(InvalidArgument, match="nothing is assigned"):
            await consumer.poll()
        await consumer.subscribe("t")
        with pytest.raises(UnknownTopic):
            await consumer.subscribe(["two", "nope"])
        assert consumer.assignment == {T}
        await consumer.assign([ONE])
        assert consumer.assignment == {ONE}
        with pytest.raises(UnknownPartition):
            await consumer.assign([TopicPartition("two", 7)])
    lazy = reading(broker, "t")
    subscribed = counted(lazy)
    await lazy.assign([ZERO])
    assert subscribed == []
    assert lazy.assignment == {ZERO}
    await lazy.close()


@looped
async def test_callbacks_may_be_coroutine_functions(
    broker: ScriptedBroker,
) -> None:
    notified: list[object] = []
    async with reading(broker) as consumer:

        async def on_assign(new: list[TopicPartition]) -> None:
            # The callback may also call the consumer.
            notified.append([await consumer.position(*one) for one in new])

        await consumer.subscribe("two", on_assign, notified.append)
        await consumer.subscribe("t")
        assert notified == [[0, 0], [ZERO, ONE]]


@looped
async def test_callback_error_propagates_and_loses_no_records(
    broker: ScriptedBroker,
) -> None:
    async def refuse(_new: object) -> None:
        raise ZeroDivisionError

    async with reading(broker) as consumer:
        with pytest.raises(ZeroDivisionError):
            await consumer.subscribe("t", refuse)
        assert offsets(await take(consumer, 10)) == list(range(10))


# -- reading ------------------------------------------------------------------------------


@looped
async def test_poll_returns_available_records_and_waits_for_new_ones(
    broker: ScriptedBroker,
) -> None:
    async with reading(broker, "t") as consumer:
        assert offsets(await take(consumer, 4)) == [0, 1, 2, 3]
        assert offsets(await take(consumer, 6)) == [4, 5, 6, 7, 8, 9]
        assert await consumer.poll(0.01) == []
        for timeout in (-1, "x"):
            with pytest.raises(InvalidArgument):
                await consumer.poll(timeout)  # type: ignore[arg-type]  # deliberately wrong
        assert await consumer.lag() == {T: 0}


@looped
async def test_iteration_continues_until_close(broker: ScriptedBroker) -> None:
    consumer = reading(broker, "t")
    seen: list[int] = []

    async def read() -> None:
        async for record in consumer:
            # A comprehension would not make each offset visible immediately.
            seen.append(record.offset)  # noqa: PERF401 see above

    task = asyncio.create_task(read())
    while len(seen) < 10:
        await asyncio.sleep(0.001)
    await consumer.close()
    await asyncio.wait_for(task, 60)
    assert seen == list(range(10))


@looped
async def test_a_cancelled_poll_loses_no_record(broker: ScriptedBroker) -> None:
    """Cancel after every possible number of event-loop iterations."""
    async with reading(broker, "t") as consumer:
        seen = offsets(await take(consumer, 1))
        cancelled = 0
        for rounds in (0, 1, 2, 3, 4, 5, 1, 2, 3):
            task = asyncio.create_task(consumer.poll(TIMEOUT_S, 1))
            for _ in range(rounds):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            cancelled += task.cancelled()
            if not task.cancelled():
                seen += offsets(task.result())
        assert cancelled >= 3
        while len(seen) < 10:
            seen += offsets(await consumer.poll(TIMEOUT_S))
        assert seen == list(range(10))
        assert len(consumer._condition.waiting_tasks) == 0


@looped
async def test_a_cancelled_iteration_loses_no_record(broker: ScriptedBroker) -> None:
    async with reading(broker, "t") as consumer:
        seen: list[int] = []

        async def read() -> None:
            async for record in consumer:
                seen.append(record.offset)
                await asyncio.sleep(0)

        for rounds in (0, 1, 3, 5, 8, 13):
            task = asyncio.create_task(read())
            for _ in range(rounds):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
        task = asyncio.create_task(read())
        while len(seen) < 10:
            await asyncio.sleep(0.001)
        task.cancel()
        await asyncio.wait([task])
        assert seen == list(range(10))


@looped
async def test_concurrent_polls_deliver_each_record_once(broker: ScriptedBroker) -> None:
    broker.fill("empty", 0, 300)
    async with reading(broker, "empty") as consumer:
        seen: list[int] = []

        async def read() -> None:
            while len(seen) < 300:
                seen.extend(offsets(await consumer.poll(0.05, 7)))

        await asyncio.gather(*(read() for _ in range(5)))
        assert sorted(seen) == list(range(300))


@looped
async def test_continuous_polling_yields_to_other_tasks(
    broker: ScriptedBroker,
) -> None:
    async with reading(broker, "t") as consumer:
        await take(consumer, 1)
        turns = 0

        async def other() -> None:
            nonlocal turns
            while True:
                turns += 1
                await asyncio.sleep(0)

        task = asyncio.create_task(other())
        for _ in range(9):
            await consumer.poll(TIMEOUT_S, 1)
        assert turns >= 9
        task.cancel()
        await asyncio.wait([task])


@looped
async def test_deserializer_error_is_raised_and_skips_no_record(
    broker: ScriptedBroker,
) -> None:
    def value(raw: bytes | None) -> object:
        if raw == b"0:3":
            raise ValueError("bad")
        return raw

    async with reading(broker, "t", value_deserializer=value) as consumer:
        assert offsets(await take(consumer, 3)) == [0, 1, 2]
        for _ in range(2):
            with pytest.raises(DeserializationFailed):
                await consumer.poll(TIMEOUT_S)
        consumer.seek("t", 0, 4)
        assert offsets(await take(consumer, 6)) == [4, 5, 6, 7, 8, 9]


@looped
async def test_lost_records_are_reported(broker: ScriptedBroker) -> None:
    events: list[Lost] = []

    async def on_lost(event: Lost) -> None:
        events.append(event)

    async with reading(broker, "t", on_lost=on_lost) as consumer:
        await take(consumer, 2)
        broker.log_starts["t", 0] = 7
        consumer.seek("t", 0, 3)
        assert offsets(await take(consumer, 3)) == [7, 8, 9]
        assert events == [Lost(T, 3, 7)]


@looped
async def test_offset_out_of_range_raises_without_a_reset_policy(broker: ScriptedBroker) -> None:
    async with reading(broker, "t", auto_offset_reset="none") as consumer:
        consumer.seek("t", 0, 99)
        with pytest.raises(OffsetOutOfRange):
            await consumer.poll(TIMEOUT_S)
        assert consumer.health().state == "stuck"


# -- positions ----------------------------------------------------------------------------


@looped
async def test_positions_and_seeks(broker: ScriptedBroker) -> None:
    async with reading(broker, "t", "two") as consumer:
        assert await consumer.beginning_offsets([T]) == {T: 0}
        assert await consumer.end_offsets([T, ZERO]) == {T: 10, ZERO: 5}
        await consumer.seek_to_end()
        assert await consumer.position("t", 0) == 10
        assert await consumer.lag() == {T: 0, ZERO: 0, ONE: 0}
        await consumer.seek_to_beginning(T)
        assert await consumer.position("t", 0) == 0
        await consumer.seek_to_timestamp(0, ZERO)
        assert await consumer.position("two", 0) == 0
        assert await consumer.offsets_for_times({T: 2**47}) == {T: None}
        with pytest.raises(InvalidArgument):
            await consumer.seek_to_timestamp(-1)
        with pytest.raises(UnknownPartition):
            await consumer.position("empty", 0)


@looped
async def test_paused_partition_returns_nothing_until_resumed(
    broker: ScriptedBroker,
) -> None:
    async with reading(broker, "two") as consumer:
        iteration = aiter(consumer)
        first = await anext(iteration)
        other = {ZERO, ONE} - {TopicPartition("two", first.partition)}
        consumer.pause(TopicPartition("two", first.partition))
        assert len(consumer.paused) == 1
        rest = await take(consumer, 5)
        assert {TopicPartition("two", one.partition) for one in rest} == other
        assert await consumer.poll(0.01) == []
        consumer.resume()
        assert offsets(await take(consumer, 4)) == [1, 2, 3, 4]


@looped
async def test_replay_is_bounded_and_does_not_move_positions(broker: ScriptedBroker) -> None:
    async with reading(broker, "t") as consumer:
        await take(consumer, 2)
        seen = [one.offset async for one in consumer.replay("t", {0: 3}, {0: 8})]
        assert seen == [3, 4, 5, 6, 7]
        assert await consumer.position("t", 0) == 2
        assert len([one async for one in consumer.replay("two")]) == 10
        with pytest.raises(InvalidArgument):
            consumer.replay("t", "soon")  # type: ignore[arg-type]  # deliberately wrong
        # A replay that is closed early releases its resources.
        early = consumer.replay("t")
        async for _ in early:
            break
        await early.aclose()  # type: ignore[attr-defined]  # a generator


# -- groups -------------------------------------------------------------------------------


@looped
async def test_group_calls_require_a_group_id(broker: ScriptedBroker) -> None:
    async with reading(broker, "t") as consumer:
        record = (await take(consumer, 1))[0]
        for call in (consumer.ack, consumer.nack, consumer.reject):
            with pytest.raises(InvalidArgument, match="group_id"):
                call(record)
        with pytest.raises(InvalidArgument, match="group_id"):
            await consumer.commit()
        with pytest.raises(InvalidArgument, match="group_id"):
            await consumer.committed("t", 0)
        with pytest.raises(InvalidArgument, match="group_id"):
            await consumer.run(print)


@looped
async def test_nack_and_reject_refuse_a_list_of_records(broker: ScriptedBroker) -> None:
    async with reading(broker, "t") as consumer:
        records = await take(consumer, 2)
        for call in (consumer.nack, consumer.reject):
            with pytest.raises(InvalidArgument, match="takes one record, got a list of 2"):
                call(records)  # type: ignore[arg-type]  # deliberately wrong


# -- closing ------------------------------------------------------------------------------


@looped
async def test_close_ends_all_waits_immediately(broker: ScriptedBroker) -> None:
    consumer = reading(broker, "empty")
    polls = [asyncio.create_task(consumer.poll(TIMEOUT_S)) for _ in range(3)]
    while len(consumer._condition.waiting_tasks) < 3:
        await asyncio.sleep(0.001)
    await consumer.close()
    for poll in polls:
        with pytest.raises(ClientClosed):
            await asyncio.wait_for(poll, 60)
    await consumer.close()
    with pytest.raises(ClientClosed):
        await consumer.poll()
    assert [one async for one in consumer] == []


@looped
async def test_offset_lookup_times_out_and_leaves_no_state(
    broker: ScriptedBroker,
) -> None:
    async with reading(broker, "t", request_timeout_ms=CONNECT_MS) as consumer:
        await consumer.position("t", 0)
        broker.script = lambda request, _: (
            "drop" if request.api_key == ApiKey.LIST_OFFSETS else None
        )
        with pytest.raises(DeadlineExceeded):
            await consumer.end_offsets([T])
        task = asyncio.create_task(consumer.end_offsets([T]))
        while not consumer._agent.finders:
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert consumer._agent.finders == []


@looped
async def test_unreachable_broker_is_reported() -> None:
    consumer = AsyncConsumer("t", bootstrap_servers="127.0.0.1:1", bootstrap_timeout_ms=100)
    with pytest.raises(NoBrokerReachable):
        await consumer.poll(1)
    await consumer.close()


@looped
async def test_consumer_resumes_after_a_broker_restart(broker: ScriptedBroker) -> None:
    async with reading(broker, "t", reconnect_backoff_max_ms=50) as consumer:
        await take(consumer, 10)
        broker.close()
        with ScriptedBroker({"t": 1}, port=broker.port) as again:
            again.fill("t", 0, 12)
            assert offsets(await take(consumer, 2)) == [10, 11]


@looped
async def test_calls_are_rejected_in_a_forked_child(broker: ScriptedBroker) -> None:
    async with reading(broker, "t") as consumer:
        await take(consumer, 1)
        child = os.fork()
        if child == 0:
            code = 1
            try:
                consumer.seek("t", 0, 0)
            except ClientForked:
                code = 0
            finally:
                os._exit(code)
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 0
        assert offsets(await take(consumer, 9)) == list(range(1, 10))


@looped
async def test_new_partitions_are_passed_to_on_assign(
    broker: ScriptedBroker, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    notified: list[TopicPartition] = []
    async with reading(broker, metadata_max_age_ms=50) as consumer:
        await consumer.subscribe("t", notified.extend)
        broker.topics["t"] = 2
        broker.fill("t", 1, 3)
        while len(notified) < 2:
            await consumer.poll(0.02)
        assert notified == [T, TopicPartition("t", 1)]


@looped
async def test_closed_consumer_rejects_replay_immediately(broker: ScriptedBroker) -> None:
    consumer = reading(broker)
    await consumer.close()
    with pytest.raises(ClientClosed):
        consumer.replay("t")
