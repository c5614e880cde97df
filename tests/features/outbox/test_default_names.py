"""The default name of an idempotent handler belongs to the first group that uses it."""

import asyncio
import hashlib
from contextvars import Context
from dataclasses import dataclass
from itertools import islice

import pytest
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from ringlog.client import AsyncConsumer, Record, UnusableSetUp
from ringlog.idempotency import NEVER_MS, MemoryStore, SQLiteStore, idempotent
from ringlog.pubsub import get_pubsub
from ringlog.sqlalchemy import AsyncSQLAlchemyStore
from ringlog.testing import run_worker
from tests.features.outbox.shop import Base
from tests.fixtures.clients import consumer_of, make_topic

pytestmark = pytest.mark.cluster

ORDERS = [Record(value=number, timestamp=1_700_000_000_000) for number in range(3)]
handled = []


def handle(order: int):
    handled.append(order)


async def handle_in_loop(order: int):
    handled.append(order)


def run(handler, group, topic="orders"):
    handled.clear()
    assert run_worker(handler, ORDERS, topic=topic, group=group, concurrency=3).dead_letters == []
    return sorted(handled)


def assert_one_group(store):
    assert run(idempotent(store)(handle), "invoices") == [0, 1, 2]
    assert run(idempotent(store)(handle), "invoices") == []
    second = idempotent(store)(handle)
    default = f"{__name__}.handle"
    with pytest.raises(UnusableSetUp, match=f"(?s)name='shipments'.*name='{default}'"):
        run(second, "shipments")
    assert run(second, "refunds", topic="returns") == [0, 1, 2]
    assert run(idempotent(store, name="shipments")(handle), "shipments") == [0, 1, 2]
    assert run(idempotent(store, name=default)(handle), "renamed") == []
    second.forget()
    assert run(second, "shipments") == [0, 1, 2]


def test_in_memory():
    assert_one_group(MemoryStore())


def test_in_sqlite(tmp_path):
    with SQLiteStore(tmp_path / "ids.db") as store:
        assert_one_group(store)


def test_in_the_applications_database(shop):
    assert_one_group(shop.store)


@pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)
def test_in_an_async_store(shop):
    engine = create_async_engine(shop.async_url, poolclass=NullPool)  # each run has its own loop
    store = AsyncSQLAlchemyStore(async_sessionmaker(engine), Base.metadata)
    assert run(idempotent(store)(handle_in_loop), "invoices") == [0, 1, 2]
    assert run(idempotent(store)(handle_in_loop), "invoices") == []
    with pytest.raises(UnusableSetUp, match="name='shipments'"):
        run(idempotent(store)(handle_in_loop), "shipments")


def test_ids_from_a_key_can_meet_across_topics():
    handler = idempotent(MemoryStore(), key=str)(handle)
    assert run(handler, "invoices") == [0, 1, 2]
    with pytest.raises(UnusableSetUp, match="name='refunds'"):
        run(handler, "refunds", topic="returns")


def test_the_single_claim_of_0_14_still_protects_its_ids(tmp_path):
    with SQLiteStore(tmp_path / "ids.db") as store:
        assert run(idempotent(store, name=f"{__name__}.handle")(handle), "invoices") == [0, 1, 2]
        group = int.from_bytes(hashlib.sha256(b"invoices").digest()[:7])
        claim = f'["{__name__}.handle",null]', NEVER_MS + group
        store.connection.execute("INSERT INTO ringlog_processed_v1 VALUES (?, ?)", claim)
        with pytest.raises(UnusableSetUp, match="name='shipments'"):
            run(idempotent(store)(handle), "shipments")
        assert run(idempotent(store)(handle), "invoices") == []
        assert run(idempotent(store)(handle), "refunds", topic="returns") == [0, 1, 2]


def loop(broker, call, group, topic="orders"):
    """Pass three records to `call` in a loop, and return how many the handler has got."""
    handled.clear()
    with consumer_of(broker.address, topic, group_id=group) as consumer:
        for record in islice(consumer, 3):
            call(record)
            consumer.ack(record)
    return len(handled)


@pytest.mark.parametrize("argument", ["record", "batch", "parsed value"])
def test_a_second_groups_loop_is_refused(broker, argument):
    make_topic(broker.address, "orders", records=3)
    once = idempotent(MemoryStore(), key=str if argument == "parsed value" else None)(handle)

    def call(record):
        once({"record": record, "batch": [record], "parsed value": int(record.value)}[argument])

    assert loop(broker, call, "invoices") == 3
    with pytest.raises(UnusableSetUp, match="name='shipments'"):
        loop(broker, call, "shipments")


