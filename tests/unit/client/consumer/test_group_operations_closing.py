"""Several that close one consumer: threads, tasks, and its own handlers and functions."""

import asyncio
import gc
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from ringlog.client import AsyncConsumer, BatchProducer, Consumer, TopicPartition
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.group.io_driver import GroupAgent
from ringlog.client.network.operations import Waits
from ringlog.client.record import Record
from tests.looped import looped
from tests.unit.client.group.calls_world import FAR_S, World
from tests.unit.client.interruptions import interrupt_everywhere

ZERO = TopicPartition("t", 0)


@looped
async def test_a_handler_may_close_its_consumer_and_its_verdict_counts(world: World) -> None:
    consumer = AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g")
    seen: list[int] = []

    async def handler(record: Record) -> None:
        seen.append(record.offset)
        await asyncio.wait_for(consumer.close(60), FAR_S)

    await asyncio.wait_for(consumer.run(handler), FAR_S)
    assert seen == [0]
    assert world.coordinator.ledger().committed == 1
    assert not world.coordinator.members


def test_who_closes_what_another_thread_closes_waits_for_it(world: World) -> None:
    """As the end of `with` does, once another thread has ended the work in it."""
    consumer = world.consumer()
    told: list[object] = []
    begun, goes_on = threading.Event(), threading.Event()

    def on_revoke(which: object) -> None:
        told.append(which)
        consumer.close()
        begun.set()
        assert goes_on.wait(FAR_S)

    consumer.subscribe("t", on_revoke=on_revoke)
    assert consumer.ack(consumer.poll(FAR_S)[0])
    with ThreadPoolExecutor() as threads:
        closing = threads.submit(consumer.close, FAR_S)
        assert begun.wait(FAR_S)
        consumer.close(0)
        assert world.coordinator.members, "the other one is still at it"
        goes_on.set()
        consumer.close(FAR_S)
        assert not world.coordinator.members
        assert closing.result() is None
    assert told == [[ZERO]]
    assert world.coordinator.ledger().committed == 1


@looped
async def test_who_closes_what_another_task_closes_waits_for_it(world: World) -> None:
    consumer = AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g")
    told: list[object] = []
    begun, goes_on = asyncio.Event(), asyncio.Event()

    async def on_revoke(which: object) -> None:
        told.append(which)
        await consumer.close()
        begun.set()
        await goes_on.wait()

    await consumer.subscribe("t", on_revoke=on_revoke)
    assert consumer.ack((await consumer.poll(FAR_S))[0])
    closing = asyncio.create_task(consumer.close(FAR_S))
    await asyncio.wait_for(begun.wait(), FAR_S)
    await consumer.close(0)
    assert world.coordinator.members, "the other one is still at it"
    goes_on.set()
    await consumer.close(FAR_S)
    assert not world.coordinator.members
    await closing
    assert told == [[ZERO]]
    assert world.coordinator.ledger().committed == 1


@looped
async def test_closing_stores_verdicts_that_no_request_holds(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "ringlog.client.group.ack_batches.PORTION_BYTES", 500
    )  # one or two verdicts
    with world.consumer() as consumer:
        for record in consumer.poll(FAR_S):
            assert consumer.nack(record, reason="E" * 300)
    assert world.coordinator.ledger().retries == dict.fromkeys(range(10), 2)
    address = world.broker.address
    async with AsyncConsumer("t", bootstrap_servers=address, group_id="g") as other:
        for record in await other.poll(FAR_S):
            assert other.nack(record, reason="E" * 300)
    assert world.coordinator.ledger().retries == dict.fromkeys(range(10), 3)


@pytest.mark.parametrize("has_verdict", [False, True])
@looped
async def test_a_handler_that_closing_does_not_wait_for_is_named(
    world: World, caplog: pytest.LogCaptureFixture, *, has_verdict: bool
) -> None:
    consumer = AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g")
    begun, goes_on = asyncio.Event(), asyncio.Event()

    async def handler(record: Record) -> None:
        if has_verdict:
            consumer.ack(record)
        begun.set()
        await goes_on.wait()

    running = asyncio.create_task(consumer.run(handler))
    await asyncio.wait_for(begun.wait(), FAR_S)
    await consumer.close(0)
    goes_on.set()
    await asyncio.wait_for(running, FAR_S)
    said = [text for text in caplog.messages if "close(timeout)" in text]
    named = "t-0: close() did not wait for the handler at offset 0:"
    assert [text.startswith(named) for text in said] == ([] if has_verdict else [True])


def test_a_closed_member_keeps_no_error_that_it_was_made_amid(world: World) -> None:
    """An error keeps the frames of its traceback, with all that they hold."""

    class EarlierError(Exception):
        """One of which there can be a weak reference."""

    try:
        raise EarlierError
    except EarlierError as error:
        earlier, consumer = weakref.ref(error), world.consumer()
    assert earlier() is not None
    consumer.close(FAR_S)
    gc.collect()
    assert earlier() is None


@pytest.mark.parametrize("is_async", [False, True])
@looped
async def test_verdicts_that_are_not_taken_are_named_and_leave_time_for_the_goodbye(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, *, is_async: bool
) -> None:
    world = World(partitions=2)
    world.broker.fill("t", 1, 10)
    world.coordinator.untold = {0}
    deadlines: list[int] = []
    wait_until = GroupAgent.wait_until

    def until_refused(group: GroupAgent, done: Callable[[], bool], until_ms: int) -> Waits[bool]:
        """Time is up once all is stored that can be."""
        core = group.core
        deadlines.append(until_ms)

        def is_up() -> bool:
            is_stored = world.coordinator.ledger(1).committed == 10
            return not core.member.is_gone and is_stored and core.line.trouble is not None

        yield from wait_until(group, lambda: done() or is_up(), until_ms)
        core.line.trouble = None  # as by any answer about another partition
        return done()

    async def call(result: Any) -> Any:
        return await result if is_async else result

    with world.broker:
        kind = AsyncConsumer if is_async else Consumer
        consumer = kind("t", bootstrap_servers=world.broker.address, group_id="g")
        count = 0
        while count < 20:
            count += len(await call(consumer.poll(FAR_S)))
        monkeypatch.setattr(GroupAgent, "wait_until", until_refused)
        named = "verdicts on t-0 are not stored: its leader has not told of its end"
        with pytest.raises(DeadlineExceeded, match=named):
            await call(consumer.commit())
        await call(consumer.close(FAR_S))
    assert deadlines[-2] < deadlines[-1], "the goodbye has time of its own"
    assert not world.coordinator.members
    assert f"records may come again: {named}" in caplog.messages


@pytest.mark.parametrize("kind", ["member", "reader", "producer"])
def test_a_close_amid_a_close_of_its_thread_does_not_wait_for_that(world: World, kind: str) -> None:
    """As with two SIGTERMs, which `timeout` sends: to its child, and to the process group."""
    made: list[Consumer | BatchProducer] = []
    address = world.broker.address

    def begin() -> None:
        if kind == "producer":
            made[:] = [producer := BatchProducer(address)]
            producer.send("t", b"x")
        else:
            group_id = "g" if kind == "member" else None
            made[:] = [Consumer("t", bootstrap_servers=address, group_id=group_id)]

    def close() -> None:
        made[0].close(600)

    assert interrupt_everywhere(close, close, begin=begin) > 20
    assert not world.coordinator.members
