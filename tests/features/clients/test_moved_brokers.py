"""Clients find a broker that restarts at another IP address."""

import asyncio
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from ringlog.client import Admin, AsyncConsumer, BatchProducer, Consumer
from ringlog.tools.launch.broker_process import BrokerProcess
from ringlog.tools.launch.ports import free_port
from tests.fixtures.clients import Clients, make_topic, read
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

NAME = "ringlog.test"


@pytest.fixture
def kinds() -> Iterator[list[Clients]]:
    """Yield factories for blocking and asyncio clients, so that one broker restart tests both."""
    made = [Clients("blocking"), Clients("asyncio")]
    yield made
    for one in made:
        one.close()


@pytest.fixture
def brokers() -> Iterator[list[BrokerProcess]]:
    """Yield a list of broker processes to kill after the test, even if it fails."""
    made: list[BrokerProcess] = []
    yield made
    for one in made:
        one.kill()


def is_healthy(consumer: Consumer) -> bool:
    return consumer.health().state == "ok"


def is_refused(client: BatchProducer | Consumer) -> bool:
    health = client.health()
    return health.state == "waiting" and "connection refused" in health.why


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Replace DNS with a mapping from hostname to IP address that the test can change."""
    known, resolve = {NAME: "127.0.0.2"}, socket.getaddrinfo

    def look_up(host: str, *rest: object, **named: object) -> object:
        return resolve(known.get(host, host), *rest, **named)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return known


def test_clients_reconnect_when_the_hostname_resolves_to_a_new_address(
    tmp_path: Path, names: dict[str, str], kinds: list[Clients], brokers: list[BrokerProcess]
) -> None:
    """While every known address is down, `health()` says so. Recovery is automatic."""
    port = free_port()
    broker = BrokerProcess(tmp_path, address=f"{names[NAME]}:{port}")
    brokers.append(broker)
    broker.start()
    topic = make_topic(broker.address, "moved")
    settings = {"reconnect_backoff_max_ms": 100}
    producers = [kind.producer(f"{NAME}:{port}", retry_backoff_max_ms=100) for kind in kinds]
    consumers = [
        kind.consumer(f"{NAME}:{port}", topic, group_id=kind.kind, **settings) for kind in kinds
    ]
    for producer in producers:
        producer.send(topic, b"before").result(WAIT_TIMEOUT_S)
    for consumer in consumers:
        for record in read(consumer, 2):
            consumer.ack(record)
        consumer.commit()
    broker.kill()
    waiting = [producer.send(topic, b"meanwhile") for producer in producers]
    clients: list[BatchProducer | Consumer] = [*producers, *consumers]
    for client in clients:
        until(partial(is_refused, client), "health reports the refused connection")
    names[NAME] = "127.0.0.3"
    broker.address = f"{names[NAME]}:{port}"
    broker.start()
    for delivery in waiting:
        delivery.result(WAIT_TIMEOUT_S)
    for consumer in consumers:
        records = read(consumer, 2)
        assert [(one.value, one.attempt) for one in records] == [(b"meanwhile", 1)] * 2
        until(partial(is_healthy, consumer), "the coordinator has responded too")
    for client in clients:
        client.close()
    broker.stop()


def reports_other_cluster(producer: BatchProducer) -> bool:
    return "the broker belongs to another cluster" in producer.health().why


def test_no_record_is_sent_to_another_cluster_at_the_old_address(
    tmp_path_factory: pytest.TempPathFactory,
    names: dict[str, str],
    kinds: list[Clients],
    brokers: list[BrokerProcess],
) -> None:
    port = free_port()
    broker, stranger = (
        BrokerProcess(tmp_path_factory.mktemp("moved"), address=f"{names[NAME]}:{port}")
        for _ in range(2)
    )
    brokers += broker, stranger
    broker.start()
    topic = make_topic(broker.address, "moved")
    producers = [kind.producer(f"{NAME}:{port}", retry_backoff_max_ms=100) for kind in kinds]
    for producer in producers:
        producer.send(topic, b"before").result(WAIT_TIMEOUT_S)
    names[NAME] = "127.0.0.3"
    broker.kill()
    stranger.start()
    with Admin(stranger.address) as admin:
        admin.create_topic(topic)
    waiting = [producer.send(topic, b"meanwhile") for producer in producers]
    for producer in producers:
        until(partial(reports_other_cluster, producer), "health reports the other cluster")
    broker.address = f"{names[NAME]}:{port}"
    broker.start()
    assert {delivery.result(WAIT_TIMEOUT_S).offset for delivery in waiting} == {2, 3}
    for producer in producers:
        producer.close()
    broker.stop()
    stranger.stop()


def test_replay_uses_the_brokers_known_to_its_consumer(address: str) -> None:
    """The bootstrap address is down by the time of the replay."""
    topic = make_topic(address, "moved")
    with BatchProducer(address) as producer:
        producer.send(topic, b"one")

    async def replayed() -> list[object]:
        with CuttingProxy(address) as first:
            blocking = Consumer(topic, bootstrap_servers=first.address)
            twin = AsyncConsumer(bootstrap_servers=first.address)
            await twin.subscribe(topic)
        with blocking:
            async with twin:
                records = [*blocking.replay(topic), *[one async for one in twin.replay(topic)]]
        return [one.value for one in records]

    assert asyncio.run(replayed()) == [b"one"] * 2
