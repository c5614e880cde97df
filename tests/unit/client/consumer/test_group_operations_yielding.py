"""A task that does blocking work between records still lets the event loop run."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, cast
from unittest.mock import AsyncMock

import pytest

from ringlog.client import AsyncBatchProducer, AsyncConsumer
from ringlog.client.aio.io_loop import CONNECTING_S, AsyncClient
from ringlog.client.aio.waiting import YIELD_INTERVAL_S
from ringlog.client.network.connections.probe import ProbeState
from ringlog.client.runtime.config import ClientConfig
from tests.fixtures.looped import looped
from tests.unit.client.group.consumer_world import World

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator


class Work:
    """Slow blocking work that counts how often it runs without a loop iteration in between."""

    def __init__(self) -> None:
        self.most_in_a_row = self._in_a_row = 0

    def do(self) -> None:
        self._in_a_row += 1
        self.most_in_a_row = max(self.most_in_a_row, self._in_a_row)
        asyncio.get_running_loop().call_soon(setattr, self, "_in_a_row", 0)
        time.sleep(YIELD_INTERVAL_S * 1.1)


@pytest.mark.parametrize("way", ["alone", "in a group", "replay"])
@looped
async def test_iteration_yields_to_the_loop_after_each_slow_record(world: World, way: str) -> None:
    work, group_id = Work(), "g" if way == "in a group" else None
    async with AsyncConsumer(
        "t", bootstrap_servers=world.broker.address, group_id=group_id, auto_offset_reset="earliest"
    ) as consumer:
        records: AsyncIterator[object] = (
            consumer.replay("t") if way == "replay" else aiter(consumer)
        )
        for _ in range(10):
            await anext(records)
            work.do()
        await cast("AsyncGenerator[object]", records).aclose()
    assert work.most_in_a_row == 1


@pytest.mark.parametrize("key", [None, b"k"])
@looped
async def test_producer_yields_to_the_loop_after_a_few_slow_records(
    world: World, key: bytes | None
) -> None:
    """The producer notices slow work within nine sends, and then checks on every send."""
    first, later = Work(), Work()
    async with AsyncBatchProducer(world.broker.address, linger_ms=60_000) as producer:
        for _ in range(300):
            await producer.send("t", b"quick", key)
        for work in [first] * 12 + [later] * 12:
            await producer.send("t", b"x", key)
            work.do()
    assert first.most_in_a_row <= 9
    assert later.most_in_a_row == 1


@looped
async def test_producer_returns_to_the_fast_path_when_work_is_fast_again(world: World) -> None:
    async with AsyncBatchProducer(world.broker.address, linger_ms=60_000) as producer:
        await producer.send("t", b"slow")
        producer._next_yield_s = float("inf")
        assert producer._append_now("t", b"quick", None, None, None, None) is not None


@pytest.mark.parametrize("blocks", [False, True])
@pytest.mark.parametrize("is_connecting", [False, True])
@looped
async def test_pending_connection_gets_several_loop_iterations_after_slow_work(
    monkeypatch: pytest.MonkeyPatch, *, is_connecting: bool, blocks: bool
) -> None:
    client, sleep = AsyncClient(ClientConfig(("a:1",))), AsyncMock(wraps=asyncio.sleep)
    if is_connecting:
        client._probes["a:1"] = ProbeState()
    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr("ringlog.client.aio.io_loop.clock_s", iter([0, 0, 60, 60]).__next__)
    await client.yield_to_loop()
    if not blocks:
        await asyncio.sleep(0)
    await client.yield_to_loop()
    pauses = [call.args[0] for call in sleep.await_args_list if call.args[0]]
    assert pauses == ([CONNECTING_S] if is_connecting and blocks else [])
