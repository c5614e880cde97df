"""The work for a record, and while idle, does not grow with a consumer's partitions.

A real consumer and a real broker core run on virtual time, and their Python calls are counted.
"""

import asyncio
import contextlib
import random
import sys
from collections import Counter

import pytest

from ringlog.client.aio.consumer import AsyncConsumer
from ringlog.client.group.member import GroupCore
from tests.property.virtual_loop import VirtualLoop
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, fill, group_broker

COUNTED = ("client/fetch/", "client/group/", "client/consumer/", "broker/handlers/fetch")
MODES = {
    "ordered": {"group_id": GROUP},
    "shared": {"group_id": GROUP, "group_mode": "shared"},
    "no group": {},
}


@contextlib.contextmanager
def counting():
    """Count the calls, and the resumptions of generators, by code object."""
    calls = Counter()

    def count(frame, event, _argument):
        if event == "call":
            calls[frame.f_code] += 1

    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(None)


def total(calls):
    files = [(code.co_filename, count) for code, count in calls.items()]
    own = [one for one in files if "offset_ranges" not in one[0]]  # the coordinator uses it too
    return sum(count for name, count in own if any(part in name for part in COUNTED))


@contextlib.contextmanager
def running(partitions, settings):
    """Yield the event loop, and a consumer that has caught up."""
    loop = VirtualLoop(group_broker(partitions)[0], random.Random(1))
    loop.delays_ms = (1,)
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(loop):
        loop.install(patch)
        patch.setattr(
            "ringlog.client.consumer.wiring.GroupCore", GroupCore
        )  # without the full scan

        async def start():
            consumer = AsyncConsumer(bootstrap_servers="127.0.0.1:1", **settings)
            await consumer.subscribe([TOPIC])
            assert await consumer.poll(2) == []
            return consumer

        consumer = loop.run_until_complete(start())
        try:
            yield loop, consumer
        finally:
            loop.run_until_complete(consumer.close())


async def deliver(loop, consumer, partition):
    fill(loop.bench, 1, partition)
    (record,) = await consumer.poll(0.4)
    assert record.partition == partition
    if consumer._group is not None:
        consumer.ack(record)
    await asyncio.sleep(0.1)


def calls_of(partitions, settings):
    """Return the calls for six records, and those for five idle seconds."""
    with running(partitions, settings) as (loop, consumer):
        with counting() as busy:
            for number in range(6):
                loop.run_until_complete(deliver(loop, consumer, number))
        loop.run_until_complete(consumer.poll(2))
        with counting() as idle:
            assert loop.run_until_complete(consumer.poll(5)) == []
    return busy, idle


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.own_process
def test_calls_do_not_grow_with_the_partitions(mode):
    narrow, wide = ([*map(total, calls_of(count, MODES[mode]))] for count in (6, 150))
    assert wide[0] <= 1.2 * narrow[0] <= 1.2 * 6 * 1_500
    assert wide[1] <= 1.2 * narrow[1] <= 1.2 * 5 * 1_000


@pytest.mark.parametrize("mode", ["ordered", "no group"])
def test_the_session_is_rebuilt_after_a_cut_and_a_restart(mode):
    with running(3, MODES[mode]) as (loop, consumer):
        for number, fault in enumerate((lambda: consumer._client.cut_off(0), loop.crash_broker)):
            fault()
            assert loop.run_until_complete(consumer.poll(5)) == []
            assert not consumer._fetcher.marked
            loop.run_until_complete(deliver(loop, consumer, number))


@pytest.mark.parametrize(("pause_s", "most_steps"), [(0.08, 1.3), (0.005, 0.5)])
@pytest.mark.own_process
def test_a_waiting_member_takes_few_steps_and_still_stores_its_acks(pause_s, most_steps):
    async def follow():
        async for record in consumer:
            consumer.ack(record)

    async def produce(count):
        for number in range(count):
            fill(loop.bench, 1, number % 2)
            await asyncio.sleep(pause_s)

    with running(2, MODES["ordered"]) as (loop, consumer):
        follower = loop.create_task(follow())
        loop.run_until_complete(produce(10))
        with counting() as calls:
            loop.run_until_complete(produce(40))
        loop.run_until_complete(asyncio.sleep(0.06))
        assert consumer.metrics().records_acked == 50
        assert calls[GroupCore.step.__code__] <= 40 * most_steps
        follower.cancel()
