"""Threads can share a client, and the client's own threads never wait for the application's."""

import logging
import threading
import time

import pytest

from ringlog.client import Consumer
from tests.fixtures.clients import Clients, consumer_of, make_topic, producer_of, read
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import WAIT_TIMEOUT_S


def test_threads_can_poll_ack_inspect_and_close_one_consumer(address: str) -> None:
    """Each record is delivered once, and `close()` wakes the threads that are waiting."""
    topic = make_topic(address, "threads", records=3_000, partitions=3)
    seen: list[tuple[int, int]] = []
    ended: list[str] = []
    consumer = consumer_of(address, topic, group_id=topic)

    def work() -> None:
        for record in consumer:
            seen.append((record.partition, record.offset))
            consumer.ack(record)
        ended.append("work")

    def look() -> None:
        while len(seen) < 3_000:
            consumer.lag()
            consumer.health()
            consumer.commit([])
        ended.append("look")

    threads = [threading.Thread(target=one) for one in (work, work, work, look)]
    for thread in threads:
        thread.start()
    threads[-1].join(WAIT_TIMEOUT_S)
    consumer.close()
    for thread in threads:
        thread.join(WAIT_TIMEOUT_S)
    assert sorted(ended) == ["look", "work", "work", "work"]
    assert sorted(seen) == [(part, offset) for part in range(3) for offset in range(1_000)]


def test_close_honours_its_timeout_while_the_broker_is_silent(
    address: str, proxy: CuttingProxy, clients: Clients
) -> None:
    """A poll in progress on another thread also ends."""
    topic = make_topic(address, f"close-{clients.kind}", records=1)
    consumer = clients.consumer(proxy.address, topic, group_id=topic)
    consumer.ack(read(consumer, 1)[0])
    polling = threading.Thread(target=poll_until_closed, args=(consumer,))
    polling.start()
    proxy.pause()
    begun = time.monotonic()
    consumer.close(0.5)
    # Generous for busy machines, but below the 30 s request timeout of an unbounded close.
    assert time.monotonic() - begun < 15
    polling.join(WAIT_TIMEOUT_S)
    assert not polling.is_alive()


def poll_until_closed(consumer: Consumer) -> None:
    with pytest.raises(Exception, match="closed"):
        consumer.poll(WAIT_TIMEOUT_S)


class ProducerLogHandler(logging.Handler):
    """A logging handler that produces each log line as a record."""

    def __init__(self, address: str, topic: str) -> None:
        super().__init__()
        self.producer = producer_of(address)
        self.topic = topic

    def emit(self, record: logging.LogRecord) -> None:
        self.producer.send(self.topic, record.getMessage())


def test_logging_through_the_producer_does_not_deadlock(address: str, proxy: CuttingProxy) -> None:
    """The first line waits for a connection while it holds the handler's lock.

    At the same time, the client logs its failed connection attempts to the same handler.
    """
    topic = make_topic(address, "logging")
    log = logging.getLogger("ringlog.client")
    handler, level = ProducerLogHandler(proxy.address, topic), log.level
    log.addHandler(handler)
    log.setLevel(logging.DEBUG)
    proxy.refuse()
    try:
        repairing = threading.Timer(0.3, proxy.restore)
        repairing.start()
        log.info("of the application")
        handler.producer.flush(WAIT_TIMEOUT_S)
    finally:
        log.removeHandler(handler)
        log.setLevel(level)
        repairing.join()
    with consumer_of(address, topic, auto_offset_reset="earliest") as consumer:
        assert read(consumer, 1)[0].value == b"of the application"
    handler.producer.close(WAIT_TIMEOUT_S)
