"""`schedule_and_wait` of both producers."""

import asyncio
from contextlib import contextmanager

import pytest

from ringlog.client import Admin, AsyncBatchProducer, BatchProducer, DeliveryExpired, UnknownTopic
from ringlog.tools.launch.ports import HOST, free_port


@contextmanager
def blocking(address):
    with BatchProducer(address) as producer:
        yield producer.schedule_and_wait


@contextmanager
def asynchronous(address):
    async def create():
        return AsyncBatchProducer(address)

    with asyncio.Runner() as runner:
        producer = runner.run(create())
        yield lambda *record, **options: runner.run(producer.schedule_and_wait(*record, **options))
        runner.run(producer.close())


pytestmark = pytest.mark.parametrize("producer", [blocking, asynchronous])


def test_returns_the_id_of_the_stored_record(broker, producer):
    with producer(broker.address) as schedule, Admin(broker.address) as admin:
        with pytest.raises(UnknownTopic):
            schedule("t", b"later", delay_ms=60_000, timeout=30)
        for _ in range(2):
            admin.create_topic("t")
            record_id = schedule("t", b"later", delay_ms=60_000, timeout=30)
            assert [one.id for one in admin.list_scheduled("t")] == [record_id]
            admin.delete_topic("t")


def test_says_that_nothing_is_stored_without_a_broker(producer):
    with producer(f"{HOST}:{free_port()}") as schedule, pytest.raises(DeliveryExpired):
        schedule("t", b"later", delay_ms=60_000, timeout=0.1)
