"""Producer limits: a buffer bounded in bytes, the maximum record size, and call timeouts."""

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.errors import BufferFull, DeadlineExceeded, DeliveryUnknown, RecordTooLarge
from tests.fixtures.clients import Clients, make_topic, read, send_until_acked
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import WAIT_TIMEOUT_S

KIB = 1024


def send_4_mib(producer: BatchProducer, topic: str) -> None:
    for _ in range(64):
        producer.send(topic, b"x" * 64 * KIB)


def test_send_waits_for_buffer_space_and_then_raises_buffer_full(
    address: str, proxy: CuttingProxy, clients: Clients
) -> None:
    """4 MiB pass through a 1 MiB buffer, unless the broker hangs for `max_block_ms`."""
    topic = make_topic(address, f"buffer-{clients.kind}")
    settings = {"buffer_memory": KIB * KIB, "batch_bytes": 256 * KIB, "max_block_ms": 60_000}
    with clients.producer(proxy.address, **settings) as producer:
        send_4_mib(producer, topic)
        producer.flush(WAIT_TIMEOUT_S)
    producer = clients.producer(proxy.address, **{**settings, "max_block_ms": 300})
    send_until_acked(producer, topic)
    proxy.pause()
    with pytest.raises(BufferFull, match="buffer_memory = 1048576") as caught:
        send_4_mib(producer, topic)
    assert "max_block_ms = 300" in caught.value.cause
    with pytest.raises(DeadlineExceeded):
        producer.close(0)
    proxy.restore()


def test_buffer_is_bounded_with_acks_0(address: str, proxy: CuttingProxy, clients: Clients) -> None:
    topic = make_topic(address, f"buffer-acks-0-{clients.kind}")
    settings = {"acks": 0, "buffer_memory": KIB * KIB, "batch_bytes": 256 * KIB}
    with clients.producer(proxy.address, **settings) as producer:
        send_4_mib(producer, topic)
    producer = clients.producer(proxy.address, **settings, max_block_ms=300)
    send_until_acked(producer, topic)
    proxy.pause()
    with pytest.raises(BufferFull):
        send_4_mib(producer, topic)
    proxy.restore()
    producer.close(WAIT_TIMEOUT_S)


def test_record_too_large_error_names_the_size_limit_and_setting(
    address: str, clients: Clients
) -> None:
    topic = make_topic(address, f"large-{clients.kind}")
    with clients.producer(address) as producer, Admin(address) as admin:
        producer.send(topic, b"met the broker").result(WAIT_TIMEOUT_S)
        with pytest.raises(RecordTooLarge, match=r"is 20971\d\d\d bytes uncompressed") as caught:
            producer.send(topic, b"x" * 20 * KIB * KIB)
        assert "accept at most 105" in caught.value.cause
        assert "max.message.bytes" in caught.value.hint
        # With a lower topic limit, batches are split until they fit.
        admin.alter_topic(topic, {"max.message.bytes": "4096"})
        sent = [producer.send(topic, b"%04d" % number * 100) for number in range(100)]
        assert [one.result(WAIT_TIMEOUT_S).offset for one in sent] == list(range(1, 101))


def test_calls_honour_their_timeouts_while_the_broker_is_silent(
    address: str, proxy: CuttingProxy, clients: Clients
) -> None:
    topic = make_topic(address, f"timeouts-{clients.kind}", records=1)
    producer = clients.producer(proxy.address)
    consumer = clients.consumer(proxy.address, topic, group_id=topic)
    producer.send(topic, b"one").result(WAIT_TIMEOUT_S)
    read(consumer, 2)
    proxy.pause()
    delivery = producer.send(topic, b"two")
    for call in (producer.flush, delivery.result, producer.close):
        with pytest.raises(DeadlineExceeded):
            call(0.2)
    with pytest.raises(DeliveryUnknown, match="the records may be stored"):
        delivery.result(0)
    consumer.close(0.2)
    proxy.restore()
