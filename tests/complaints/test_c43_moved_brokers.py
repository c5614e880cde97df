"""Rows 1 and 43: a broker comes back at another address, and everybody finds it."""

import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from ringlog.client import BatchProducer, Consumer
from ringlog.tools.broker_process import BrokerProcess
from ringlog.tools.loopback import free_port
from tests.complaints.clients import PATIENCE_S, Clients, make_topic, read, until_so

NAME = "ringlog.test"


@pytest.fixture
def kinds() -> Iterator[list[Clients]]:
    """Both kinds at once: a restart costs time."""
    made = [Clients("blocking"), Clients("asyncio")]
    yield made
    for one in made:
        one.close()


def is_well(consumer: Consumer) -> bool:
    return consumer.health().state == "ok"


def is_refused(client: BatchProducer | Consumer) -> bool:
    health = client.health()
    return health.state == "waiting" and "connection refused" in health.why


def test_c01_c43_clients_find_a_broker_whose_name_leads_elsewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kinds: list[Clients]
) -> None:
    """All addresses they know are dead. Members get on by themselves, and say how they are."""
    port, ip = free_port(), "127.0.0.2"
    resolve = socket.getaddrinfo

    def look_up(host: str, *rest: object, **named: object) -> object:
        return resolve(ip if host == NAME else host, *rest, **named)  # type: ignore[arg-type]  # passed on

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    broker = BrokerProcess(tmp_path, address=f"{ip}:{port}")
    broker.start()
    topic = make_topic(broker.address, "c43")
    settings = {"reconnect_backoff_max_ms": 100}
    producers = [kind.producer(f"{NAME}:{port}", retry_backoff_max_ms=100) for kind in kinds]
    consumers = [
        kind.consumer(f"{NAME}:{port}", topic, group_id=kind.kind, **settings) for kind in kinds
    ]
    for producer in producers:
        producer.send(topic, b"before").result(PATIENCE_S)
    for consumer in consumers:
        for record in read(consumer, 2):
            consumer.ack(record)
        consumer.commit()
    broker.kill()
    waiting = [producer.send(topic, b"meanwhile") for producer in producers]
    clients: list[BatchProducer | Consumer] = [*producers, *consumers]
    for client in clients:
        until_so(partial(is_refused, client), "it says how it is")
    ip = "127.0.0.3"
    broker.address = f"{ip}:{port}"
    broker.start()
    for delivery in waiting:
        delivery.result(PATIENCE_S)
    for consumer in consumers:
        records = read(consumer, 2)
        assert [(one.value, one.attempt) for one in records] == [(b"meanwhile", 1)] * 2
        until_so(partial(is_well, consumer), "its coordinator has answered, too")
    for client in clients:
        client.close()
    broker.stop()
