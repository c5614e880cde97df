"""A delivery is acked, failed or unknown. Retried records are stored once and in order."""

import pytest

from ringlog.client import Admin
from ringlog.client.errors import DeadlineExceeded, DeliveryUnknown
from tests.fixtures.clients import Clients, make_topic, read, send_until_acked
from tests.fixtures.cutting_proxy import TO_CLIENT, CuttingProxy, contains
from tests.fixtures.waiting import WAIT_TIMEOUT_S


def test_possibly_stored_record_is_reported_as_unknown_not_failed(
    address: str, proxy: CuttingProxy, clients: Clients
) -> None:
    """A record whose response was lost is in the log. A record that was never sent is not."""
    topic = make_topic(address, f"unknown-{clients.kind}")
    producer = clients.producer(proxy.address, delivery_timeout_ms=1_000)
    send_until_acked(producer, topic)
    proxy.pause(TO_CLIENT)
    lost = producer.send(topic, b"lost")
    with pytest.raises(DeliveryUnknown, match="may be stored"):
        lost.result(WAIT_TIMEOUT_S)
    proxy.refuse()
    proxy.cut()
    # By the time this record expires, the producer has noticed the disconnect.
    with pytest.raises(DeadlineExceeded):
        producer.send(topic, b"on the way").result(WAIT_TIMEOUT_S)
    never = producer.send(topic, b"never")
    with pytest.raises(DeadlineExceeded, match="definitely not stored") as caught:
        never.result(WAIT_TIMEOUT_S)
    assert not isinstance(caught.value, DeliveryUnknown)
    producer.close(1)
    with clients.consumer(address, topic, auto_offset_reset="earliest") as consumer:
        values = [b"known"]
        while values[-1] == b"known":
            values.append(read(consumer, 1)[0].value)
        assert values[-1] == b"lost"
        assert consumer.poll(0.1) == []


def test_retries_after_lost_responses_keep_order_without_duplicates(
    address: str, proxy: CuttingProxy, clients: Clients
) -> None:
    topic = make_topic(address, f"retried-{clients.kind}")
    sent = []
    with clients.producer(proxy.address, batch_size=10) as producer:
        for round_ in range(4):
            producer.send(topic, b"x").result(WAIT_TIMEOUT_S)
            lost = proxy.lose_reply(contains(b"%d:7" % round_))
            sent += [producer.send(topic, b"%d:%d" % (round_, number)) for number in range(50)]
            assert lost.wait(WAIT_TIMEOUT_S)
        producer.flush(WAIT_TIMEOUT_S)
        offsets = [one.result(0).offset for one in sent]
    assert offsets == [number + number // 50 + 1 for number in range(200)]
    with Admin(address) as admin:
        assert admin.describe_topic(topic).partitions[0].high_watermark == 204
