"""A task that works between its records, and awaits nothing else, lets the loop run."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, cast

import pytest

from ringlog.client import AsyncBatchProducer, AsyncConsumer
from ringlog.client.aio.waiting import TURN_S
from tests.looped import looped
from tests.unit.client.group.calls_world import World

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator


class Work:
    """Takes longer than a turn, and counts how often it came without a round of the loop."""

    def __init__(self) -> None:
        self.most_in_a_row = self._in_a_row = 0

    def do(self) -> None:
        self._in_a_row += 1
        self.most_in_a_row = max(self.most_in_a_row, self._in_a_row)
        asyncio.get_running_loop().call_soon(setattr, self, "_in_a_row", 0)
        time.sleep(TURN_S * 1.1)


@pytest.mark.parametrize("way", ["alone", "in a group", "replay"])
@looped
async def test_an_iteration_has_a_turn_behind_each_slow_record(world: World, way: str) -> None:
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


@pytest.mark.parametrize(("key", "most"), [(None, 9), (b"k", 2)])
@looped
async def test_a_sender_has_a_turn_behind_few_slow_records(
    world: World, key: bytes | None, most: int
) -> None:
    work = Work()
    async with AsyncBatchProducer(world.broker.address, linger_ms=60_000) as producer:
        for _ in range(30):
            await producer.send("t", b"x", key)
            work.do()
    assert work.most_in_a_row <= most
