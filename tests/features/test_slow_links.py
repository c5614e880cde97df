"""Links that are slow or silent, and brokers that take little at once."""

import os
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.loopback import HOST, free_port
from tests.cutting_proxy import CuttingProxy
from tests.features.broker_on_loopback import broker_on_loopback
from tests.features.group_on_loopback import PATIENCE_S, TOPIC, read


@pytest.fixture
def quick_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ringlog.client.wires.HEARTBEAT_MS", 100)
    monkeypatch.setattr("ringlog.client.engine.HEARTBEAT_MS", 100)
    monkeypatch.setattr("ringlog.client.engine.SILENT_MS", 400)


@pytest.mark.usefixtures("quick_heartbeats")
def test_a_record_gets_there_and_back_that_takes_longer_than_silence_may(tmp_path: Path) -> None:
    value, listen = os.urandom(500_000), f"{HOST}:{free_port()}"
    with (
        CuttingProxy(listen) as proxy,
        # Else a client that is cut would go round the proxy.
        broker_on_loopback(
            tmp_path, listen=listen, advertise=proxy.address, heartbeat_interval_ms=100
        ),
        Admin(listen) as admin,
    ):
        admin.create_topic(TOPIC)
        proxy.bytes_per_s = len(value)
        with BatchProducer(proxy.address) as producer:
            producer.send(TOPIC, value).result(PATIENCE_S)
        with Consumer(TOPIC, bootstrap_servers=proxy.address, auto_offset_reset="earliest") as one:
            assert read(one, bool)[0].value == value


@pytest.mark.usefixtures("quick_heartbeats")
def test_a_connection_on_which_nothing_comes_is_ended_and_said_to_be_silent(tmp_path: Path) -> None:
    with (
        broker_on_loopback(tmp_path) as endpoint,
        CuttingProxy(str(endpoint)) as proxy,
        Admin(str(endpoint)) as admin,
    ):
        admin.create_topic(TOPIC)
        with Consumer(TOPIC, bootstrap_servers=proxy.address) as consumer:
            proxy.pause()
            read(consumer, lambda _: "nothing came on it" in consumer.health().why)


def test_a_burst_gets_through_a_broker_with_the_lowest_limits(tmp_path: Path) -> None:
    limits = {"max_session_bytes": 65_536, "max_message_bytes": 65_536}
    with broker_on_loopback(tmp_path, **limits) as endpoint, Admin(str(endpoint)) as admin:
        admin.create_topic(TOPIC, partitions=8, config={"max.message.bytes": "32768"})
        with BatchProducer(str(endpoint)) as producer:
            sent = [producer.send(TOPIC, bytes(1_000), key=b"%d" % at) for at in range(1_000)]
        assert {one.exception() for one in sent} == {None}
