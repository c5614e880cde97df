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


@pytest.mark.parametrize("key", [None, b"k"])
@looped
async def test_a_sender_has_a_turn_behind_few_slow_records(world: World, key: bytes | None) -> None:
    """It notices within nine that they have become slow, and from then on looks at each."""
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
async def test_a_sender_that_is_quick_again_takes_the_short_way(world: World) -> None:
    async with AsyncBatchProducer(world.broker.address, linger_ms=60_000) as producer:
        await producer.send("t", b"slow")
        producer._turn_s = float("inf")
        await producer.send("t", b"quick")
        assert producer._plain_type is bytes