def test_two_tasks_that_hold_the_same_record_are_told_apart(broker):
    make_topic(broker.address, "orders", records=1)
    once = idempotent(MemoryStore())(handle_in_loop)
    together = asyncio.Barrier(2)

    async def serve(group):
        settings = {"bootstrap_servers": broker.address, "group_id": group}
        async with AsyncConsumer("orders", **settings) as consumer:
            async for record in consumer:
                await together.wait()
                await once(record)
                return consumer.ack(record)
        return None

    async def main():
        return await asyncio.gather(serve("invoices"), serve("shipments"), return_exceptions=True)

    assert {type(one) for one in asyncio.run(main())} == {bool, UnusableSetUp}


@pytest.mark.parametrize("argument", ["record", "record with a key", "parsed value"])
def test_loops_over_different_topics_share_a_name(broker, argument):
    once = idempotent(MemoryStore(), key=None if argument == "record" else repr)(handle)

    def call(record):
        once(f"{record.topic} {record.offset}" if argument == "parsed value" else record)

    for topic in ("orders", "returns"):
        make_topic(broker.address, topic, records=3)
        assert loop(broker, call, f"{topic}-service", topic) == 3


def test_a_loop_over_another_topic_shares_the_ids_of_a_run(broker):
    once = idempotent(MemoryStore(), key=lambda record: record.offset)(handle)
    make_topic(broker.address, "orders", records=2)
    make_topic(broker.address, "repairs", records=3)
    with consumer_of(broker.address, "orders", group_id="invoices") as consumer:
        consumer.run(once, until_end=True)
    assert loop(broker, once, "repair", "repairs") == 1


def test_a_group_may_change_from_a_loop_to_run(broker):
    make_topic(broker.address, "orders", records=5)
    once = idempotent(MemoryStore())(handle)
    assert loop(broker, once, "invoices") == 3
    with consumer_of(broker.address, "orders", group_id="invoices") as consumer:
        consumer.run(once, until_end=True)
    assert [record.offset for record in handled] == list(range(5))


def test_a_direct_call_has_no_group(broker):
    make_topic(broker.address, "orders", records=3)
    once = idempotent(MemoryStore())(handle)
    assert loop(broker, once, "invoices") == 3
    with consumer_of(broker.address, "orders", group_id="shipments"):
        assert once(Record("orders", value=7))
    assert handled[-1].value == 7


def test_a_direct_call_beside_a_run_has_no_group(broker):
    make_topic(broker.address, "orders", records=1)
    once = idempotent(MemoryStore(), key=str)(handle)
    handled.clear()
    for host in (1, 2):
        with consumer_of(broker.address, "orders", group_id=f"cache-{host}") as consumer:
            consumer.run(lambda _, host=host: Context().run(once, host), until_end=True)
    assert handled == [1, 2]


@dataclass
class Order:
    number: int


@pytest.mark.parametrize("is_alone", [True, False])
@pytest.mark.parametrize("passes_value", [True, False])
def test_a_second_subscription_is_refused(tmp_path, passes_value, is_alone):
    once = idempotent(MemoryStore(), key=lambda _: "order 1")(handle)

    def serve(subscription, **options):
        with pubsub.create_consumer("orders", subscription, Order, **options) as consumer:
            producer.send(Order(1))
            message = consumer.receive()
            once(message.value() if passes_value else message)
            consumer.acknowledge(message)

    handled.clear()
    with get_pubsub(pubsub_backend="memory", pubsub_state_dir=tmp_path) as pubsub:
        producer = pubsub.create_producer("orders", Order)
        if not is_alone:
            pubsub.create_consumer("orders", "audit", Order)
        serve("invoices")
        serve("invoices")
        serve("invoices", temporary=True)
        assert len(handled) == 1
        with pytest.raises(UnusableSetUp, match="name='shipments'"):
            serve("shipments")


def test_subscriptions_to_different_topics_share_a_name(tmp_path):
    once = idempotent(MemoryStore(), key=lambda order: order.number)(handle)
    handled.clear()
    with get_pubsub(pubsub_backend="memory", pubsub_state_dir=tmp_path) as pubsub:
        for number, topic in enumerate(["orders", "returns"]):
            consumer = pubsub.create_consumer(topic, f"{topic}-service", Order)
            pubsub.create_producer(topic, Order).send(Order(number))
            once((message := consumer.receive()).value())
            consumer.acknowledge(message)
    assert handled == [Order(0), Order(1)]
