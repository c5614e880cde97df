"""A member of an event loop that is closed by hand, cancelled amid its close, or in threads."""

import asyncio
import contextlib
import gc
import sys

import pytest

from ringlog.client import AsyncConsumer
from ringlog.client.consumer import group_operations
from ringlog.client.errors import InvalidArgument
from ringlog.client.protocol.groups import LEAVING
from ringlog.client.record import Record
from tests.unit.client.group.calls_world import FAR_S, World


def member(world: World) -> AsyncConsumer:
    return AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g")


def test_a_member_whose_loop_was_closed_hands_out_nothing_and_takes_no_verdict(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    consumer = member(world)
    records = aiter(consumer)

    async def step() -> Record:
        return await anext(records)

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        first = loop.run_until_complete(step())
    assert "group g: this member ends as in a crash" in caplog.text
    assert not consumer.ack(first)
    assert not consumer.nack(first)
    with pytest.raises(InvalidArgument, match="another event loop"):
        asyncio.run(step())


def test_a_run_that_its_loop_leaves_behind_goes_quietly(
    world: World, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    gc.collect()  # what other tests have left
    caplog.clear()
    ignored: list[object] = []
    monkeypatch.setattr(sys, "unraisablehook", ignored.append)

    async def begin() -> "asyncio.Task[None]":
        begun = asyncio.Event()

        async def handler(_: Record) -> None:
            begun.set()
            await asyncio.sleep(FAR_S)

        running = asyncio.create_task(member(world).run(handler, 4))
        await begun.wait()
        return running

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(begin())
    gc.collect()
    assert not ignored
    assert caplog.text.count("Task was destroyed") == 1, "the application's own"


def test_calls_that_are_not_awaited_may_come_from_another_thread(world: World) -> None:
    """In its debug mode the loop refuses what is not safe there."""

    async def main() -> None:
        async with member(world) as consumer:
            first, second = await consumer.poll(FAR_S, 2)
            await consumer.committed("t", 0)
            for _ in range(20):  # a round that is due anyway would hide it
                await asyncio.to_thread(consumer.pause)
            assert await asyncio.to_thread(consumer.ack, first)
            assert await asyncio.to_thread(consumer.nack, second, 60_000)

    asyncio.run(main(), debug=True)
    ledger = world.coordinator.ledger()
    assert (ledger.committed, ledger.retries) == (1, {1: 2})


def test_a_close_that_is_cancelled_again_and_again_has_its_last_word(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a scope of anyio."""
    monkeypatch.setattr(group_operations, "LAST_WORD_MS", FAR_S * 1000)

    async def main() -> None:
        consumer = member(world)
        assert all(map(consumer.ack, await consumer.poll(FAR_S, 3)))
        closing = asyncio.create_task(consumer.close())
        while not closing.done():
            await asyncio.sleep(0)
            closing.cancel()
        assert closing.cancelled()

    asyncio.run(main())
    assert world.coordinator.ledger().committed == 3
    assert world.goodbye() == (LEAVING, {})
