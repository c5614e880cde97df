"""The metadata and size limits that a producer needs from a broker before accepting records."""

from collections.abc import Callable
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.errors import DeadlineExceeded, RecordTooLarge, UnknownTopic
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import Clients
from tests.fixtures.consumer_group import TIMEOUT_S, TOPIC
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import until


def eventually[T](call: Callable[[], T], passing: type[Exception] = DeadlineExceeded) -> T:
    """Retry `call` until it returns a true value without raising `passing`."""

    def attempt() -> T | None:
        try:
            return call()
        except passing:
            return None

    found = until(attempt, f"the call returns true without {passing.__name__}")
    assert found is not None
    return found


def test_non_blocking_producer_accepts_records_once_the_lookup_completes(
    tmp_path: Path, clients: Clients, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.client.producer.topic_lookup.LEADER_CHECK_MS", 600_000)
    with InProcessBroker(tmp_path) as broker, CuttingProxy(broker.address) as proxy:
        with Admin(broker.address) as admin:
            admin.create_topic(TOPIC)
        proxy.pause()
        with clients.producer(proxy.address, max_block_ms=0) as producer:
            with pytest.raises(DeadlineExceeded, match=r"max_block_ms = 0 \(the lookup continues"):
                producer.send(TOPIC, b"early")
            assert producer.health().state == "ok"
            monkeypatch.setattr("ringlog.client.producer.topic_lookup.LEADER_CHECK_MS", 0)
            assert "no metadata response for topic" in producer.health().why
            proxy.restore()
            eventually(lambda: producer.health().state == "ok")
            assert producer.send(TOPIC, b"x").result(TIMEOUT_S).offset == 0
            with pytest.raises(UnknownTopic):
                eventually(lambda: producer.send("unheard-of", b"x"))


def test_non_blocking_producer_reports_an_unreachable_broker(clients: Clients) -> None:
    with clients.producer(f"{HOST}:{free_port()}", max_block_ms=0) as producer:
        with pytest.raises(DeadlineExceeded):
            producer.send(TOPIC, b"x")
        eventually(lambda: "refused" in producer.health().why)
        with pytest.raises(DeadlineExceeded, match="refused"):
            producer.send(TOPIC, b"x")


def test_record_size_is_checked_against_the_current_broker_limit(
    tmp_path: Path, clients: Clients
) -> None:
    listen, value = f"{HOST}:{free_port()}", bytes(11 << 20)
    with clients.producer(listen) as old, clients.producer(listen) as new:
        with InProcessBroker(tmp_path, listen=listen), Admin(listen) as admin:
            admin.create_topic(TOPIC)
            with pytest.raises(RecordTooLarge, match="accept at most"):
                old.send(TOPIC, value)
        with InProcessBroker(tmp_path, listen=listen, max_message_bytes=16 << 20):
            with Admin(listen) as admin:
                admin.alter_topic(TOPIC, {"max.message.bytes": str(12 << 20)})
            assert new.send(TOPIC, value).result(TIMEOUT_S).offset == 0
            # The old producer learns the new limit after it notices the disconnection.
            assert (
                eventually(lambda: old.send(TOPIC, value), RecordTooLarge).result(TIMEOUT_S).offset
                == 1
            )


def test_queued_batches_are_split_if_the_broker_restarts_with_a_lower_limit(
    tmp_path: Path,
) -> None:
    listen = f"{HOST}:{free_port()}"
    with BatchProducer(listen, delivery_timeout_ms=int(TIMEOUT_S * 1000)) as producer:
        with InProcessBroker(tmp_path, listen=listen), Admin(listen) as admin:
            admin.create_topic(TOPIC)
            producer.send(TOPIC, b"first").result(TIMEOUT_S)
        eventually(lambda: not producer._agent.is_connected)
        sent = [producer.send(TOPIC, bytes(1_000)) for _ in range(1_000)]
        eventually(lambda: all(one.batch.sent_ms >= 0 for one in sent))
        with InProcessBroker(tmp_path, listen=listen, max_message_bytes=100_000):
            assert [one.result().offset for one in sent] == list(range(1, 1_001))
