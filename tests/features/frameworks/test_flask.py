"""In Flask, a handler's call is a request, and the handler commits."""

import asyncio
import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import copy_context
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from flask import Flask, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from ringlog.client import Admin, AsyncConsumer, InvalidArgument, RejectRecord
from ringlog.idempotency import MemoryStore, idempotent
from ringlog.testing import run_worker
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S

MYSQL = pytest.param("pymysql", marks=pytest.mark.peers)
PSYCOPG2 = pytest.param("psycopg2", marks=pytest.mark.peers)
each_database = pytest.mark.parametrize("driver", ["sqlite", "psycopg", PSYCOPG2, MYSQL])


@pytest.fixture
def driver():
    return "sqlite"


@pytest.fixture
def shop(driver, request, tmp_path):
    """A Flask application with a table of items, whose context is active."""
    app = Flask("shop")
    if driver == "sqlite":
        url = f"sqlite:///{tmp_path}/shop.db"
    elif driver == "pymysql":
        url = request.getfixturevalue("mariadb").new_database()
    else:
        url = request.getfixturevalue("postgres").new_database().replace("://", f"+{driver}://")
    app.config["SQLALCHEMY_DATABASE_URI"] = url
    db = SQLAlchemy(app)

    class Item(db.Model):
        n = db.Column(db.Integer, primary_key=True, autoincrement=False)
        sold = db.Column(db.Integer, default=0)

    def stored(column=Item.n):
        with engine.connect() as connection:
            return sorted(connection.scalars(sa.select(column)))

    def connect():
        arguments, named = engine.dialect.create_connect_args(engine.url)
        return engine.dialect.connect(*arguments, **named)

    with app.app_context():
        engine = db.engine
        db.create_all()
        yield SimpleNamespace(
            app=app, session=db.session, engine=engine, Item=Item, stored=stored, connect=connect
        )
    engine.dispose()


def run(broker, handle, records, concurrency=1, how="blocking"):
    """Run the handler, and return each dead letter's number."""
    make_topic(broker.address, "t", records=records)
    settings = {"group_id": "g", "max_attempts": 1}

    async def consume():
        async with AsyncConsumer("t", bootstrap_servers=broker.address, **settings) as consumer:
            await consumer.run(handle, concurrency, until_end=True)

    if how == "async":
        asyncio.run(consume())
    else:
        with consumer_of(broker.address, "t", **settings) as consumer:
            if how == "batches":
                consumer.run_batches(lambda batch: handle(*batch), 1, until_end=True)
            else:
                consumer.run(handle, concurrency, until_end=True)
    with Admin(broker.address) as admin:
        return sorted(int(letter.record.value) for letter in admin.list_dead_letters("t", "g"))


def insert(connection, number):
    with closing(connection.cursor()) as cursor:
        cursor.execute(f"INSERT INTO item (n) VALUES ({number})")


@pytest.mark.parametrize(
    ("way", "how"),
    [
        *((way, "blocking") for way in ("add", "flush", "raw", "scoped", "own", "g", "thread")),
        ("flush", "async"),
        ("flush", "batches"),
    ],
)
@pytest.mark.parametrize("commits", [True, False])
@each_database
def test_the_handler_commits_and_the_rest_is_rolled_back(broker, shop, way, how, commits):
    scoped = scoped_session(sessionmaker(shop.engine))
    shop.app.teardown_appcontext(lambda _: scoped.remove())
    shop.app.teardown_appcontext(lambda _: "db" in g and g.db.close())
    own = Session(shop.engine)
    seen = []

    def handle(record):
        seen.append(shop.stored())
        session = {"scoped": scoped, "own": own}.get(way, shop.session)
        item = shop.Item(n=record.offset)
        if way == "raw":
            insert(session.connection().connection, record.offset)
        elif way == "g":
            g.db = shop.connect()
            insert(g.db, record.offset)
        elif way == "thread":
            with ThreadPoolExecutor() as pool:
                pool.submit(copy_context().run, lambda: session.add(item)).result()
        else:
            session.add(item)
        if way not in {"add", "thread"}:
            session.flush()
        if record.offset == 1:
            raise RejectRecord("the card was declined")
        if commits or record.offset == 0:
            (g.db if way == "g" else session).commit()

    if commits:
        assert run(broker, handle, 3, how=how) == [1]
    else:
        with pytest.raises(InvalidArgument, match=r"(?s)uncommitted.*commit\(\).*rollback\(\)"):
            run(broker, handle, 3, how=how)
    assert seen == [[], [0], [0]]
    assert shop.stored() == ([0, 2] if commits else [0])


