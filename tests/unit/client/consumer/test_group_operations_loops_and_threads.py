"""An asyncio member whose loop is closed, whose close is cancelled, or that threads call."""

import asyncio
import contextlib
import sys

import pytest

from ringlog.client import AsyncConsumer
from ringlog.client.consumer import group_operations
from ringlog.client.errors import InvalidArgument
from ringlog.client.protocol.groups import LEAVING
from ringlog.client.record import Record
from tests.fixtures.waiting import collect_garbage
from tests.unit.client.group.consumer_world import FAR_S, World


def member(world: World) -> AsyncConsumer:
    return AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g")


def test_member_with_a_closed_loop_delivers_and_acknowledges_nothing(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    consumer = member(world)
    records = aiter(consumer)

    async def step() -> Record:
        return await anext(records)

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        first = loop.run_until_complete(step())
    assert "group g: this member stopped as if it had crashed" in caplog.text
    assert not consumer.ack(first)
    assert not consumer.nack(first)
    with pytest.raises(InvalidArgument, match="another event loop"):
        asyncio.run(step())


def test_run_abandoned_by_its_loop_ends_quietly(
    world: World, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    collect_garbage()  # clear garbage left by other tests
    caplog.clear()
    ignored: list[object] = []
    monkeypatch.setattr(sys, "unraisablehook", ignored.append)

    async def begin() -> asyncio.Task[None]:
        begun = asyncio.Event()

        async def handler(_: Record) -> None:
            begun.set()
            await asyncio.sleep(FAR_S)

        running = asyncio.create_task(member(world).run(handler, 4))
        await begun.wait()
        return running

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(begin())
    collect_garbage()
    assert not ignored
    assert caplog.text.count("Task was destroyed") == 1, "the application's own"


def test_non_coroutine_methods_can_be_called_from_another_thread(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In debug mode the event loop rejects operations that are not thread-safe."""
    # That mode also stats the source files of each callback's stack. In Wine, this takes so long
    # that the member's session expires.
    monkeypatch.setattr("linecache.checkcache", lambda _name=None: None)

    async def main() -> None:
        async with member(world) as consumer:
            first, second = await consumer.poll(FAR_S, 2)
            await consumer.committed("t", 0)
            for _ in range(20):  # repeat, as an unrelated loop wakeup could hide a failure
                await asyncio.to_thread(consumer.pause)
            assert await asyncio.to_thread(consumer.ack, first)
            assert await asyncio.to_thread(consumer.nack, second, 60_000)

    asyncio.run(main(), debug=True)
    ledger = world.coordinator.ledger()
    assert (ledger.committed, ledger.retries) == (1, {1: 2})


def test_repeatedly_cancelled_close_still_flushes_and_leaves(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An anyio cancel scope cancels every await in this way."""
    monkeypatch.setattr(group_operations, "LEAVE_GRACE_MS", FAR_S * 1000)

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
    assert world.leave_request() == (LEAVING, {})
