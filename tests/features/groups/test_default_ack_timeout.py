"""The default ack timeout spares the current record, and refuses a loop that never acks."""

import time

import pytest

from ringlog.client import Admin, Consumer, InvalidArgument
from tests.fixtures.clients import make_topic

TIMEOUT_MS = 300


@pytest.fixture
def consumer(broker, monkeypatch):
    monkeypatch.setattr("ringlog.client.group.acks.ack_timeout.ACK_TIMEOUT_MS", TIMEOUT_MS)
    make_topic(broker.address, "t", 3)
    settings = {"ack_timeout_ms": TIMEOUT_MS, "max_processing_ms": 3_000, "retry_backoff_ms": 1}
    with Consumer("t", bootstrap_servers=broker.address, group_id="g", **settings) as made:
        yield made


def polled(consumer):
    while True:
        yield from consumer.poll(0.05)


@pytest.mark.parametrize("loop", [iter, polled])
def test_the_current_record_has_max_processing_ms(consumer, loop):
    for record in loop(consumer):
        time.sleep(TIMEOUT_MS * 3 / 1000 * (record.offset < 2))
        assert (record.attempt, consumer.ack(record)) == (1, True)
        if record.offset == 2:
            break


def test_a_hung_loop_loses_its_record_after_that(consumer):
    record = next(iter(consumer))
    time.sleep(3.6)
    assert not consumer.ack(record)


@pytest.mark.parametrize("loop", [iter, polled])
def test_a_loop_that_never_acks_raises_and_uses_no_attempt(broker, consumer, loop):
    seen = []
    with pytest.raises(InvalidArgument, match=r"acknowledged nothing so far.*call ack\(record\)"):
        seen.extend(record.offset for record in loop(consumer))
    assert seen == [0, 1, 2]
    consumer.close()
    with Consumer("t", bootstrap_servers=broker.address, group_id="g") as corrected:
        assert next(iter(corrected)).attempt == 1
    with Admin(broker.address) as admin:
        assert admin.describe_group("g").lag == 3
