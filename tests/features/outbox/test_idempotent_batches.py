"""`idempotent` with a batch handler, in every store but Django's."""

import asyncio
import contextvars
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from ringlog.client import BadRecords, BatchProducer, Consumer, InvalidArgument, Record
from ringlog.idempotency import MemoryStore, SQLiteStore, idempotent
from ringlog.sqlalchemy import AsyncSQLAlchemyStore
from ringlog.tools.cli.worker.function import Function
from tests.features.outbox.shop import Base, Shop

CLUSTER = pytest.mark.cluster
INSERT = "INSERT INTO seen VALUES (:n)"


class Table:
    """A store, and a table that takes the offsets of the records that a handler gets."""

    def __init__(self, store, insert, rows):
        self.store, self.insert, self.rows = store, insert, rows
        self.calls = []

    def handler(self, then=lambda _: None, **options):
        def store(given):
            records = given if isinstance(given, list) else [given]
            self.calls.append([one.offset for one in records])
            self.insert([{"n": one.offset} for one in records])
            return then(given)

        return idempotent(self.store, name="test", **options)(store)


@pytest.fixture(
    params=[
        "SQLiteStore",
        pytest.param("sqlite", marks=CLUSTER),
        pytest.param("postgres", marks=CLUSTER),
        pytest.param("mariadb", marks=pytest.mark.peers),
    ]
)
def table(request, tmp_path):
    select = "SELECT n FROM seen ORDER BY n"
    if request.param == "SQLiteStore":
        with SQLiteStore(tmp_path / "app.db") as store:
            database = store.connection
            database.execute("CREATE TABLE seen (n INTEGER)")
            yield Table(
                store,
                lambda rows: database.executemany(INSERT, rows),
                lambda: [n for (n,) in database.execute(select)],
            )
        return
    url = f"sqlite:///{tmp_path}/shop.db"
    if request.param != "sqlite":
        url = request.getfixturevalue(request.param).new_database()
    with closing(Shop(url)) as shop:
        shop.sql("CREATE TABLE seen (n INTEGER)")
        yield Table(
            shop.store,
            lambda rows: shop.store.session.execute(sa.text(INSERT), rows),
            lambda: shop.sql(select),
        )


def batch(*offsets):
    return [Record(topic="t", offset=one, value={"id": one % 3}) for one in offsets]


def test_only_new_records_are_passed_on_however_the_batches_are_cut(table):
    handle = table.handler()
    assert handle(batch(1)[0])
    assert all(map(handle, [batch(0, 1, 2, 2), batch(2, 0), [], batch(*range(2_500))]))
    assert handle(batch(2_499)[0])
    assert table.calls == [[1], [0, 2], list(range(3, 2_500))]
    assert table.rows() == list(range(2_500))


def test_failed_batch_leaves_no_write_and_no_id(table):
    with pytest.raises(ZeroDivisionError):
        table.handler(lambda _: 1 / 0)(batch(0, 1))
    assert table.handler(lambda _: False)(batch(0, 1)) is False
    assert table.rows() == []
    assert table.handler()(batch(0, 1))
    assert table.rows() == [0, 1]


def overlap(handle):
    together = threading.Barrier(4)

    def work(seed):
        rng = random.Random(seed)
        for first in range(0, 200, 20):
            together.wait(60)
            assert handle(batch(*rng.sample(range(first, first + 20), 15)))

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4)))
    handle(batch(*range(200)))


def test_overlapping_batches_neither_deadlock_nor_repeat(table):
    overlap(table.handler())
    assert table.rows() == list(range(200))


def test_overlapping_batches_in_memory():
    seen = []
    overlap(Table(MemoryStore(), seen.extend, None).handler())
    assert sorted(row["n"] for row in seen) == list(range(200))


