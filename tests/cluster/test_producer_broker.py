"""The producer and the admin client against a real broker, across restarts and size limits."""

import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from ringlog.broker.network.dispatch import PeerReply
from ringlog.client import Admin, BatchProducer, Consumer, Delivery
from ringlog.client.errors import (
    BatchTooLarge,
    InvalidConfig,
    InvalidTimestamp,
    InvalidTopicName,
    TopicExists,
    UnknownTopic,
)
from ringlog.client.protocol.messages import Message, ProduceResponse
from ringlog.storage.records.codec import Record
from ringlog.storage.types import Buffer
from ringlog.tools.launch.ports import free_port
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic, read
from tests.fixtures.ipv6 import io_threads_blocked, needs_ipv6
from tests.fixtures.processes import CliBroker
from tests.fixtures.wire_client import WireClient, records_in


def records_of(address: str, topic: str, partition: int = 0) -> list[Record]:
    """Read all records of a partition with raw requests, bypassing the client under test."""
    found: list[Record] = []
    with WireClient(address) as client:
        while True:
            _, data = client.fetch(topic, len(found), partition=partition)
            records = records_in(data)
            if not records:
                return found
            found += records


def test_broker_kills_lose_and_duplicate_no_records(broker_process: CliBroker) -> None:
    """Kill and restart the broker three times on the same port while batches are in flight."""
    address = broker_process.address
    with Admin(address) as admin:
        admin.create_topic("orders", partitions=2)
    producer = BatchProducer(address, batch_size=64, retry_backoff_max_ms=200)
    deliveries: list[Delivery] = []
    go_on = threading.Event()
    go_on.set()

    def work() -> None:
        pace = threading.Event()
        while go_on.is_set():
            number = len(deliveries)
            deliveries.append(producer.send("orders", b"%08d" % number, partition=number % 2))
            if number % 50 == 0:
                pace.wait(0.001)

    worker = threading.Thread(target=work)
    worker.start()
    try:
        for _ in range(3):
            begun = len(deliveries)
            while not (len(deliveries) > begun + 3000 and deliveries[begun].done()):
                go_on.wait(0.01)
                worker.join(0.01)
            broker_process.kill()
            broker_process.start()
    finally:
        go_on.clear()
        worker.join(60)
    producer.close(timeout=60)
    for partition in range(2):
        sent = [b"%08d" % number for number in range(partition, len(deliveries), 2)]
        stored = records_of(address, "orders", partition)
        assert [record.value for record in stored] == sent
    offsets = [delivery.result().offset for delivery in deliveries]
    assert offsets == [number // 2 for number in range(len(deliveries))]


def test_acks_0_does_not_silently_drop_rejected_batches(broker: InProcessBroker) -> None:
    values = [b"%0500d" % number for number in range(100)]
    with (
        Admin(broker.address) as admin,
        BatchProducer(broker.address, acks=0, batch_size=9) as producer,
    ):
        admin.create_topic("small")
        producer.send("small", b"old").result(30)
        admin.delete_topic("small")
        admin.create_topic("small", config={"max.message.bytes": 2_000})
        sent = [producer.send("small", value) for value in values]
        assert isinstance(producer.send("small", bytes(5_000)).exception(30), BatchTooLarge)
        assert [one.exception(30) for one in sent] == [None] * len(values)
        with BatchProducer(broker.address) as flushing:
            flushing.send("small", b"last").result(30)
        assert [one.value for one in records_of(broker.address, "small")] == [*values, b"last"]


@pytest.mark.parametrize("settings", [{}, {"acks": 0}, {"enable_idempotence": False}], ids=str)
def test_rejected_record_does_not_fail_the_rest_of_its_batch(
    broker: InProcessBroker, settings: dict[str, Any]
) -> None:
    faults = {3: InvalidTimestamp, 5: BatchTooLarge}
    with Admin(broker.address) as admin:
        admin.create_topic("small", config={"max.message.bytes": 2_000})
    with BatchProducer(broker.address, batch_size=50, **settings) as producer:
        sent = [
            producer.send(
                "small",
                (b"%d" % number).zfill(2_000 if number % 7 == 5 else 0),
                timestamp_ms=2**47 if number % 7 == 3 else None,
            )
            for number in range(300)
        ]
        ends = [type(one.exception(30)) for one in sent]
    assert ends == [faults.get(number % 7, type(None)) for number in range(300)]
    with BatchProducer(broker.address) as flushing:
        flushing.send("small", b"300").result(30)
    stored = [record.value for record in records_of(broker.address, "small")]
    assert stored == [b"%d" % number for number in range(301) if number % 7 not in faults]


def test_oversized_batch_is_split_to_fit_topic_limit(broker: InProcessBroker) -> None:
    with Admin(broker.address) as admin:
        admin.create_topic("small", config={"max.message.bytes": 2_000})
    with BatchProducer(broker.address) as producer:
        deliveries = [producer.send("small", b"%0500d" % number) for number in range(60)]
        large = producer.send("small", b"x" * 5_000)
        after = producer.send("small", b"after")
        assert [one.result().offset for one in deliveries] == list(range(60))
        with pytest.raises(BatchTooLarge, match=r"max\.message\.bytes"):
            large.result()
        assert after.result().offset == 60
    values = [record.value for record in records_of(broker.address, "small")]
    assert values == [*(b"%0500d" % number for number in range(60)), b"after"]


def test_producer_follows_recreated_topic(broker: InProcessBroker) -> None:
    with Admin(broker.address) as admin:
        admin.create_topic("orders")
        with BatchProducer(broker.address) as producer:
            for number in range(5):
                assert producer.send("orders", b"old").result(30).offset == number
            admin.delete_topic("orders")
            admin.create_topic("orders")
            assert producer.send("orders", b"new").result(30).offset == 0
            admin.delete_topic("orders")
            with pytest.raises(UnknownTopic):
                producer.send("orders", b"gone").result(30)


def test_topic_administration(broker: InProcessBroker) -> None:
    with Admin(broker.address) as admin:
        admin.create_topic("orders", partitions=2, config={"retention.ms": 86_400_000})
        assert admin.list_topics() == ["orders"]
        with pytest.raises(TopicExists):
            admin.create_topic("orders")
        with pytest.raises(InvalidTopicName):
            admin.create_topic("no/slash")
        with pytest.raises(InvalidConfig):
            admin.create_topic("other", config={"no.such.setting": 1})
        topic = admin.describe_topic("orders")
        assert topic.config["retention.ms"] == "86400000"
        assert topic.overrides == ("retention.ms",)
        admin.alter_topic("orders", {"retention.ms": None})
        assert admin.describe_topic("orders").overrides == ()
        admin.add_partitions("orders", 3)
        with BatchProducer(broker.address) as producer:
            for _ in range(10):
                producer.send("orders", b"x", partition=2).result(30)
        partition = admin.describe_topic("orders").partitions[2]
        assert (partition.log_start, partition.high_watermark, partition.log_end) == (0, 10, 10)
        assert admin.delete_records("orders", 2, 4) == 4
        assert admin.describe_topic("orders").partitions[2].log_start == 4
        cluster = admin.describe_cluster()
        assert [described.endpoint for described in cluster.brokers] == [broker.address]
        facts = admin.describe_broker(broker.address)
        assert facts.cluster_id == cluster.cluster_id
        assert facts.pid == admin.describe_broker(cluster.brokers[0].broker_id).pid
        admin.delete_topic("orders")
        assert admin.list_topics() == []
        with pytest.raises(UnknownTopic):
            admin.describe_topic("orders")


@needs_ipv6
def test_producer_and_member_survive_graceful_restart_over_ipv6(tmp_path: Path) -> None:
    """Both clients send on their old connection after the broker has closed it."""
    broker = CliBroker(tmp_path)
    broker.address = f"[::1]:{free_port()}"
    with (
        broker,
        BatchProducer(broker.address, linger_ms=0, retry_backoff_max_ms=200) as producer,
        Consumer(
            make_topic(broker.address, "orders"),
            group_id="g",
            bootstrap_servers=broker.address,
            reconnect_backoff_max_ms=200,
        ) as member,
    ):
        first = producer.send("orders", b"first").result(30)
        (record,) = read(member, 1)
        with io_threads_blocked(producer._client, member._client):
            broker.stop()
            second = producer.send("orders", b"second")
            member.ack(record)
        broker.start()
        assert (first.offset, second.result(30).offset) == (0, 1)
        while record.value != b"second":  # the first record may be redelivered
            (record,) = read(member, 1)
            member.ack(record)
        member.commit()
        assert member.committed("orders", 0) == 2


def test_idempotence_survives_lost_responses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Drop every third produce response, so that the request times out and is retried."""
    answers: list[object] = []
    send = PeerReply.send

    def lossy(reply: PeerReply, body: Message, frames: Sequence[Buffer] = ()) -> None:
        if isinstance(body, ProduceResponse):
            answers.append(body)
            if len(answers) % 3 == 0:
                reply.discard()
                return
        send(reply, body, frames)

    monkeypatch.setattr(PeerReply, "send", lossy)
    with InProcessBroker(tmp_path) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("orders")
        producer = BatchProducer(broker.address, batch_size=10, request_timeout_ms=150, linger_ms=1)
        with producer:
            deliveries = []
            for number in range(300):
                deliveries.append(producer.send("orders", b"%d" % number))
                if number % 30 == 0:
                    deliveries[-1].result(30)
            producer.flush(60)
        assert len(answers) > 12
        assert [one.result().offset for one in deliveries] == list(range(300))
        stored = [record.value for record in records_of(broker.address, "orders")]
        assert stored == [b"%d" % number for number in range(300)]


def test_batches_are_built_within_topic_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Disable splitting, as is the case for a batch whose earlier attempt got no response.
    monkeypatch.setattr("ringlog.client.producer.sending.sender.split_batch", lambda *_: ())
    with InProcessBroker(tmp_path) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("small", config={"max.message.bytes": 2_000})
        with BatchProducer(broker.address) as producer:
            deliveries = [producer.send("small", bytes(500)) for _ in range(200)]
        assert [one.result(0).offset for one in deliveries] == list(range(200))