@each_database
def test_reading_needs_no_commit(broker, shop):
    def handle(record):
        shop.session.add(item := shop.Item(n=record.offset))
        shop.session.commit()
        item.sold = item.sold
        g.db.cursor().execute("SELECT * FROM item")

    assert shop.session.query(shop.Item).count() == 0
    with closing(shop.connect()) as g.db:
        assert run(broker, handle, 2) == []
    assert shop.stored() == [0, 1]


@pytest.mark.parametrize("is_flushed", [False, True])
@each_database
def test_the_callers_uncommitted_writes_are_refused_and_kept(broker, shop, is_flushed):
    shop.session.add(shop.Item(n=100))
    if is_flushed:
        shop.session.flush()
    with pytest.raises(InvalidArgument, match="the caller of run"):
        run(broker, print, 1)
    assert shop.stored() == []
    shop.session.commit()
    assert shop.stored() == [100]


@pytest.mark.parametrize("owner", ["idempotent", "output", None])
def test_who_commits_in_a_worker(shop, owner):
    def handle(number: int):
        shop.session.add(shop.Item(n=number))

    if owner == "idempotent":
        run_worker(idempotent(MemoryStore(), name="add")(handle), [1, 2])
    elif owner == "output":
        run_worker(handle, [1, 2], output="out")
    else:
        with pytest.raises(InvalidArgument, match="uncommitted writes"):
            run_worker(handle, [1, 2])
    assert shop.stored() == ([1, 2] if owner else [])


@pytest.mark.parametrize("how", ["blocking", "async", "batches", "batches that commit"])
def test_a_call_that_nacks_is_rolled_back(broker, shop, how):
    def handle(record):
        shop.session.add(shop.Item(n=record.offset))
        if record.offset == 1 and record.attempt == 1:
            consumer.nack(record, delay_ms=0)
            if how == "batches that commit":
                shop.session.rollback()
        elif how != "batches":
            shop.session.commit()
        shop.session.query(shop.Item).count()

    async def consume():
        nonlocal consumer
        async with AsyncConsumer("t", bootstrap_servers=broker.address, group_id="g") as consumer:
            await consumer.run(handle, until_end=True)

    make_topic(broker.address, "t", records=3)
    if how == "async":
        asyncio.run(consume())
    else:
        with consumer_of(broker.address, "t", group_id="g") as consumer:
            if how == "blocking":
                consumer.run(handle, until_end=True)
            else:
                output = "out" if how == "batches" else None  # ringlog commits those batches
                make_topic(broker.address, "out")
                consumer.run_batches(
                    lambda batch: list(map(handle, batch)), until_end=True, output=output
                )
    assert sorted(shop.stored()) == [0, 1, 2]


@pytest.mark.parametrize("concurrency", [1, 3])
def test_each_call_has_its_own_g_and_teardown(broker, shop, concurrency):
    ended = []
    shop.app.teardown_appcontext(lambda error: ended.append((g.get("user"), error is not None)))

    def handle(record):
        assert g.setdefault("user", record.offset) != 1

    assert run(broker, handle, 4, concurrency) == [1]
    assert sorted(ended) == [(0, False), (1, True), (2, False), (3, False)]
    assert "user" not in g


@pytest.mark.parametrize(
    ("how", "concurrency", "names"),
    [("blocking", 1, {"db", "shop"}), ("blocking", 2, set()), ("async", 2, {"shop"})],
)
def test_what_a_call_gets_of_the_callers_g(broker, shop, how, concurrency, names):
    seen = set()
    g.shop = "north"
    with closing(shop.connect()) as g.db:
        assert run(broker, lambda _: seen.update(g), 2, concurrency, how) == []
    assert seen == names


def test_one_tasks_failure_keeps_anothers_row(broker, shop):
    together = asyncio.Barrier(2)

    async def handle(record):
        shop.session.add(shop.Item(n=record.offset))
        await together.wait()
        assert record.offset
        shop.session.commit()

    assert run(broker, handle, 2, 2, "async") == [0]
    assert shop.stored() == [1]


@pytest.mark.parametrize("concurrency", [1, 3])
@each_database
def test_a_failed_commit_fails_only_its_record(broker, shop, concurrency):
    def handle(record):
        shop.session.add(shop.Item(n=record.offset))
        shop.session.commit()

    shop.session.add(shop.Item(n=2))
    shop.session.commit()
    assert run(broker, handle, 6, concurrency) == [2]
    assert shop.stored() == list(range(6))


