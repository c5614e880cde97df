"""A cancelled `anext` loses nothing, and never makes an iteration look finished."""

import asyncio
import inspect
import itertools
from collections.abc import AsyncGenerator

import pytest

from ringlog.client import Admin, AsyncConsumer, OffsetOutOfRange, UnknownTopic
from ringlog.queue.memory_backend import MemoryBackend
from tests.fixtures.clients import make_topic

COUNT = 50


async def impatient_next(iterator):
    """Cancel `anext` before it starts, and then ever later, until it has a result."""
    for turns in itertools.count():
        step = asyncio.ensure_future(anext(iterator))
        for _ in range(turns):
            await asyncio.sleep(0.001)
        step.cancel()
        await asyncio.wait([step])
        if not step.cancelled():
            break
    return step.result()


def with_consumer(broker, work, *topics, **settings):
    async def main():
        async with AsyncConsumer(*topics, bootstrap_servers=broker.address, **settings) as consumer:
            return await work(consumer)

    make_topic(broker.address, "t", COUNT)
    return asyncio.run(main())


@pytest.mark.parametrize("group", [{}, {"group_id": "g"}, {"group_id": "g", "ack_policy": "after"}])
def test_iteration(broker, group):
    async def work(consumer):
        records = aiter(consumer)
        assert inspect.isasyncgen(records)
        offsets = [(await impatient_next(records)).offset for _ in range(COUNT)]
        await records.aclose()
        assert await anext(records, None) is None
        return offsets

    offsets = with_consumer(broker, work, "t", auto_offset_reset="earliest", **group)
    assert offsets == list(range(COUNT))


def test_replays(broker):
    async def work(consumer):
        records = consumer.replay("t")
        assert [(await impatient_next(records)).offset for _ in range(COUNT)] == list(range(COUNT))
        assert await anext(records, None) is None
        batches = consumer.replay_arrow("t")
        sizes = [len(await impatient_next(batches)), *[len(one) async for one in batches]]
        assert sum(sizes) == COUNT

    with_consumer(broker, work)


@pytest.mark.filterwarnings("ignore:.* signature of athrow")  # a generator warns too, since 3.12
@pytest.mark.parametrize("begin", [aiter, lambda one: one.replay("t")], ids=["loop", "replay"])
def test_iterators_have_the_methods_of_a_generator(broker, begin):
    async def work(consumer):
        records = begin(consumer)
        assert isinstance(records, AsyncGenerator)
        assert (await records.asend(None)).offset == 0
        assert (await type(records).__anext__(records)).offset == 1  # as backports of `anext` do
        with pytest.raises(KeyError, match="stop"):
            await records.athrow(KeyError("stop"))
        assert await anext(records, None) is None
        with pytest.raises(KeyError, match="stop"):
            await begin(consumer).athrow(KeyError, "stop", None)

    with_consumer(broker, work, "t", auto_offset_reset="earliest")


def test_a_failed_replay_keeps_raising(broker):
    async def work(consumer):
        records = consumer.replay("missing")
        for _ in range(2):
            with pytest.raises(UnknownTopic):
                await anext(records)

    with_consumer(broker, work)


def test_an_incomplete_range_never_looks_finished(broker):
    async def work(consumer):
        with Admin(bootstrap_servers=broker.address) as admin:
            admin.delete_records("t", 0, 2)
        since_ms = (await anext(consumer.replay("t"))).timestamp - 1_000
        for replay in (consumer.replay, consumer.replay_arrow):
            assert await anext(replay("t", since_ms, require_complete=False))
            items = replay("t", since_ms)
            for _ in range(2):
                with pytest.raises(OffsetOutOfRange, match="is incomplete"):
                    await anext(items)

    with_consumer(broker, work)


def test_a_queue_backends_stream():
    async def main():
        backend = MemoryBackend(0)
        rows = backend.get_stream(1, 0, wait=True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(rows), 0.01)
        await backend.put({"n": 1})
        return [one async for one in rows]

    assert asyncio.run(main()) == [[{"n": 1}]]
