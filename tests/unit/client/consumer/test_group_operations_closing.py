"""Closing one consumer from several threads, tasks, handlers and callbacks."""

import asyncio
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from ringlog.client import AsyncConsumer, BatchProducer, Consumer, TopicPartition
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.group.io_driver import GroupAgent
from ringlog.client.network.operations import Operation
from ringlog.client.record import Record
from tests.fixtures.looped import looped
from tests.fixtures.waiting import collect_garbage
from tests.unit.client.group.consumer_world import FAR_S, World
from tests.unit.client.interruptions import STEP_WITH_NEW_CLIENTS, interrupt_everywhere

ZERO = TopicPartition("t", 0)


@looped
async def test_handler_can_close_its_consumer_and_its_ack_counts(world: World) -> None:
    consumer = AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g")
    seen: list[int] = []

    async def handler(record: Record) -> None:
        seen.append(record.offset)
        await asyncio.wait_for(consumer.close(60), FAR_S)

    await asyncio.wait_for(consumer.run(handler), FAR_S)
    assert seen == [0]
    assert world.coordinator.ledger().committed == 1
    assert not world.coordinator.members


def test_close_waits_for_a_close_in_another_thread(world: World) -> None:
    """This happens when a `with` block exits because another thread closed the consumer."""
    consumer = world.consumer()
    reported: list[object] = []
    begun, goes_on = threading.Event(), threading.Event()

    def on_revoke(which: object) -> None:
        reported.append(which)
        consumer.close()
        begun.set()
        assert goes_on.wait(FAR_S)

    consumer.subscribe("t", on_revoke=on_revoke)
    assert consumer.ack(consumer.poll(FAR_S)[0])
    with ThreadPoolExecutor() as threads:
        closing = threads.submit(consumer.close, FAR_S)
        assert begun.wait(FAR_S)
        consumer.close(0)
        assert world.coordinator.members, "the other close is still running"
        goes_on.set()
        consumer.close(FAR_S)
        assert not world.coordinator.members
        assert closing.result() is None
    assert reported == [[ZERO]]
    assert world.coordinator.ledger().committed == 1


@looped
async def test_close_waits_for_a_close_in_another_task(world: World) -> None:
    consumer = AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g")
    reported: list[object] = []
    begun, goes_on = asyncio.Event(), asyncio.Event()

    async def on_revoke(which: object) -> None:
        reported.append(which)
        await consumer.close()
        begun.set()
        await goes_on.wait()

    await consumer.subscribe("t", on_revoke=on_revoke)
    assert consumer.ack((await consumer.poll(FAR_S))[0])
    closing = asyncio.create_task(consumer.close(FAR_S))
    await asyncio.wait_for(begun.wait(), FAR_S)
    await consumer.close(0)
    assert world.coordinator.members, "the other close is still running"
    goes_on.set()
    await consumer.close(FAR_S)
    assert not world.coordinator.members
    await closing
    assert reported == [[ZERO]]
    assert world.coordinator.ledger().committed == 1


@looped
async def test_close_stores_acknowledgements_that_need_several_requests(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "ringlog.client.group.acks.ack_outbox.CHUNK_BYTES", 500
    )  # fits one or two acknowledgements
    with world.consumer() as consumer:
        for record in consumer.poll(FAR_S):
            assert consumer.nack(record, reason="E" * 300)
    assert world.coordinator.ledger().retries == dict.fromkeys(range(10), 2)
    address = world.broker.address
    async with AsyncConsumer("t", bootstrap_servers=address, group_id="g") as other:
        for record in await other.poll(FAR_S):
            assert other.nack(record, reason="E" * 300)
    assert world.coordinator.ledger().retries == dict.fromkeys(range(10), 3)


@pytest.mark.parametrize("has_ack", [False, True])
@looped
async def test_handler_that_outlives_close_is_logged(
    world: World, caplog: pytest.LogCaptureFixture, *, has_ack: bool
) -> None:
    consumer = AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g")
    begun, goes_on = asyncio.Event(), asyncio.Event()

    async def handler(record: Record) -> None:
        if has_ack:
            consumer.ack(record)
        begun.set()
        await goes_on.wait()

    running = asyncio.create_task(consumer.run(handler))
    await asyncio.wait_for(begun.wait(), FAR_S)
    await consumer.close(0)
    goes_on.set()
    await asyncio.wait_for(running, FAR_S)
    output = [text for text in caplog.messages if "close(timeout)" in text]
    named = "t-0: close() did not wait for the handler at offset 0,"
    assert [text.startswith(named) for text in output] == ([] if has_ack else [True])


def test_close_releases_the_exception_captured_at_creation(world: World) -> None:
    """An exception keeps its traceback frames alive, with all of their local variables."""

    class EarlierError(Exception):
        """An exception type that supports weak references."""

    try:
        raise EarlierError
    except EarlierError as error:
        earlier, consumer = weakref.ref(error), world.consumer()
    assert earlier() is not None
    consumer.close(FAR_S)
    collect_garbage()
    assert earlier() is None


@pytest.mark.parametrize("is_async", [False, True])
@looped
async def test_refused_acknowledgements_are_reported_and_leave_time_to_leave_the_group(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, *, is_async: bool
) -> None:
    world = World(partitions=2)
    world.broker.fill("t", 1, 10)
    world.coordinator.busy_partitions = {0}
    deadlines: list[int] = []
    wait_until = GroupAgent.wait_until

    def until_refused(
        group: GroupAgent, done: Callable[[], bool], until_ms: int
    ) -> Operation[bool]:
        """Time out as soon as everything that can be stored has been stored."""
        core = group.core
        deadlines.append(until_ms)

        def is_up() -> bool:
            is_stored = world.coordinator.ledger(1).committed == 10
            return not core.member.is_gone and is_stored and core.coordinator.last_error is not None

        yield from wait_until(group, lambda: done() or is_up(), until_ms)
        core.coordinator.last_error = None  # as a response for another partition would
        return done()

    async def call(result: Any) -> Any:
        return await result if is_async else result

    with world.broker:
        kind = AsyncConsumer if is_async else Consumer
        consumer = kind("t", bootstrap_servers=world.broker.address, group_id="g")
        records = []
        while len(records) < 20:
            records += await call(consumer.poll(FAR_S))
        monkeypatch.setattr(GroupAgent, "wait_until", until_refused)
        named = (
            "acknowledgements for t-0 are not stored: its leader has not reported its end offset"
        )
        with pytest.raises(DeadlineExceeded, match=named):
            await call(consumer.commit(records))
        await call(consumer.close(FAR_S))
    assert deadlines[-2] < deadlines[-1], "the leave request has its own deadline"
    assert not world.coordinator.members
    assert f"records may be redelivered: {named}" in caplog.messages


@pytest.mark.parametrize("kind", ["member", "reader", "producer"])
def test_reentrant_close_does_not_wait_for_the_outer_close(world: World, kind: str) -> None:
    """`timeout` causes this by sending SIGTERM to both its child and the process group."""
    deserialized: list[Consumer | BatchProducer] = []
    address = world.broker.address

    def begin() -> None:
        if kind == "producer":
            deserialized[:] = [producer := BatchProducer(address)]
            producer.send("t", b"x")
        else:
            group_id = "g" if kind == "member" else None
            deserialized[:] = [Consumer("t", bootstrap_servers=address, group_id=group_id)]

    def close() -> None:
        deserialized[0].close(600)

    assert interrupt_everywhere(close, close, begin=begin, step=STEP_WITH_NEW_CLIENTS) > 20
    assert not world.coordinator.members
