"""When `BatchProducer` sends a batch.

A batch is sent when it is full, when no request is in flight, when a caller waits for it, or at the
latest after `linger_ms`.
"""

import threading
from collections.abc import Sequence
from pathlib import Path

import pytest

from ringlog.broker.network.dispatch import PeerReply
from ringlog.client import Admin, BatchProducer
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.protocol.messages import Message, ProduceResponse
from ringlog.storage.types import Buffer
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.wire_client import WireClient, records_in


def values_of(address: str, topic: str, partition: int = 0) -> list[bytes | None]:
    """Return all values in a partition, read without the client library."""
    values: list[bytes | None] = []
    with WireClient(address) as client:
        while True:
            _, data = client.fetch(topic, len(values), partition=partition)
            records = records_in(data)
            if not records:
                return values
            values += [record.value for record in records]


def test_send_result_has_topic_partition_and_offset(broker: InProcessBroker) -> None:
    with Admin(broker.address) as admin:
        admin.create_topic("orders")
    with BatchProducer(broker.address, batch_size=1024, linger_ms=100) as producer:
        meta = producer.send("orders", b"message").result(timeout=30)
        assert (meta.topic, meta.partition, meta.offset) == ("orders", 0, 0)
    assert values_of(broker.address, "orders") == [b"message"]


def test_batch_is_sent_when_full_or_when_nothing_is_in_flight(broker: InProcessBroker) -> None:
    """Neither of the other triggers applies: no caller waits, and `linger_ms` is one hour."""
    with Admin(broker.address) as admin:
        admin.create_topic("orders")
    ended = threading.Semaphore(0)
    with BatchProducer(broker.address, batch_size=100, linger_ms=3_600_000) as producer:
        deliveries = [producer.send("orders", b"%d" % number) for number in range(1050)]
        for delivery in deliveries:
            delivery.add_done_callback(lambda _: ended.release())
        for _ in deliveries:
            assert ended.acquire(timeout=30)
        assert max(delivery.batch.count for delivery in deliveries) <= 100
    assert values_of(broker.address, "orders") == [b"%d" % number for number in range(1050)]


def test_batch_is_sent_after_linger_ms(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One response is withheld, so a request stays in flight. The next batch is sent anyway."""
    withheld: list[Message] = []
    send = PeerReply.send

    def withhold(reply: PeerReply, body: Message, frames: Sequence[Buffer] = ()) -> None:
        if isinstance(body, ProduceResponse) and body.results[0].base_offset == 1:
            withheld.append(body)
            reply.discard()
        else:
            send(reply, body, frames)

    monkeypatch.setattr(PeerReply, "send", withhold)
    with InProcessBroker(tmp_path) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("orders")
        producer = BatchProducer(broker.address, linger_ms=50)
        producer.send("orders", b"answered").result(30)
        producer.send("orders", b"withheld")
        while not withheld:
            threading.Event().wait(0.002)
        ended = threading.Event()
        producer.send("orders", b"lingers").add_done_callback(lambda _: ended.set())
        assert ended.wait(timeout=30)
        with pytest.raises(DeadlineExceeded):
            producer.close(0)
        assert values_of(broker.address, "orders") == [b"answered", b"withheld", b"lingers"]


def test_many_threads_can_send_concurrently(tmp_path: Path) -> None:
    with InProcessBroker(tmp_path) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("orders")
        with BatchProducer(broker.address) as producer:

            def work(number: int) -> None:
                for index in range(1500):
                    producer.send("orders", b"%d:%04d" % (number, index))

            threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        values = [value or b"" for value in values_of(broker.address, "orders")]
    assert len(values) == 6000
    for number in range(4):
        mine = [value for value in values if value.startswith(b"%d:" % number)]
        assert mine == [b"%d:%04d" % (number, index) for index in range(1500)]
