"""Healthy records keep their keys' order through outages, bad records, crashes and rebalances."""

import asyncio
import random

import pytest

from ringlog.client import AsyncConsumer, errors
from tests.failures.world import Scenario, World, virtual_loop
from tests.unit.broker.groups.group_broker import GROUP, TOPIC

COUNT = 240
FAULTS_S = 20


async def keep_running(world, form, rng, order):
    """Run one member, which crashes or leaves every few seconds."""
    while True:
        consumer = AsyncConsumer(
            TOPIC,
            bootstrap_servers="127.0.0.1:1",
            group_id=GROUP,
            value_deserializer="json",
            session_timeout_ms=3_000,
            retry_order=order,
            retry_backoff_ms=2_000,
            fetch_max_wait_ms=5_000,
            pause_on=[ConnectionError],
            pause_after_failures=3,
        )
        running = world.start(consumer, form)
        try:
            await asyncio.sleep(rng.uniform(2, 8) if world.now_s < FAULTS_S else 1_000)
            assert not running.done(), running.exception()
            if rng.random() < 0.3:
                await consumer.close()
        finally:
            consumer._client.cut_off(0)
            consumer._client.end(errors.ClientClosed("its process died"))
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)


def check(seed, form, order):
    rng = random.Random(seed)
    bad = sorted(rng.sample(range(COUNT), 4))
    down_s = rng.uniform(2, 14)

    def error(number, now_s):
        if down_s <= now_s < down_s + 5:
            return ConnectionError()
        return ValueError() if number in bad else None

    async def main():
        members = [asyncio.create_task(keep_running(world, form, rng, order)) for _ in range(2)]
        running = asyncio.gather(*members)
        try:
            await world.feed_until_finished(running)
            assert not running.done(), running.exception()
        finally:
            running.cancel()
            await asyncio.gather(running, *members, return_exceptions=True)

    scenario = Scenario(
        COUNT, error, keys=6, partitions=3, sent_at_s=lambda number: number * FAULTS_S / COUNT
    )
    with virtual_loop(scenario.partitions, seed) as loop:
        world = World(loop, scenario)
        loop.run_until_complete(main())
    assert world.out_of_order == []
    assert (world.dead, world.changed_inputs) == (bad, 0)


@pytest.mark.parametrize("order", ["continue", "key", "block"])
@pytest.mark.parametrize("form", ["async run", "async batches"])
@pytest.mark.parametrize("seed", range(2))
def test_keys_stay_in_order(seed, form, order):
    check(seed, form, order)
