"""The asyncio clients give the same guarantees as the blocking clients, against a real broker."""

import asyncio
from pathlib import Path

import pytest

from ringlog.broker.network.dispatch import PeerReply
from ringlog.client import (
    AsyncAdmin,
    AsyncBatchProducer,
    AsyncConsumer,
    AsyncDelivery,
    Record,
    TopicPartition,
)
from ringlog.client.errors import (
    BatchTooLarge,
    InvalidConfig,
    OffsetOutOfRange,
    TopicExists,
    UnknownTopic,
)
from ringlog.client.protocol.messages import Message, ProduceResponse
from ringlog.client.runtime.units import unambiguous_time
from ringlog.storage.types import Buffer
from tests.cluster.test_producer_broker import records_of
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.looped import looped
from tests.fixtures.processes import CliBroker

WAIT_TIMEOUT_S = 20


async def take(consumer: AsyncConsumer, count: int) -> list[Record]:
    records: list[Record] = []
    while len(records) < count:
        got = await consumer.poll(WAIT_TIMEOUT_S, count - len(records))
        assert got, f"{len(records)} of {count} records within {WAIT_TIMEOUT_S} s"
        records += got
    return records


@looped
async def test_broker_kills_lose_and_duplicate_no_records(
    broker_process: CliBroker,
) -> None:
    """Kill and restart the broker three times on the same port while batches are in flight."""
    address = broker_process.address
    async with AsyncAdmin(address) as admin:
        await admin.create_topic("orders", partitions=2)
    deliveries: list[AsyncDelivery] = []
    seen: dict[int, list[bytes | None]] = {0: [], 1: []}
    producer = AsyncBatchProducer(address, batch_size=64, retry_backoff_max_ms=200)
    consumer = AsyncConsumer(
        "orders",
        bootstrap_servers=address,
        auto_offset_reset="earliest",
        reconnect_backoff_max_ms=200,
    )

    async def send() -> None:
        while True:
            number = len(deliveries)
            sent = await producer.send("orders", b"%08d" % number, partition=number % 2)
            deliveries.append(sent)
            if number % 50 == 0:
                await asyncio.sleep(0.001)

    async def read() -> None:
        async for record in consumer:
            seen[record.partition].append(record.value)

    await consumer.position("orders", 0)
    sending, reading = asyncio.create_task(send()), asyncio.create_task(read())
    for _ in range(3):
        begun = len(deliveries)
        while not (len(deliveries) > begun + 2000 and deliveries[begun].done()):
            assert not sending.done()
            await asyncio.sleep(0.01)
        await asyncio.to_thread(broker_process.kill)
        await asyncio.to_thread(broker_process.start)
    sending.cancel()
    await asyncio.wait([sending])
    await producer.close(timeout=60)
    sent = [[b"%08d" % n for n in range(first, len(deliveries), 2)] for first in range(2)]
    assert [(await one).offset for one in deliveries] == [n // 2 for n in range(len(deliveries))]
    for partition in range(2):
        stored = await asyncio.to_thread(records_of, address, "orders", partition)
        assert [record.value for record in stored] == sent[partition]
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while [len(values) for values in seen.values()] != [len(values) for values in sent]:
            assert not reading.done()
            await asyncio.sleep(0.01)
    assert [seen[0], seen[1]] == sent
    await consumer.close()
    await reading


@looped
async def test_idempotence_survives_lost_responses_and_cancellation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Drop every third produce response, and cancel every second `send`."""
    answers: list[object] = []
    real = PeerReply.send

    def lossy(reply: PeerReply, body: Message, frames: tuple[Buffer, ...] = ()) -> None:
        if isinstance(body, ProduceResponse):
            answers.append(body)
            if len(answers) % 3 == 0:
                reply.discard()
                return
        real(reply, body, frames)

    monkeypatch.setattr(PeerReply, "send", lossy)
    with InProcessBroker(tmp_path) as broker:
        async with AsyncAdmin(broker.address) as admin:
            await admin.create_topic("orders")
        taken: list[bytes] = []
        async with AsyncBatchProducer(
            broker.address, batch_size=10, request_timeout_ms=150, linger_ms=1
        ) as producer:
            for number in range(300):
                value = b"%d" % number
                sending = asyncio.create_task(producer.send("orders", value))
                if number % 2:
                    await asyncio.sleep(0)
                    sending.cancel()
                await asyncio.wait([sending])
                if sending.cancelled():
                    continue
                taken.append(value)
                if number % 30 == 0:
                    waiting = asyncio.ensure_future(sending.result())
                    await asyncio.sleep(0)
                    waiting.cancel()
                    await asyncio.wait([waiting])
                    await sending.result()
        assert len(answers) > 12
        stored = await asyncio.to_thread(records_of, broker.address, "orders")
        assert [record.value for record in stored] == taken
        assert len(taken) >= 150


@looped
async def test_topic_administration(broker: InProcessBroker) -> None:
    async with AsyncAdmin(broker.address) as admin, AsyncBatchProducer(broker.address) as sender:
        await admin.create_topic("orders", 2, config={"retention.ms": 86_400_000})
        with pytest.raises(TopicExists):
            await admin.create_topic("orders")
        with pytest.raises(InvalidConfig):
            await admin.create_topic("other", config={"no.such.setting": 1})
        await admin.alter_topic("orders", {"retention.ms": None})
        await admin.add_partitions("orders", 3)
        sent = [await sender.send("orders", b"x", partition=2) for _ in range(10)]
        assert [meta.offset for meta in await asyncio.gather(*sent)] == list(range(10))
        assert await admin.delete_records("orders", 2, 4) == 4
        topic = await admin.describe_topic("orders")
        assert (topic.overrides, topic.partitions[2].log_start) == ((), 4)
        cluster = await admin.describe_cluster()
        facts = await admin.describe_broker(cluster.brokers[0].broker_id)
        assert (await admin.describe_broker(broker.address)).pid == facts.pid
        await admin.delete_topic("orders")
        assert await admin.list_topics() == []
        with pytest.raises(UnknownTopic):
            await admin.describe_topic("orders")


@looped
async def test_consume_seek_and_replay(broker: InProcessBroker) -> None:
    address = broker.address
    async with AsyncAdmin(address) as admin, AsyncBatchProducer(address) as sender:
        await admin.create_topic("t", partitions=3)
        for number in range(300):
            await sender.send(
                "t", b"%d" % number, partition=number % 3, timestamp_ms=1000 * (number // 3)
            )
        await sender.flush()
        async with AsyncConsumer(
            "t", bootstrap_servers=address, auto_offset_reset="earliest"
        ) as consumer:
            records = await take(consumer, 300)
            for partition in range(3):
                mine = [one.offset for one in records if one.partition == partition]
                assert mine == list(range(100))
            assert set((await consumer.lag()).values()) == {0}
            await consumer.seek_to_timestamp(unambiguous_time(95_000))
            assert len(await take(consumer, 15)) == 15
            await consumer.seek_to_end()
            assert await consumer.poll(0.05) == []
            await (await sender.send("t", b"late", partition=1))
            assert (await take(consumer, 1))[0].offset == 100
            seen = [
                one
                async for one in consumer.replay(
                    "t", unambiguous_time(10_000), unambiguous_time(20_000)
                )
            ]
            assert len(seen) == 30
            await admin.delete_records("t", 0, 50)
            consumer.seek("t", 0, 10)
            with pytest.raises(OffsetOutOfRange, match="offsets 10 to 50"):
                await take(consumer, 1)
            assert (await take(consumer, 1))[0].offset == 50
        strict = AsyncConsumer("t", bootstrap_servers=address, auto_offset_reset="none")
        await strict.assign([TopicPartition("t", 0)])
        strict.seek("t", 0, 10)
        with pytest.raises(OffsetOutOfRange):
            await strict.poll(WAIT_TIMEOUT_S)
        await strict.close()


@looped
async def test_new_member_resumes_after_last_acked_record(broker: InProcessBroker) -> None:
    address = broker.address
    async with AsyncAdmin(address) as admin, AsyncBatchProducer(address) as sender:
        await admin.create_topic("t", 3)
        for number in range(300):
            await sender.send("t", b"%d" % number, partition=number % 3)
        await sender.flush()
        seen: list[object] = []
        async with AsyncConsumer("t", group_id="g", bootstrap_servers=address) as member:
            async for record in member:
                seen.append(record.value)
                assert member.ack(record)
                if len(seen) == 100:
                    break
            await member.commit()
            ends = [await member.committed("t", partition) for partition in range(3)]
            assert sum(end or 0 for end in ends) == 100
        all_seen = asyncio.Event()

        async def handle(record: Record) -> None:
            await asyncio.sleep(0)
            seen.append(record.value)
            if len(seen) == 300:
                all_seen.set()

        async with AsyncConsumer("t", group_id="g", bootstrap_servers=address) as member:
            running = asyncio.create_task(member.run(handle, concurrency=4))
            await asyncio.wait_for(all_seen.wait(), WAIT_TIMEOUT_S)
            await asyncio.wait_for(member.close(), WAIT_TIMEOUT_S)
            await running
        assert len(set(seen)) == len(seen) == 300
        (listed,) = await admin.list_groups()
        assert (listed.group_id, listed.members) == ("g", 0)


@looped
async def test_record_of_cancelled_handler_is_redelivered_as_first_attempt(
    broker: InProcessBroker,
) -> None:
    address = broker.address
    async with AsyncAdmin(address) as admin, AsyncBatchProducer(address) as sender:
        await admin.create_topic("t")
        await sender.send("t", b"x")
        await sender.flush()
    begun = asyncio.Event()

    async def handle(_record: Record) -> None:
        begun.set()
        await asyncio.sleep(600)

    async with AsyncConsumer("t", group_id="g", bootstrap_servers=address) as member:
        running = asyncio.create_task(member.run(handle))
        await asyncio.wait_for(begun.wait(), WAIT_TIMEOUT_S)
        running.cancel()
        await asyncio.wait([running])
    async with AsyncConsumer("t", group_id="g", bootstrap_servers=address) as member:
        (record,) = await take(member, 1)
        assert (record.value, record.attempt) == (b"x", 1)


@looped
async def test_oversized_batch_is_split_to_fit_topic_limit(
    broker: InProcessBroker,
) -> None:
    async with AsyncAdmin(broker.address) as admin:
        await admin.create_topic("small", config={"max.message.bytes": 2_000})
    async with AsyncBatchProducer(broker.address) as producer:
        deliveries = [await producer.send("small", b"%0500d" % number) for number in range(60)]
        large = await producer.send("small", b"x" * 5_000)
        assert [(await one).offset for one in deliveries] == list(range(60))
        with pytest.raises(BatchTooLarge, match=r"max\.message\.bytes"):
            await large


@looped
async def test_producer_and_consumer_survive_graceful_restart(broker_process: CliBroker) -> None:
    address = broker_process.address
    async with AsyncAdmin(address) as admin:
        await admin.create_topic("orders")
    async with (
        AsyncBatchProducer(address, retry_backoff_max_ms=200) as producer,
        AsyncConsumer(
            "orders",
            bootstrap_servers=address,
            auto_offset_reset="earliest",
            reconnect_backoff_max_ms=200,
        ) as consumer,
    ):
        first = await (await producer.send("orders", b"first"))
        await asyncio.to_thread(broker_process.stop)
        second = await producer.send("orders", b"second")
        await asyncio.to_thread(broker_process.start)
        assert (first.offset, (await second.result(30)).offset) == (0, 1)
        assert [one.value for one in await take(consumer, 2)] == [b"first", b"second"]


def test_member_can_be_closed_after_its_event_loop(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(address: str) -> AsyncConsumer:
        async with AsyncAdmin(address) as admin, AsyncBatchProducer(address) as sender:
            await admin.create_topic("t")
            await sender.send("t", b"x")
        member = AsyncConsumer("t", group_id="g", bootstrap_servers=address)
        member.ack(*await take(member, 1))
        return member

    with InProcessBroker(tmp_path) as broker:
        loop = asyncio.new_event_loop()
        member = loop.run_until_complete(work(broker.address))
        loop.close()
        asyncio.run(member.close())
    assert "its last acknowledgements may be lost" in caplog.text
