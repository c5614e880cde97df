"""`idempotent` with the stores for SQLAlchemy."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress

import flask
import pytest
import sqlalchemy as sa
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from ringlog.client import BatchProducer, Consumer, InvalidArgument, Record, RinglogError
from ringlog.idempotency import idempotent
from ringlog.sqlalchemy import AsyncOutbox, AsyncSQLAlchemyStore, Outbox, SQLAlchemyStore
from tests.features.outbox.shop import Account, Base, outbox
from tests.fixtures.processes import environment, ringlog

pytestmark = pytest.mark.cluster

RECORD = Record(topic="orders", offset=1)


def accounts(shop):
    return shop.sql("SELECT id FROM account ORDER BY id")


def raises(_session):
    raise KeyError


def rolls_back(session):
    session.rollback()
    session.add(Account(id=3))


@pytest.mark.parametrize(
    ("then", "error"),
    [
        (raises, KeyError),
        (lambda _: False, None),
        (lambda session: session.commit(), InvalidArgument),
        (rolls_back, RinglogError),
    ],
)
def test_id_writes_and_events_commit_together(shop, then, error):
    steps = [then, lambda _: None]

    @idempotent(shop.store, name="test")
    def book(_record):
        session = shop.store.session
        session.add(Account(id=1))
        outbox.send(session, "invoices", 1)
        with suppress(sa.exc.IntegrityError), session.begin_nested():
            session.execute(sa.insert(Account).values(id=1))
        with session.begin_nested():
            session.add(Account(id=2))
        return steps.pop(0)(session)

    with pytest.raises(error) if error else nullcontext():
        assert book(RECORD) is False
    assert (accounts(shop), shop.waiting()) == ([], [])
    assert [book(RECORD), book(RECORD)] == [True, True]
    assert (accounts(shop), shop.waiting()) == ([1, 2], ["invoices"])


@pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
def test_swallowed_error_is_not_a_success(shop):
    @idempotent(shop.store, name="test")
    def book(_record):
        with suppress(sa.exc.DBAPIError):
            shop.store.session.execute(sa.text("SELECT 1 / 0"))

    with pytest.raises(sa.exc.DBAPIError, match="transaction is aborted"):
        book(RECORD)


def test_concurrent_duplicates_take_effect_once(shop):
    shop.sql("INSERT INTO account VALUES (1, 0)")
    together = threading.Barrier(4)

    def work(_):
        store = SQLAlchemyStore(shop.sessions, Base.metadata)  # as in another process
        count = sa.text("UPDATE account SET version = version + 1")
        book = idempotent(store, name="book")(lambda _: store.session.execute(count))
        for offset in range(10):
            together.wait(60)
            assert book(Record(topic="orders", offset=offset))

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4)))
    assert shop.sql("SELECT version FROM account") == [10]


def test_ids_expire_and_are_deleted(shop):
    now_ms, seen = [1_000], []

    def handler():
        store = SQLAlchemyStore(shop.sessions, Base.metadata, ttl_ms=10, clock_ms=lambda: now_ms[0])
        return idempotent(store, name="book", key=str)(seen.append)

    book = handler()
    for text in ("a", "A", "a"):
        book(text)
    now_ms[0] += 10
    handler()("a")
    assert seen == ["a", "A", "a"]
    assert shop.sql("SELECT expires_ms FROM ringlog_processed") == [1_020]


def test_rejected_message_commits_its_writes_without_its_id(small_shop, local):
    local.produce("orders", "bad")
    with Consumer("orders", group_id="shop", bootstrap_servers=local.address) as consumer:

        @idempotent(small_shop.store, name="test")
        def book(record):
            is_first = not accounts(small_shop)
            small_shop.store.session.add(Account(id=1 if is_first else 2))
            if is_first:
                consumer.reject(record, "bad")

        (record,) = consumer.poll(60)
        assert [book(record), book(record), book(record)] == [False, True, True]
    assert accounts(small_shop) == [1, 2]


def test_row_that_a_restored_database_sends_again_is_skipped(small_shop, local):
    small_shop.send("orders", 1)
    small_shop.sql("CREATE TABLE backup AS SELECT * FROM ringlog_outbox")
    for value in (2, 3):
        small_shop.drain(local.address)
        small_shop.send("orders", value)
    small_shop.sql("INSERT INTO ringlog_outbox SELECT * FROM backup")
    small_shop.drain(local.address)
    seen = []
    book = idempotent(small_shop.store, name="book")(lambda record: seen.append(record.value))
    assert list(map(book, local.records("orders"))) == [True] * 4
    assert seen == [b"1", b"2", b"3"]


@pytest.mark.parametrize(("topic", "later_ms"), [("items", 0), ("orders", 1)])
def test_records_with_the_headers_of_one_row_are_not_duplicates(small_shop, local, topic, later_ms):
    local.create_topic("items")
    small_shop.send("orders", "order")
    small_shop.drain(local.address)
    (order,) = local.records("orders")
    with BatchProducer(local.address) as producer:
        for item in ("pen", "ink"):
            timestamp_ms = order.timestamp + later_ms
            producer.send(topic, item, headers=order.headers, timestamp_ms=timestamp_ms)
    seen = []
    pack = idempotent(small_shop.store, name="pack")(lambda record: seen.append(record.value))
    assert all(map(pack, local.records(topic)))
    assert seen[-2:] == [b"pen", b"ink"]


@pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)
def test_async_store(shop):
    engine = create_async_engine(shop.async_url)
    store = AsyncSQLAlchemyStore(async_sessionmaker(engine), Base.metadata)
    in_loop = AsyncOutbox(Base.metadata)
    is_waiting = asyncio.Event()

    @idempotent(store, name="test")
    async def book(record):
        store.session.add(Account(id=record.offset))
        await in_loop.send(store.session, "invoices", record.offset)
        if not is_waiting.is_set():
            is_waiting.set()
            await asyncio.Event().wait()

    async def main():
        cancelled = asyncio.create_task(book(RECORD))
        await is_waiting.wait()
        others = [book(Record(topic="orders", offset=offset)) for offset in (1, 1, 2, 2)]
        cancelled.cancel()
        assert await asyncio.gather(*others) == [True] * 4
        await engine.dispose()

    asyncio.run(main())
    assert (accounts(shop), shop.waiting()) == ([1, 2], ["invoices"] * 2)


def test_flask_sqlalchemy_session(tmp_path):
    app = flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/shop.db"
    db = SQLAlchemy(app)
    own, store = Outbox(db.metadata), SQLAlchemyStore(db.session, db.metadata)
    book = idempotent(store, name="book")(lambda _: own.send(db.session, "invoices", 1))
    with app.app_context():
        db.create_all()
        assert [book(RECORD), book(RECORD)] == [True, True]
        assert db.session.scalar(sa.text("SELECT count(*) FROM ringlog_outbox")) == 1
        db.session.commit()  # outside a handler, that is allowed again
        db.session.remove()
        db.engine.dispose()


def test_misuse_is_explained(small_shop):
    async def in_loop(_record): ...

    store = small_shop.store
    inner = idempotent(store, name="inner")(lambda _: None)
    with pytest.raises(InvalidArgument, match="only while a handler runs"):
        _ = store.session
    with pytest.raises(InvalidArgument, match="use AsyncSQLAlchemyStore"):
        idempotent(store, name="test")(in_loop)
    with pytest.raises(InvalidArgument, match="only the outer handler"):
        idempotent(store, name="outer")(inner)(RECORD)
    with pytest.raises(InvalidArgument, match=r"Base\.metadata"):
        Outbox(Base)


TYPED = """
from ringlog.idempotency import SQLiteStore, idempotent

