"""Ordering and fairness between tasks that send concurrently."""

import asyncio
import contextlib
from unittest import mock

from ringlog.client.aio.producer import AsyncBatchProducer
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.protocol.messages import ApiKey
from tests.fixtures.looped import looped
from tests.unit.client.scripted_broker import ScriptedBroker


@looped
async def test_send_queued_after_a_large_record_proceeds_when_that_is_cancelled() -> None:
    with ScriptedBroker({"t": 1}) as broker:
        broker.script = lambda request, _: "drop" if request.api_key == ApiKey.PRODUCE else None
        producer = AsyncBatchProducer(broker.address, batch_bytes=1_024, buffer_memory=8_192)
        try:
            await producer.send("t", bytes(3_000))
            large = asyncio.create_task(producer.send("t", bytes(7_000)))
            small = asyncio.create_task(producer.send("t", b"small"))
            await asyncio.sleep(0)
            assert producer._accumulator.pool.waiting == 2
            large.cancel()
            await asyncio.wait_for(small, 5)
        finally:
            with contextlib.suppress(DeadlineExceeded):
                await producer.close(timeout=0)


@looped
async def test_gathered_sends_keep_their_order() -> None:
    values = [b"%d" % number for number in range(200)]
    with ScriptedBroker({"t": 1}) as broker:
        async with AsyncBatchProducer(broker.address, batch_size=10) as producer:
            await (await producer.send("t", b"first", key=b"k"))
            await asyncio.gather(*(producer.send("t", value, key=b"k") for value in values))
        assert broker.values("t") == [b"first", *values]


@looped
async def test_new_task_is_not_mistaken_for_a_finished_one() -> None:
    """A new task may reuse a finished task's `id`, and must not yield as if it were that task."""
    values = [b"%d" % number for number in range(60)]
    with ScriptedBroker({"t": 1}) as broker:
        async with AsyncBatchProducer(broker.address, batch_size=4_096) as producer:
            await (await producer.send("t", b"first", key=b"k"))
            for pair in zip(values[::2], values[1::2], strict=True):
                await asyncio.gather(*(producer.send("t", value, key=b"k") for value in pair))
                await producer.flush()
        assert broker.values("t") == [b"first", *values]


@looped
async def test_sends_waiting_for_buffer_space_keep_their_order_and_wait_once() -> None:
    """This includes sends that start while earlier ones are being granted space."""
    values = [b"%d" % number + bytes(number % 5 * 300) for number in range(400)]
    with ScriptedBroker({"t": 1}) as broker:
        settings = {"batch_bytes": 4_096, "buffer_memory": 16_384}
        async with AsyncBatchProducer(broker.address, **settings) as producer:  # type: ignore[arg-type]  # kwargs
            await (await producer.send("t", b"first"))
            room = producer._accumulator.pool
            with mock.patch.object(room, "enter", wraps=room.enter) as enter:
                sends = [asyncio.create_task(producer.send("t", one)) for one in values[:60]]
                for value in values[60:]:
                    while room.queued:
                        await asyncio.sleep(0)
                    sends.append(asyncio.create_task(producer.send("t", value)))
                await asyncio.gather(*sends)
            assert 30 < enter.call_count <= len(values)
        assert broker.values("t") == [b"first", *values]


@looped
async def test_send_cancelled_as_it_is_granted_space_passes_the_space_on() -> None:
    with ScriptedBroker({"t": 1}) as broker:
        async with AsyncBatchProducer(
            broker.address, batch_bytes=1_024, buffer_memory=8_192
        ) as one:
            room = one._accumulator.pool
            await (await one.send("t", b"first"))
            room.used_bytes += 8_000
            sends = [asyncio.create_task(one.send("t", name * 5_000)) for name in (b"a", b"b")]
            await asyncio.sleep(0)
            room.used_bytes -= 8_000
            room.grant()
            assert (len(room.granted), len(room.queued)) == (1, 1)
            sends[0].cancel()
            await (await asyncio.wait_for(sends[1], 20))
            assert room.free_bytes == 8_192
        assert broker.values("t") == [b"first", b"b" * 5_000]


@looped
async def test_new_send_does_not_overtake_a_send_that_was_just_woken() -> None:
    with ScriptedBroker({"t": 1}) as broker:
        async with AsyncBatchProducer(broker.address) as producer:
            room = producer._accumulator.pool
            await (await producer.send("t", b"first"))
            room.used_bytes += 1 << 30
            earlier = asyncio.create_task(producer.send("t", b"earlier"))
            await asyncio.sleep(0)
            room.used_bytes -= 1 << 30
            room.grant()
            await producer.send("t", b"later")
            await earlier
        assert broker.values("t") == [b"first", b"earlier", b"later"]


@looped
async def test_gathered_sends_keep_their_order_when_a_yield_is_always_due() -> None:
    values = [b"%d" % number for number in range(20)]
    with ScriptedBroker({"t": 1}) as broker:
        async with AsyncBatchProducer(broker.address) as producer:
            await (await producer.send("t", b"first"))

            async def send(value: bytes) -> None:
                producer._next_yield_s = float("inf") if int(value) % 2 else 0.0
                await producer.send("t", value, key=b"k")

            await asyncio.gather(*map(send, values))
        assert broker.values("t") == [b"first", *values]
