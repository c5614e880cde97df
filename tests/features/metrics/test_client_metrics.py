"""Tests of `producer.metrics()` and `consumer.metrics()`, blocking and asyncio."""

import threading
import time

import pytest

from ringlog.client import ProducerMetrics, TopicPartition
from tests.features.metrics.scraping import Scrape
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic, read
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

ORDERS = TopicPartition("orders", 0)


def test_producer_totals_agree_with_the_broker(broker, listener, clients):
    make_topic(broker.address, "orders")
    with clients.producer(broker.address) as producer:
        assert producer.metrics() == ProducerMetrics()
        producer.send("orders", b"value").result(WAIT_TIMEOUT_S)
        paused, resumed = threading.Event(), threading.Event()
        broker.server._reactor.post(lambda: paused.set() or resumed.wait(WAIT_TIMEOUT_S))
        assert paused.wait(WAIT_TIMEOUT_S)
        for _ in range(4):
            producer.send("orders", b"value")
        waiting = producer.metrics()
        resumed.set()
        assert (waiting.records_pending, waiting.records_sent) == (4, 1)
        assert waiting.buffer_used_bytes > 0
        producer.flush(WAIT_TIMEOUT_S)
    found, scrape = producer.metrics(), Scrape(listener)
    assert found == ProducerMetrics(
        records_sent=5,
        batches_sent=scrape("commit_duration_seconds_count"),
        bytes_sent=scrape("bytes_in_total", topic="orders"),
        requests=scrape("requests_total", api="produce", error="none"),
        request_time_ms=found.request_time_ms,
    )
    assert 0 <= found.request_time_ms < WAIT_TIMEOUT_S * 1000


def test_producer_counts_each_record_of_a_split_batch_once(broker, clients):
    make_topic(broker.address, "orders")
    now_ms = int(time.time() * 1000)
    with clients.producer(broker.address, raise_on_failure=False) as producer:
        for ahead_ms in (0, 86_400_000, 0):
            producer.send("orders", b"value", timestamp_ms=now_ms + ahead_ms)
    found = producer.metrics()
    assert (found.records_sent, found.records_failed, found.records_pending) == (2, 1, 0)
    assert found.requests > found.request_errors > 0


def test_consumer_reports_what_it_fetched_and_its_lag(broker, listener, clients):
    make_topic(broker.address, "orders", records=10)
    with clients.consumer(broker.address, "orders", auto_offset_reset="earliest") as consumer:
        read(consumer, 3)
        found = consumer.metrics()
        assert (found.lag, found.records_fetched, found.fetch_errors) == ({ORDERS: 7}, 10, 0)
        assert found.bytes_fetched == Scrape(listener)("bytes_out_total", topic="orders")
        read(consumer, 7)
        assert (consumer.metrics().lag, consumer.metrics().buffer_used_bytes) == ({ORDERS: 0}, 0)
    assert consumer.metrics().records_fetched == 10


@pytest.mark.parametrize(("mode", "lag"), [(None, {ORDERS: 0}), ("shared", {})])
def test_member_counts_stored_acknowledgements(broker, clients, mode, lag):
    make_topic(broker.address, "orders", records=6)
    with clients.consumer(broker.address, "orders", group_id="billing", group_mode=mode) as member:
        first, second, third, *others = read(member, 6)
        member.reject(first)
        member.nack(second, delay_ms=600_000)
        member.nack(third, delay_ms=600_000)
        for record in others:
            member.ack(record)
        member.commit()
        found = member.metrics()
    assert (found.records_acked, found.records_nacked, found.records_rejected) == (3, 2, 1)
    assert found.records_fetched >= 6
    assert found.lag == lag


def test_consumer_counts_fetch_errors(tmp_path, clients):
    with InProcessBroker(tmp_path / "own") as broker:
        make_topic(broker.address, "orders")
        consumer = clients.consumer(broker.address, "orders")
    with consumer:
        until(lambda: consumer.poll(0.01) or consumer.metrics().fetch_errors)