@pytest.mark.parametrize("answer", ["BadRecords", "changed list", "raise", "reject", "nack"])
def test_bad_record_among_repeats_fails_alone(local, tmp_path, answer):
    with BatchProducer(local.address) as producer:
        for number in range(10):
            producer.send("orders", str(number), key=number)
    settings = {"bootstrap_servers": local.address, "group_id": "g", "max_attempts": 1}
    with SQLiteStore(tmp_path / "app.db") as store, Consumer("orders", **settings) as consumer:
        store.connection.execute("CREATE TABLE seen (n INTEGER)")

        @idempotent(store, name="test")
        def handle(records):
            good = [[one.offset] for one in records if one.offset != 7]
            store.connection.executemany("INSERT INTO seen VALUES (?)", good)
            for index, record in enumerate(records.copy()):
                if record.offset != 7:
                    continue
                if answer in ("reject", "nack"):
                    getattr(consumer, answer)(record)
                    continue
                if answer == "changed list":
                    records.reverse()
                raise ValueError if answer == "raise" else BadRecords({index: "bad"})

        handle(local.records("orders")[:3])
        consumer.run_batches(handle, until_end=True)
        rows = store.connection.execute("SELECT n FROM seen ORDER BY n").fetchall()
        assert rows == [(one,) for one in range(10) if one != 7]
        assert [one.value for one in local.records("orders.g.dlq")] == [b"7"]
        again = []
        idempotent(store, name="test")(again.extend)(local.records("orders"))
        assert [one.offset for one in again] == [7]


def test_worker_values_have_the_ids_of_their_records():
    seen = []
    function = Function(idempotent(MemoryStore(), name="n")(seen.append), dict, is_async=False)
    for records in (batch(0, 3), batch(3, 6, 7)):
        contextvars.copy_context().run(function.handle_batch, records)
    assert seen == [[{"id": 0}, {"id": 0}], [{"id": 0}, {"id": 1}]]


def test_value_that_is_a_list_is_one_message():
    seen = []
    function = Function(idempotent(MemoryStore(), name="n")(seen.append), list, is_async=False)
    for offset, value in (0, []), (1, [1, 1]), (1, [1, 1]):
        record = Record(topic="t", offset=offset, value=value)
        contextvars.copy_context().run(function.handler(None), record)
    assert seen == [[], [1, 1]]


def test_key_is_that_of_each_record():
    table = Table(MemoryStore(), list, None)
    table.handler(key=lambda record: record.value["id"])(batch(0, 1, 3, 4, 5))
    assert table.calls == [[0, 1, 5]]
    with pytest.raises(InvalidArgument, match="takes the whole list"):
        table.handler(key=lambda records: records[0].offset)(batch(0))


def test_expired_ids_are_deleted_as_fast_as_new_ones_come(table):
    now_ms = [0]
    table.store._ttl_ms, table.store._clock_ms = 10, lambda: now_ms[0]
    handle = table.handler()
    for first in range(0, 900, 300):
        now_ms[0] += 10
        handle(batch(*range(first, first + 300)))
    now_ms[0] -= 20  # only an id that has been deleted is new now
    handle(batch(*range(900)))
    assert table.calls[-1] == list(range(600))


@CLUSTER
def test_async_store_takes_batches(postgres):
    async def main(url):
        engine = create_async_engine(url)
        store = AsyncSQLAlchemyStore(async_sessionmaker(engine), Base.metadata)

        @idempotent(store, name="test")
        async def handle(records):
            await store.session.execute(sa.text(INSERT), [{"n": one.offset} for one in records])

        await asyncio.gather(handle(batch(0, 1, 2)), handle(batch(3, 2, 1)))
        await engine.dispose()

    with closing(Shop(url := postgres.new_database())) as shop:
        shop.sql("CREATE TABLE seen (n INTEGER)")
        asyncio.run(main(url.replace("postgresql:", "postgresql+psycopg:")))
        assert shop.sql("SELECT n FROM seen ORDER BY n") == [0, 1, 2, 3]