store = SQLiteStore(__file__ + ".db")

@idempotent(store, name="welcome")
def welcome(user_id: int):
    print("welcome", user_id)

@idempotent(store, name="in_loop")
async def in_loop(user_id: int):
    print("welcome", user_id)

def each(user_ids: list[int]):
    for user_id in user_ids:
        welcome(user_id)
"""


@pytest.fixture
def typed_worker(local, tmp_path):
    (tmp_path / "typed.py").write_text(TYPED)
    shell = environment(PYTHONPATH=str(tmp_path))
    words = ("--topic", "orders", "--until-end", "-b", local.address)
    return lambda *others: ringlog("worker", *others, *words, shell=shell)


@pytest.mark.parametrize("function", ["typed:welcome", "typed:in_loop"])
def test_typed_value_has_the_id_of_its_record(typed_worker, local, function):
    local.produce("orders", "1", "1")
    assert typed_worker(function, "--group", "first").stdout.count(b"welcome 1") == 2
    local.produce("orders", "2")
    assert typed_worker(function, "--group", "again").stdout == b"welcome 2\n"


def test_parts_of_a_value_do_not_share_the_id_of_its_record(typed_worker, local):
    local.produce("orders", "[1, 2]")
    result = typed_worker("typed:each", "--group=mail", "--max-attempts=1", "--value-format=json")
    assert b"this int has no id" in result.stderr
    assert result.stdout == b""
