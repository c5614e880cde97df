"""Slow or silent network connections, and brokers with low size limits."""

import contextlib
import logging
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, Delivery, DeliveryUnknown
from ringlog.client.errors import DeadlineExceeded
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.consumer_group import TIMEOUT_S, TOPIC, read
from tests.fixtures.cutting_proxy import CuttingProxy


@pytest.fixture
def quick_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ringlog.client.network.connections.zmq_transport.HEARTBEAT_MS", 100)
    monkeypatch.setattr("ringlog.client.network.engine.HEARTBEAT_MS", 100)
    monkeypatch.setattr("ringlog.client.network.engine.SILENT_MS", 400)


@contextlib.contextmanager
def slow_link(
    folder: Path, bytes_per_s: int, partitions: int = 1, **settings: object
) -> Iterator[CuttingProxy]:
    """Start a broker with the test topic, and yield a bandwidth-limited proxy to it."""
    listen = f"{HOST}:{free_port()}"
    with (
        CuttingProxy(listen) as proxy,
        # Advertise the proxy, or a disconnected client would bypass it.
        InProcessBroker(folder, listen=listen, advertise=proxy.address, **settings),
    ):
        with Admin(listen) as admin:
            admin.create_topic(TOPIC, partitions)
        proxy.bytes_per_s = bytes_per_s
        yield proxy


@pytest.mark.parametrize(
    ("heartbeat_ms", "timeout_ms"), [(100, 30_000), (5_000, 500)], ids=["broker", "request"]
)
def test_slow_download_outlasts_heartbeat_and_request_timeouts(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, heartbeat_ms: int, timeout_ms: int
) -> None:
    caplog.set_level(logging.INFO)
    value = os.urandom(500_000)
    with slow_link(tmp_path, 1 << 24, heartbeat_interval_ms=heartbeat_ms) as proxy:
        with BatchProducer(proxy.address) as producer:
            producer.send(TOPIC, value).result(TIMEOUT_S)
        with Consumer(
            TOPIC,
            bootstrap_servers=proxy.address,
            auto_offset_reset="earliest",
            request_timeout_ms=timeout_ms,
        ) as one:
            proxy.bytes_per_s = len(value) // 3
            assert read(one, bool)[0].value == value
    # Data in the kernel's buffers arrives even after a disconnect, so check the log as well.
    assert "sent nothing" not in caplog.text


def test_producer_faster_than_the_network_progresses_and_reports_true_outcomes(
    tmp_path: Path,
) -> None:
    sent: list[Delivery] = []
    with slow_link(tmp_path, 1_000_000) as proxy:
        with BatchProducer(
            proxy.address,
            buffer_memory=8 << 20,
            batch_bytes=1 << 18,
            delivery_timeout_ms=1_500,
            raise_on_failure=False,
        ) as producer:
            while len(sent) < 500:
                sent.append(producer.send(TOPIC, b"%50000d" % len(sent)))
            producer.flush()
            last = producer.send(TOPIC, b"-1").result()
        proxy.bytes_per_s = None
        with Consumer(TOPIC, bootstrap_servers=proxy.address, auto_offset_reset="earliest") as one:
            found = read(one, lambda found: len(found) > last.offset)
    stored = [int(record.value) for record in found[: last.offset]]
    well = {at for at, one in enumerate(sent) if one.exception() is None}
    unknown = {at for at, one in enumerate(sent) if isinstance(one.exception(), DeliveryUnknown)}
    assert stored == sorted(set(stored))
    assert well <= set(stored) <= well | unknown
    assert max(well) > len(sent) // 2
    assert any("faster than the connection" in str(one.exception()) for one in sent)


def test_part_of_an_oversized_burst_to_many_partitions_is_stored(tmp_path: Path) -> None:
    with slow_link(tmp_path, 1 << 24, partitions=40) as proxy:
        with BatchProducer(
            proxy.address, delivery_timeout_ms=3_000, raise_on_failure=False
        ) as producer:
            producer.send(TOPIC, b"").result(TIMEOUT_S)
            proxy.pause()  # so that all records queue up, for the producer id or the network
            proxy.bytes_per_s = 1_000_000
            sent = [producer.send(TOPIC, bytes(120_000), partition=at) for at in range(40)]
            proxy.restore()
        assert sum(one.exception() is None for one in sent) >= 4


def test_close_with_acks_0_waits_for_a_slow_connection(tmp_path: Path) -> None:
    with slow_link(tmp_path, 1_000_000) as proxy:
        with BatchProducer(proxy.address, acks=0) as producer:
            for _ in range(20):
                producer.send(TOPIC, bytes(100_000))
        proxy.cut()
        proxy.bytes_per_s = None
        with Consumer(TOPIC, bootstrap_servers=proxy.address, auto_offset_reset="earliest") as one:
            read(one, lambda found: len(found) == 20)


def test_close_with_acks_0_reports_records_that_have_not_arrived(tmp_path: Path) -> None:
    with slow_link(tmp_path, 1 << 24) as proxy, BatchProducer(proxy.address, acks=0) as producer:
        producer.send(TOPIC, b"through").result(TIMEOUT_S)
        proxy.pause()
        held = producer.send(TOPIC, b"held")
        with pytest.raises(DeadlineExceeded, match="1 deliveries are still pending"):
            producer.close(0.1)
        assert held.exception(TIMEOUT_S) is not None


@pytest.mark.usefixtures("quick_heartbeats")
def test_transfer_longer_than_the_silence_timeout_succeeds_both_ways(tmp_path: Path) -> None:
    value = os.urandom(500_000)
    with slow_link(tmp_path, len(value), heartbeat_interval_ms=100) as proxy:
        with BatchProducer(proxy.address) as producer:
            producer.send(TOPIC, value).result(TIMEOUT_S)
        with Consumer(TOPIC, bootstrap_servers=proxy.address, auto_offset_reset="earliest") as one:
            assert read(one, bool)[0].value == value


@pytest.mark.usefixtures("quick_heartbeats")
def test_silent_connection_is_closed_and_reported_in_health(
    broker: InProcessBroker,
) -> None:
    with (
        CuttingProxy(broker.address) as proxy,
        Admin(broker.address) as admin,
    ):
        admin.create_topic(TOPIC)
        with Consumer(TOPIC, bootstrap_servers=proxy.address) as consumer:
            proxy.pause()
            read(consumer, lambda _: "after receiving nothing" in consumer.health().why)


def test_burst_is_delivered_to_a_broker_with_the_lowest_limits(tmp_path: Path) -> None:
    limits = {"max_session_bytes": 65_536, "max_message_bytes": 65_536}
    with InProcessBroker(tmp_path, **limits) as broker, Admin(broker.address) as admin:
        admin.create_topic(TOPIC, partitions=8, config={"max.message.bytes": "32768"})
        with BatchProducer(broker.address) as producer:
            sent = [producer.send(TOPIC, bytes(1_000), key=b"%d" % at) for at in range(1_000)]
        assert {one.exception() for one in sent} == {None}
