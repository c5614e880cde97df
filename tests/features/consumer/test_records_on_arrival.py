"""The I/O thread takes a few new records for a member that waits, and runs no application code."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from ringlog.client import BatchProducer, DeserializationFailed
from ringlog.client.consumer.record_decoder import RecordDecoder
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.software import COMPILER, require
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

GROUP = {"group_id": "g", "value_deserializer": "json"}


@dataclass
class Order:
    number: int


@dataclass
class CheckedOrder(Order):
    def __post_init__(self):
        assert self.number >= 0


@pytest.fixture
def taken(monkeypatch):
    """The records that were taken on arrival."""
    require(*COMPILER)
    found, take = [], RecordDecoder.take_whole_chunks

    def spy(*arguments):
        records = take(*arguments)
        found.extend(records)
        return records

    monkeypatch.setattr(RecordDecoder, "take_whole_chunks", spy)
    return found


@pytest.fixture
def producer(broker):
    make_topic(broker.address, "t", partitions=1)
    with BatchProducer(broker.address) as opened:
        yield opened


def send_singly(producer, received, is_enough):
    """Send each record once the one before it has been received. Return the expected values."""
    sent = []

    def send():
        sent.append({"number": len(sent)})
        producer.send("t", f'{{"number": {len(sent) - 1}}}', key="k").result()
        until(lambda: len(received) == len(sent))
        return is_enough()

    until(send)
    return sent


@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize("concurrency", [1, 8])
def test_run_handles_and_acks_a_stream_and_then_raises_at_a_bad_value(
    broker, producer, taken, concurrency, mode
):
    values, settings = [], {**GROUP, "group_mode": mode}
    with ThreadPoolExecutor(1) as pool, consumer_of(broker.address, "t", **settings) as consumer:
        running = pool.submit(consumer.run, lambda one: values.append(one.value), concurrency)
        assert send_singly(producer, values, lambda: len(taken) >= 5) == values
        until(lambda: consumer.committed("t", 0) == len(values))
        producer.send("t", "{").result()
        with pytest.raises(DeserializationFailed, match=f"at offset {len(values)}"):
            running.result(WAIT_TIMEOUT_S)


def test_nothing_is_taken_for_an_application_that_is_not_waiting(broker, producer, taken):
    values = []

    def poll():
        while len(taken) < 5:
            for record in consumer.poll(0.1):
                values.append(record.value)
                consumer.ack(record)

    with ThreadPoolExecutor(1) as pool, consumer_of(broker.address, "t", **GROUP) as consumer:
        polling = pool.submit(poll)
        assert send_singly(producer, values, lambda: len(taken) >= 5) == values
        polling.result(WAIT_TIMEOUT_S)
        assert consumer.poll(0.01) == []
        producer.send("t", "1").result()
        until(lambda: consumer.metrics().records_fetched > len(values))
        assert len(taken) == 5
        assert [record.value for record in consumer.poll(WAIT_TIMEOUT_S)] == [1]


def test_a_leased_retry_of_a_plain_type_keeps_its_attempt(broker, producer, taken):
    received = []

    def handle(record):
        if record.attempt == 1:
            consumer.nack(record, 1)
        else:
            received.append(record.value)

    settings = {"group_id": "g", "group_mode": "shared", "value_type": Order}
    with ThreadPoolExecutor(1) as pool, consumer_of(broker.address, "t", **settings) as consumer:
        pool.submit(consumer.run, handle)
        sent = send_singly(producer, received, lambda: any(one.attempt == 2 for one in taken))
    assert received == [Order(**value) for value in sent]


@pytest.mark.parametrize("setting", ["key_deserializer", "value_deserializer", "value_type"])
def test_deserializers_and_validators_stay_off_the_io_thread(broker, producer, taken, setting):
    received, threads = [], set()

    def deserialize(data):
        threads.add(threading.current_thread().name)
        return data

    settings = {"group_id": "g", setting: CheckedOrder if setting == "value_type" else deserialize}
    with ThreadPoolExecutor(1) as pool, consumer_of(broker.address, "t", **settings) as consumer:
        pool.submit(consumer.run, received.append)
        send_singly(producer, received, lambda: len(received) == 10)
    assert not taken
    assert not any(name.startswith("ringlog-client") for name in threads)
