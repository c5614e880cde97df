"""Tasks that send side by side: who waits for whom."""

import asyncio
import contextlib

from ringlog.client.aio.producer import AsyncBatchProducer
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.messages import ApiKey
from tests.looped import looped
from tests.unit.client.scripted_broker import ScriptedBroker


@looped
async def test_who_waits_behind_a_large_record_goes_on_when_that_is_cancelled() -> None:
    with ScriptedBroker({"t": 1}) as broker:
        broker.script = lambda request, _: "drop" if request.api_key == ApiKey.PRODUCE else None
        producer = AsyncBatchProducer(broker.address, batch_bytes=1_024, buffer_memory=8_192)
        try:
            await producer.send("t", bytes(3_000))
            large = asyncio.create_task(producer.send("t", bytes(7_000)))
            small = asyncio.create_task(producer.send("t", b"small"))
            await asyncio.sleep(0)
            assert len(producer._accumulator.room.waiters) == 2
            large.cancel()
            await asyncio.wait_for(small, 5)
        finally:
            with contextlib.suppress(DeadlineExceeded):
                await producer.close(timeout=0)


@looped
async def test_sends_that_are_gathered_keep_their_order() -> None:
    values = [b"%d" % number for number in range(200)]
    with ScriptedBroker({"t": 1}) as broker:
        async with AsyncBatchProducer(broker.address, batch_size=10) as producer:
            await (await producer.send("t", b"first", key=b"k"))
            await asyncio.gather(*(producer.send("t", value, key=b"k") for value in values))
        assert broker.values("t") == [b"first", *values]
