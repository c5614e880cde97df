"""Transactions of the asyncio producer."""

# ruff: noqa: PT012 it is the end of a block that raises

import asyncio
import contextlib

import pytest

from ringlog.client import InvalidArgument, TransactionAborted
from tests.features.transactions.native.pipeline import dead_letters_of, failing_at, numbers_except


@pytest.mark.parametrize("in_own_task", [False, True])
def test_only_bad_records_are_dead_lettered(pipeline, in_own_task):
    bad = (3, 4) if in_own_task else (0, 4)

    async def main():
        async with pipeline.async_producer() as producer, pipeline.async_consumer() as consumer:
            for _ in pipeline.steps():
                with contextlib.suppress(ValueError):
                    async with producer.transaction() as tx:
                        polled = consumer.poll(0.05)
                        for record in await (
                            asyncio.create_task(polled) if in_own_task else polled
                        ):
                            await tx.send(pipeline.sink, failing_at(*bad)(record))
                            tx.ack(consumer, record)

    pipeline.fill(8)
    asyncio.run(main())
    assert sorted(pipeline.dead_letters()) == dead_letters_of(*bad)
    pipeline.wait_for_output(numbers_except(8, *bad))


@pytest.mark.parametrize("catches", [True, False])
def test_handlers_of_run_take_turns(pipeline, catches):
    async def main():
        async with pipeline.async_producer() as producer, pipeline.async_consumer() as consumer:

            async def handle(record):
                with contextlib.suppress(ValueError if catches else ()):
                    async with producer.transaction() as tx:
                        await tx.send(pipeline.sink, failing_at(2)(record))
                        tx.ack(consumer, record)

            await consumer.run(handle, concurrency=4, until_end=True)

    pipeline.fill(6)
    asyncio.run(main())
    assert pipeline.dead_letters() == dead_letters_of(2)
    pipeline.wait_for_output(numbers_except(6, 2), sorted)


@pytest.mark.parametrize("mode", ["ordered", pytest.param("shared", marks=pytest.mark.long)])
def test_cancellation_at_any_point_processes_each_record_once(pipeline, mode):
    async def main():
        async with (
            pipeline.async_producer() as producer,
            pipeline.async_consumer(group_mode=mode) as consumer,
        ):

            async def step():
                async with producer.transaction() as tx:
                    for record in await consumer.poll(0.05, 2):
                        await tx.send(pipeline.sink, failing_at()(record))
                        tx.ack(consumer, record)

            for number, _ in enumerate(pipeline.steps()):
                with contextlib.suppress(TimeoutError, TransactionAborted):
                    async with asyncio.timeout(
                        None if number % 8 == 7 else 0.0005 * 1.6 ** (number % 8)
                    ):
                        await step()

    pipeline.fill(16)
    asyncio.run(main())
    pipeline.wait_for_output(range(16), list if mode == "ordered" else sorted)


def test_mistakes_are_refused_and_close_aborts(pipeline):
    async def main():
        async with pipeline.async_producer() as producer:
            with pytest.raises(InvalidArgument, match="only through a transaction"):
                await producer.send(pipeline.sink, b"-1")
            async with producer.transaction() as tx:
                await tx.send(pipeline.sink, b"0")
                with pytest.raises(InvalidArgument, match="nested"):
                    await producer.transaction().__aenter__()
            with pytest.raises(InvalidArgument, match="has ended"):
                await tx.send(pipeline.sink, b"-1")
            with pytest.raises(TransactionAborted, match="closed"):
                async with producer.transaction() as tx:
                    await (await tx.send(pipeline.sink, b"-1"))
                    await producer.close()

    asyncio.run(main())
    with pipeline.producer(transactional_id=f"{pipeline.name}-next").transaction() as tx:
        tx.send(pipeline.sink, b"1")
    pipeline.wait_for_output([0, 1])
