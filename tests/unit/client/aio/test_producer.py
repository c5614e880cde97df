"""`AsyncBatchProducer` against a scripted broker."""

import asyncio
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client.aio import producer as producer_module
from ringlog.client.aio.delivery import AsyncDelivery
from ringlog.client.aio.producer import AsyncBatchProducer
from ringlog.client.aio.waiting import wait_for_completion
from ringlog.client.errors import (
    BufferFull,
    ClientClosed,
    ClientForked,
    DeadlineExceeded,
    DeliveryFailed,
    DeliveryUnknown,
    InvalidArgument,
    NoBrokerReachable,
    RecordTooLarge,
    RinglogError,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.protocol.framing import RequestHeader
from ringlog.client.protocol.messages import ApiKey
from tests.fixtures.looped import looped
from tests.unit.client.scripted_broker import ScriptedBroker


@pytest.fixture
def broker() -> Iterator[ScriptedBroker]:
    with ScriptedBroker({"t": 1, "many": 8}) as running:
        yield running


def silent(request: RequestHeader, _count: int) -> object:
    """Drop all produce requests."""
    return "drop" if request.api_key == ApiKey.PRODUCE else None


@looped
async def test_send_returns_a_delivery_with_the_record_metadata(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(broker.address) as producer:
        delivery = await producer.send("t", b"value", key=b"k", headers={"a": "b"}, timestamp_ms=7)
        assert not delivery.done()
        meta = await delivery
        assert (meta.topic, meta.partition, meta.offset, meta.timestamp) == ("t", 0, 0, 7)
        assert "open batches" in repr(producer)
    (record,) = broker.logs["t", 0]
    assert (record.key, record.value, record.headers) == (b"k", b"value", (("a", b"b"),))
    assert repr(producer).endswith("closed>")


@looped
async def test_fast_path_and_slow_path_records_keep_their_order(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(broker.address) as producer:
        deliveries: list[AsyncDelivery] = []
        for number in range(3000):
            value = b"%d" % number
            if number % 7 == 0:
                deliveries.append(await producer.send("t", value, key=b"k"))
            elif number % 11 == 0:
                deliveries.append(await producer.send("t", value + b"x" * 3000))
            else:
                deliveries.append(await producer.send("t", value))
        await producer.flush(timeout=30)
        assert [(await one).offset for one in deliveries] == list(range(3000))
    stored = [int((value or b"").rstrip(b"x")) for value in broker.values("t")]
    assert stored == list(range(3000))


@looped
async def test_concurrent_tasks_each_keep_their_order(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(broker.address, batch_size=16) as producer:

        async def send(name: int) -> list[int]:
            deliveries = [await producer.send("t", b"%d %d" % (name, n)) for n in range(200)]
            return [(await one).offset for one in deliveries]

        offsets = await asyncio.gather(*(send(name) for name in range(10)))
    assert sorted(offset for row in offsets for offset in row) == list(range(2000))
    values = [(value or b"").split() for value in broker.values("t")]
    for name in range(10):
        assert [int(n) for who, n in values if int(who) == name] == list(range(200))
        assert offsets[name] == sorted(offsets[name])


@pytest.mark.parametrize(("batch_size", "batches", "turns"), [(100, 10, 3), (4096, 4, 4)])
@pytest.mark.usefixtures("no_turn_by_time")
@looped
async def test_continuous_sending_yields_to_other_tasks(
    broker: ScriptedBroker, batch_size: int, batches: int, turns: int
) -> None:
    """The task yields after three small batches or one large one, so that they are sent."""
    found = 0

    async def other() -> None:
        nonlocal found
        while True:
            found += 1
            await asyncio.sleep(0)

    async with AsyncBatchProducer(broker.address, batch_size=batch_size) as producer:
        await (await producer.send("t", b"first"))
        task = asyncio.create_task(other())
        deliveries = [await producer.send("t", b"x") for _ in range(batches * batch_size)]
        assert found == turns
        left = {one.batch for one in deliveries if one.batch.sent_ms}
        assert len(left) >= batches - batches // turns
        task.cancel()
        await asyncio.wait([task])


@looped
async def test_concurrent_tasks_share_one_metadata_lookup(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(broker.address) as producer:
        sends = [asyncio.create_task(producer.send("t", b"x")) for _ in range(50)]
        await asyncio.sleep(0)
        sends[0].cancel()
        deliveries = await asyncio.gather(*sends[1:])
        await asyncio.gather(*deliveries)
        # The network client makes one metadata request of its own.
        assert broker.seen.count(ApiKey.METADATA) <= 2
        assert len(broker.values("t")) == 49
        failed = await asyncio.gather(
            *(producer.send("nope", b"x") for _ in range(20)), return_exceptions=True
        )
        assert all(isinstance(one, UnknownTopic) for one in failed)
        assert producer._send_path.lookups.in_progress == {}


@pytest.mark.parametrize(
    ("topic", "kwargs", "error"),
    [
        ("unheard-of", {}, UnknownTopic),
        ("", {}, InvalidArgument),
        ("t", {"partition": 1}, UnknownPartition),
        ("t", {"partition": "0"}, InvalidArgument),
        ("t", {"timestamp_ms": -5}, InvalidArgument),
        ("t", {"key": 5.0}, InvalidArgument),
        ("t", {"value": b"x" * (11 << 20)}, RecordTooLarge),
        ("localhost:5555", {}, UnknownTopic),
    ],
)
@looped
async def test_invalid_records_are_rejected(
    topic: str, kwargs: dict[str, object], error: type[RinglogError], broker: ScriptedBroker
) -> None:
    async with AsyncBatchProducer(broker.address) as producer:
        with pytest.raises(error):
            await producer.send(topic, kwargs.pop("value", b"x"), **kwargs)  # type: ignore[arg-type]  # kwargs
    assert broker.values("t") == []


def full(**settings: int) -> dict[str, int]:
    """Return settings under which a second batch does not fit in the buffer."""
    return {"buffer_memory": 1024, "batch_bytes": 1024, "batch_size": 1, **settings}


@looped
async def test_send_waits_for_buffer_space_and_then_raises(broker: ScriptedBroker) -> None:
    broker.script = silent
    producer = AsyncBatchProducer(broker.address, **full(max_block_ms=50))  # type: ignore[arg-type]  # kwargs
    await wait_for_completion(
        producer._send_path.lookups.join("t")[0], 20
    )  # the lookup may take over 50 ms
    await producer.send("t", b"x" * 900)
    with pytest.raises(BufferFull, match="max_block_ms = 50"):
        await producer.send("t", b"x" * 900)
    assert producer._accumulator.pool.waiting == 0
    with pytest.raises(DeadlineExceeded, match="abandoned"):
        await producer.close(timeout=0.05)


@looped
async def test_freed_buffer_space_goes_to_a_waiting_send(broker: ScriptedBroker) -> None:
    settings = full(buffer_memory=3000)
    async with AsyncBatchProducer(broker.address, **settings) as producer:  # type: ignore[arg-type]  # kwargs
        sends = [asyncio.create_task(producer.send("t", b"%900d" % n)) for n in range(40)]
        deliveries = await asyncio.gather(*sends)
        await asyncio.gather(*deliveries)
        assert producer._accumulator.pool.used_bytes == 0
    assert len(broker.values("t")) == 40


@looped
async def test_cancelled_send_does_not_queue_its_record(broker: ScriptedBroker) -> None:
    broker.script = silent
    producer = AsyncBatchProducer(broker.address, **full(buffer_memory=2048))  # type: ignore[arg-type]  # kwargs
    first = await producer.send("t", b"x" * 1500)
    waiting = [asyncio.create_task(producer.send("t", b"no" * 400)) for _ in range(3)]
    while producer._accumulator.pool.waiting < 3:
        await asyncio.sleep(0)
    for task in waiting:
        task.cancel()
    await asyncio.wait(waiting)
    assert producer._accumulator.pool.waiting == 0
    assert [batch.claimed() for batch in producer._accumulator.live] == [1]
    with pytest.raises(DeadlineExceeded):
        await producer.close(timeout=0)
    assert isinstance(await first.exception(), DeliveryUnknown | ClientClosed)


@looped
async def test_send_cancelled_at_any_point_does_not_queue_its_record(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every send opens a batch, so the next send yields first and can be cancelled there."""
    monkeypatch.setattr(producer_module, "BATCHES_A_TURN", 1)
    taken = [b"first"]
    cancelled = 0

    async def send_two(value: bytes) -> None:
        await producer.send("t", b"between")
        taken.append(b"between")
        await producer.send("t", value)

    async with AsyncBatchProducer(broker.address, batch_size=1) as producer:
        await producer.send("t", b"first")
        for rounds in range(6):
            value = b"%d" % rounds
            task = asyncio.create_task(send_two(value))
            for _ in range(rounds):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            cancelled += task.cancelled()
            if not task.cancelled():
                taken.append(value)
    assert cancelled >= 2
    assert broker.values("t") == taken


@looped
async def test_delivery_continues_after_its_wait_is_cancelled(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(broker.address) as producer:
        delivery = await producer.send("t", b"x")
        task = asyncio.ensure_future(delivery)
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert (await delivery.result(timeout=10)).offset == 0


@looped
async def test_flush_timeout_reports_the_pending_count_and_can_be_retried(
    broker: ScriptedBroker,
) -> None:
    broker.script = silent
    producer = AsyncBatchProducer(broker.address, delivery_timeout_ms=300)
    deliveries = [await producer.send("t", b"x") for _ in range(3)]
    with pytest.raises(DeadlineExceeded, match="3 deliveries"):
        await producer.flush(timeout=0.05)
    with pytest.raises(DeliveryFailed, match="3 record"):
        await producer.flush()
    assert all(one.done() for one in deliveries)
    assert isinstance(await deliveries[0].exception(), DeliveryUnknown)
    await producer.flush()
    await producer.close()


@looped
async def test_flush_sends_all_batches_immediately(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(
        broker.address, linger_ms=60_000, delivery_timeout_ms=20_000
    ) as producer:
        for partition in (0, 1):
            await (await producer.send("many", b"x", partition=partition))
        broker.script = silent
        under_way = [await producer.send("many", b"y", partition=number) for number in (0, 1)]
        while not all(one.batch.outstanding for one in under_way):
            await asyncio.sleep(0)
        lingering = [await producer.send("many", b"z", partition=number) for number in (0, 1)]
        await asyncio.sleep(0.01)
        assert not any(one.batch.outstanding for one in lingering)
        with pytest.raises(DeadlineExceeded):
            await producer.flush(timeout=0.1)
        assert all(one.batch.outstanding for one in lingering)
        with pytest.raises(DeadlineExceeded):
            await producer.close(0)  # no response will arrive


@looped
async def test_send_during_close_is_rejected(broker: ScriptedBroker) -> None:
    broker.script = silent
    producer = AsyncBatchProducer(broker.address, delivery_timeout_ms=200)
    await producer.send("t", b"x")
    closing = asyncio.create_task(producer.close())
    await asyncio.sleep(0)
    with pytest.raises(ClientClosed):
        await producer.send("t", b"y")
    with pytest.raises(DeliveryFailed):
        await closing


@looped
async def test_close_delivers_queued_records_and_rejects_new_ones(
    broker: ScriptedBroker,
) -> None:
    producer = AsyncBatchProducer(broker.address)
    delivery = await producer.send("t", b"x")
    await producer.close()
    await producer.close()
    assert (await delivery).offset == 0
    for topic in ("t", "other"):
        with pytest.raises(ClientClosed):
            await producer.send(topic, b"y")
    assert broker.values("t") == [b"x"]


@looped
async def test_close_wakes_sends_waiting_for_buffer_space(broker: ScriptedBroker) -> None:
    broker.script = silent
    producer = AsyncBatchProducer(broker.address, **full())  # type: ignore[arg-type]  # kwargs
    await producer.send("t", b"x" * 900)
    waiting = asyncio.create_task(producer.send("t", b"x" * 900))
    while not producer._accumulator.pool.waiting:
        await asyncio.sleep(0)
    with pytest.raises(DeadlineExceeded):
        await producer.close(timeout=0)
    with pytest.raises(ClientClosed):
        await waiting


@looped
async def test_cancelled_close_abandons_records_and_releases_resources(
    broker: ScriptedBroker,
) -> None:
    broker.script = silent
    producer = AsyncBatchProducer(broker.address)
    delivery = await producer.send("t", b"x")
    closing = asyncio.create_task(producer.close())
    while ApiKey.PRODUCE not in broker.seen:
        await asyncio.sleep(0.005)
    closing.cancel()
    await asyncio.wait([closing])
    assert closing.cancelled()
    assert isinstance(await delivery.exception(timeout=1), DeliveryUnknown)
    assert producer._client._transports == {}


@looped
async def test_records_are_delivered_when_the_async_with_block_is_cancelled(
    broker: ScriptedBroker,
) -> None:
    deliveries: list[AsyncDelivery] = []
    gate = threading.Event()

    def late(request: RequestHeader, _count: int) -> object:
        if request.api_key == ApiKey.PRODUCE:
            gate.wait(20)
        return None

    broker.script = late

    async def work() -> None:
        async with AsyncBatchProducer(broker.address) as producer:
            deliveries.append(await producer.send("t", b"x"))
            await asyncio.sleep(60)

    task = asyncio.create_task(work())
    while not deliveries:
        await asyncio.sleep(0)
    task.cancel()
    asyncio.get_running_loop().call_later(0.05, gate.set)
    await asyncio.wait([task])
    assert task.cancelled()
    assert (await deliveries[0]).offset == 0


@looped
async def test_callbacks_run_in_the_loop_and_may_send(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(broker.address) as producer:
        again: list[asyncio.Task[AsyncDelivery]] = []

        def on_done(delivery: AsyncDelivery) -> None:
            assert delivery.done()
            again.append(asyncio.create_task(producer.send("t", b"second")))

        first = await producer.send("t", b"first")
        first.add_done_callback(on_done)
        await first
        assert (await (await again[0])).offset == 1


@looped
async def test_unreachable_broker_is_reported_within_the_bootstrap_timeout() -> None:
    producer = AsyncBatchProducer("127.0.0.1:1", bootstrap_timeout_ms=100)
    with pytest.raises(NoBrokerReachable, match=r"127\.0\.0\.1:1"):
        await producer.send("t", b"x")
    await producer.close()


@looped
async def test_single_record_does_not_wait_for_linger(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(broker.address, linger_ms=60_000) as producer:
        for offset in range(5):
            stored = await asyncio.wait_for((await producer.send("t", b"x")).result(), 30)
            assert stored.offset == offset
            assert len(broker.logs["t", 0]) == offset + 1


@looped
async def test_last_records_are_sent_with_acks_0(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(broker.address, acks=0) as producer:
        for number in range(100):
            await producer.send("t", b"%d" % number)
    assert len(broker.values("t")) == 100


@looped
async def test_calls_are_rejected_in_a_forked_child(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(broker.address) as producer:
        await (await producer.send("t", b"x"))
        await producer.send("t", b"y")
        child = os.fork()
        if child == 0:
            code = 1
            try:
                producer.send("t", b"z").send(None)
            except ClientForked:
                code = 0
            finally:
                os._exit(code)
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 0
    assert broker.values("t") == [b"x", b"y"]


@looped
async def test_default_timestamp_is_the_time_the_batch_is_sent(
    broker: ScriptedBroker,
) -> None:
    before = time.time_ns() // 1_000_000
    async with AsyncBatchProducer(broker.address) as producer:
        meta = await (await producer.send("t", b"x"))
    assert before <= meta.timestamp <= time.time_ns() // 1_000_000


@looped
async def test_newly_added_partition_accepts_records_immediately(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(broker.address) as producer:
        await (await producer.send("t", b"x"))
        broker.topics["t"] = 3
        assert (await (await producer.send("t", b"x", partition=2))).partition == 2


@looped
async def test_delivery_cannot_be_awaited_in_another_loop(broker: ScriptedBroker) -> None:
    """The check happens on await, because a check in `send` would slow down every record."""
    async with AsyncBatchProducer(broker.address) as producer:
        first = await producer.send("t", b"x")
        batch = first.batch
        assert not first.done()

        async def elsewhere() -> None:
            with pytest.raises(InvalidArgument, match="another event loop"):
                await AsyncDelivery(batch, 0).result(timeout=5)

        with ThreadPoolExecutor(1) as pool:  # block this loop, so that the delivery stays pending
            pool.submit(asyncio.run, elsewhere()).result()
        assert (await first).offset == 0


@looped
async def test_second_close_waits_for_the_pending_deliveries(broker: ScriptedBroker) -> None:
    producer = AsyncBatchProducer(broker.address)
    delivery = await producer.send("t", b"v")

    async def close() -> bool:
        await producer.close()
        return delivery.done()

    assert all(await asyncio.gather(close(), close()))


def test_producer_with_invalid_arguments_has_nothing_to_close(monkeypatch) -> None:
    abandoned = []
    monkeypatch.setattr(
        producer_module.at_loop_end, "close_abandoned", lambda *a: abandoned.append(a)
    )
    producer = AsyncBatchProducer.__new__(AsyncBatchProducer)
    with pytest.raises(InvalidArgument, match="linger_ms"):
        producer.__init__("127.0.0.1:1", linger_ms=-1)
    producer.__del__()
    assert abandoned == []
