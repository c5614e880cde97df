"""Healthy records keep their keys' order through outages, bad records, crashes and rebalances."""

import asyncio
import contextvars
import random

import pytest

from ringlog.client import AsyncConsumer, RetryLater, errors
from tests.features.failures.world import Scenario, World, virtual_loop
from tests.unit.broker.groups.group_broker import GROUP, TOPIC

COUNT = 240
FAULTS_S = 20

member = contextvars.ContextVar("member")


class Died(BaseException):
    """Ends the run of a member that has crashed."""


def crash(consumer):
    consumer._client.cut_off(0)
    consumer._client.end(errors.ClientClosed("its process died"))


def die(world, number):
    crash(member.get())
    world.failures[number] += 1
    raise Died


async def finish(world, members):
    tasks = list(map(asyncio.create_task, members))
    running = asyncio.gather(*tasks)
    try:
        await world.feed_until_finished(running)
        assert not running.done(), running.exception()
    finally:
        running.cancel()
        await asyncio.gather(running, *tasks, return_exceptions=True)


async def keep_running(world, form, rng=None, order="continue"):
    """Keep one member running. With `rng`, it crashes or leaves every few seconds."""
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
        member.set(consumer)
        running = world.start(consumer, form)
        try:
            life_s = rng.uniform(2, 8) if rng and world.now_s < FAULTS_S else None
            await asyncio.wait([running], timeout=life_s)
            if not running.done() and rng.random() < 0.3:
                await consumer.close()
        finally:
            crash(consumer)
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)


@pytest.mark.parametrize("order", ["continue", "key", "block"])
@pytest.mark.parametrize("form", ["async run", "async batches"])
@pytest.mark.parametrize(
    "seed", [6, *(pytest.param(one, marks=pytest.mark.long) for one in range(6))]
)
def test_keys_stay_in_order(seed, form, order):
    rng = random.Random(seed)
    bad = sorted(rng.sample(range(COUNT), 8))
    poison = bad[2]
    down_s = rng.uniform(2, 14)

    def error(number, now_s):
        if number == poison:
            die(world, number)
        if down_s <= now_s < down_s + 5:
            return ConnectionError()
        return ValueError() if number in bad else None

    scenario = Scenario(
        COUNT,
        error,
        keys=6,
        success_s=0.2 if "batches" in form else 0.02,
        partitions=3,
        sent_at_s=lambda number: number * FAULTS_S / COUNT,
    )
    with virtual_loop(scenario.partitions, seed) as loop:
        world = World(loop, scenario)
        members = [keep_running(world, form, rng, order) for _ in range(2)]
        loop.run_until_complete(finish(world, members))
    if order != "continue":  # there, each record waits out an outage by itself
        assert world.out_of_order == []
    assert (world.dead, world.changed_inputs) == (bad, 0)


@pytest.mark.parametrize("form", ["async run", "async batches"])
def test_new_records_wait_for_those_that_a_crash_has_charged(form):
    """A crash in isolation turns its whole batch into retries, here behind a bad record's retry."""
    bad, poison = 0, 20

    def error(number, _now_s):
        if number == poison:
            die(world, number)
        return RetryLater(delay_ms=15_000) if number == bad else None

    def sent_at_s(number):
        return 0 if number == bad else 1 if number < 30 else 9

    scenario = Scenario(40, error, keys=2, success_s=0.4, sent_at_s=sent_at_s)
    with virtual_loop(1) as loop:
        world = World(loop, scenario)
        loop.run_until_complete(finish(world, [keep_running(world, form)]))
    assert (world.out_of_order, world.dead) == ([], [bad, poison])