@each_database
def test_the_callers_writes_and_objects(broker, shop):
    shop.session.add(item := shop.Item(n=100))
    shop.session.commit()

    def handle(record):
        item.sold += 10**record.offset
        assert record.offset % 2
        Session.object_session(item).commit()

    assert run(broker, handle, 4) == [0, 2]
    assert shop.stored(shop.Item.sold) == [1010]


@each_database
def test_the_callers_connection_is_kept_until_it_breaks(broker, shop):
    shop.app.teardown_appcontext(lambda _: "db" in g and g.db.close())
    g.db = first = shop.connect()
    insert(first, 100)
    first.commit()
    is_first = []

    def handle(record):
        if "db" not in g:
            g.db = shop.connect()
        is_first.append(g.db is first)
        insert(g.db, record.offset)
        if record.offset == 2:
            g.db.close()
        assert record.offset % 2
        g.db.commit()

    assert run(broker, handle, 4) == [0, 2]
    assert is_first == [True, True, True, False]
    assert shop.stored() == [1, 3, 100]


def test_a_session_on_the_callers_connection_keeps_the_callers_transaction(broker, shop):
    def handle(record):
        session.query(shop.Item).count()
        session.add(shop.Item(n=record.offset))
        assert record.offset != 1
        session.commit()

    with shop.engine.begin() as connection, Session(connection) as session:
        assert run(broker, handle, 3) == [1]
    assert shop.stored() == [0, 2]


def test_a_note_in_its_own_block_outlasts_the_failure(broker, shop):
    def handle(record):
        with Session(shop.engine) as notes, notes.begin():
            notes.add(shop.Item(n=record.offset))
        shop.session.add(shop.Item(n=100))
        raise RejectRecord("unknown customer")

    assert run(broker, handle, 2) == [0, 1]
    assert shop.stored() == [0, 1]


def test_a_background_threads_session_is_left_alone(broker, shop):
    has_added, has_run = threading.Event(), threading.Event()

    def never_commit():
        with Session(shop.engine) as session:
            session.add(shop.Item(n=1))
            has_added.set()
            has_run.wait(WAIT_TIMEOUT_S)

    def handle(_):
        pool.submit(copy_context().run, never_commit)
        has_added.wait(WAIT_TIMEOUT_S)

    with ThreadPoolExecutor() as pool:
        assert run(broker, handle, 1) == []
        has_run.set()
    assert shop.stored() == []


@pytest.fixture
def errors(shop, caplog):
    """The exceptions with which the calls have ended."""
    caplog.set_level("CRITICAL")  # a logged exception would keep the call's objects alive
    found = []
    shop.app.teardown_appcontext(lambda error: error and found.append(repr(error)))
    yield found
    gc.collect()  # PyMySQL's streams complain of their closed connection


@pytest.mark.parametrize("driver", ["psycopg", PSYCOPG2])
def test_a_swallowed_error_is_no_success(broker, shop, errors):
    def handle(record):
        insert(shop.session.connection().connection, record.offset)
        with suppress(sa.exc.DataError):
            shop.session.execute(sa.text(f"SELECT 1 / {record.offset}"))
            shop.session.commit()

    assert run(broker, handle, 2) == [0]
    assert shop.stored() == [1]
    assert "one of its statements has failed" in str(*errors)


@pytest.mark.filterwarnings("ignore:Exception ignored while calling.*(SSCursor|MySQLResult)")
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("driver", ["psycopg", MYSQL])
def test_a_result_that_still_streams_fails_its_record(broker, shop, driver, errors, fails):
    streams = []

    def handle(record):
        shop.session.add(shop.Item(n=record.offset))
        shop.session.flush()
        if driver == "psycopg":
            cursor = shop.session.connection().connection.cursor()
            stream = cursor.stream("SELECT generate_series(1, 9)")
        else:
            numbers = sa.text("SELECT seq FROM seq_1_to_9")
            stream = shop.session.execute(numbers, execution_options={"yield_per": 1})
        next(stream)
        if record.offset == 1:
            streams.append(stream)
            assert not fails
        else:
            assert len(list(stream)) == 8
            shop.session.commit()

    assert run(broker, handle, 3) == [1]
    assert shop.stored() == [0, 2]
    assert ("AssertionError" if fails else "still streaming") in str(*errors)
    with pytest.raises(Exception, match=r"."):  # the rest is not dropped in silence
        list(streams.pop())
