"""With `raise_on_failure`, a program cannot end normally after it has lost records."""

import asyncio

import pytest

from ringlog.client import Admin, AsyncBatchProducer, BatchProducer, DeliveryFailed
from ringlog.client.errors import BatchTooLarge, ClientClosed, RecordTooLarge

TOO_LARGE = bytes(5000)


@pytest.fixture(autouse=True)
def small_topic(broker):
    with Admin(broker.address) as admin:
        admin.create_topic("t", config={"max.message.bytes": 1024})


@pytest.fixture
def producer(broker, clients):
    made = clients.producer(broker.address, raise_on_failure=True)
    yield made
    made.close()


def test_flush_raises_once_for_the_failures_so_far(producer):
    for value in (TOO_LARGE, b"fits", TOO_LARGE):
        producer.send("t", value)
    with pytest.raises(DeliveryFailed, match=r"failed to deliver 2 record\(s\)") as caught:
        producer.flush()
    assert isinstance(caught.value.__cause__, BatchTooLarge | RecordTooLarge)
    producer.send("t", b"fits")
    producer.flush()
    producer.send("t", TOO_LARGE)
    with pytest.raises(DeliveryFailed, match=r"1 record\(s\)"):
        producer.flush()


def test_close_raises_and_still_closes(producer):
    producer.send("t", TOO_LARGE)
    with pytest.raises(DeliveryFailed):
        producer.close()
    with pytest.raises(ClientClosed):
        producer.send("t", b"")


@pytest.mark.parametrize("error", [None, SystemExit(0), KeyError("of the application")])
@pytest.mark.parametrize("is_async", [False, True])
def test_block_raises_at_its_end_unless_it_has_failed_itself(broker, error, is_async):
    def block():
        with BatchProducer(broker.address, raise_on_failure=True) as producer:
            producer.send("t", TOO_LARGE)
            if error:
                raise error

    async def async_block():
        async with AsyncBatchProducer(broker.address, raise_on_failure=True) as producer:
            await producer.send("t", TOO_LARGE)
            if error:
                raise error

    with pytest.raises(KeyError if isinstance(error, KeyError) else DeliveryFailed):
        asyncio.run(async_block()) if is_async else block()


def test_nothing_is_raised_by_default(broker, clients):
    with clients.producer(broker.address) as quiet:
        quiet.send("t", TOO_LARGE)
        quiet.flush()
        assert quiet.metrics().records_failed == 1
