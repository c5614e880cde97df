"""A bit flipped in transit causes a reconnect, and no record is lost or duplicated."""

from collections.abc import Iterator

import pytest

from tests.fixtures.clients import Clients, make_topic, read
from tests.fixtures.cutting_proxy import TO_CLIENT, TO_SERVER, CuttingProxy
from tests.fixtures.processes import CliBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.cluster


@pytest.fixture
def proxy(broker_process: CliBroker) -> Iterator[CuttingProxy]:
    """Yield a proxy to the broker that can flip bits."""
    with CuttingProxy(broker_process.address) as made:
        yield made


@pytest.mark.parametrize("group", [None, "flip"])
@pytest.mark.parametrize("damaged", ["request", "answer"])
def test_consumer_receives_every_record_once(
    broker_process: CliBroker,
    proxy: CuttingProxy,
    clients: Clients,
    damaged: str,
    group: str | None,
) -> None:
    """The flip changes either the topic name in a request or a record in a response."""
    topic = make_topic(broker_process.address, f"flip-{damaged}-{clients.kind}-{group}")
    needle, way = (topic.encode(), TO_SERVER) if damaged == "request" else (b"two", TO_CLIENT)
    settings = {"group_id": group, "auto_offset_reset": "earliest"}
    with (
        clients.producer(broker_process.address) as producer,
        clients.consumer(proxy.address, topic, **settings) as consumer,
    ):
        producer.send(topic, b"one").result(WAIT_TIMEOUT_S)
        values = [record.value for record in read(consumer, 1)]
        flipped = proxy.flip(needle, way)
        for value in (b"two", b"three"):
            producer.send(topic, value).result(WAIT_TIMEOUT_S)
            values += [record.value for record in read(consumer, 1)]
            # A standing fetch needs no request for a record, so the flip can follow the delivery.
            assert flipped.wait(WAIT_TIMEOUT_S)
        assert values == [b"one", b"two", b"three"]
        until(lambda: consumer.health().state == "ok")


@pytest.mark.parametrize("damaged", ["record", "topic"])
def test_producer_stores_every_record_once(
    broker_process: CliBroker, proxy: CuttingProxy, clients: Clients, damaged: str
) -> None:
    topic = make_topic(broker_process.address, f"flip-{damaged}-{clients.kind}")
    with clients.producer(proxy.address) as producer:
        producer.send(topic, b"one").result(WAIT_TIMEOUT_S)
        flipped = proxy.flip(b"two" if damaged == "record" else topic.encode(), TO_SERVER)
        assert producer.send(topic, b"two").result(WAIT_TIMEOUT_S).offset == 1
        assert flipped.is_set()
    with clients.consumer(broker_process.address, topic, auto_offset_reset="earliest") as consumer:
        assert [record.value for record in read(consumer, 2)] == [b"one", b"two"]
