"""A Flask worker goes on after a call that has left a transaction open."""

import copy
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pytest
import sqlalchemy as sa
from flask import g

from ringlog.client import Admin, BatchProducer, InvalidArgument, UnknownTopic
from ringlog.client.runtime import db_drivers
from tests.features.frameworks.test_flask import MYSQL, driver, each_database, insert, run, shop
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.mariadb import count_as_mysql
from tests.fixtures.processes import environment
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

__all__ = ["driver", "shop"]

WORKER = """
import os
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["DATABASE_URL"]
db = SQLAlchemy(app)

class Item(db.Model):
    n = db.Column(db.Integer, primary_key=True, autoincrement=False)
    sold = db.Column(db.Integer)

def lifespan():
    with app.app_context():
        yield

def book(order: dict) -> None:
    item = db.session.get(Item, order["n"], with_for_update=True)
    if order["kind"] == "question" or (order["kind"] == "duplicate" and item.sold):
        return
    item.sold += 1
    if order["kind"] == "declined":
        db.session.flush()
        return
    db.session.commit()
    print("booked", item.n)
"""


def dead_letters(broker):
    with Admin(broker.address) as admin:
        return list(admin.list_dead_letters("t", "g"))


def is_done(consumer, count):
    with suppress(UnknownTopic):  # no member has joined yet
        return consumer.committed("t", 0) == count
    return False


@pytest.mark.parametrize("driver", ["sqlite", "psycopg", MYSQL])
def test_a_worker_books_each_order_once(broker, shop, tmp_path):
    orders = []
    for number in range(1_000):
        kinds = {3: ["question", "new"], 5: ["new", "duplicate"], 7: ["declined", "new"]}
        orders += [{"n": number, "kind": kind} for kind in kinds.get(number % 20, ["new"])]
    shop.session.add_all(shop.Item(n=number) for number in range(1_000))
    shop.session.commit()
    make_topic(broker.address, "t")
    with BatchProducer(broker.address, value_serializer="json") as producer:
        for order in orders:
            producer.send("t", order)
    (tmp_path / "shop.py").write_text(WORKER)
    words = f"worker shop:book --lifespan shop:lifespan --topic t --group g -b {broker.address}"
    with subprocess.Popen(
        [sys.executable, "-m", "ringlog", *words.split()],
        cwd=tmp_path,
        env=environment(DATABASE_URL=shop.engine.url.render_as_string(hide_password=False)),
    ) as worker:
        try:
            with consumer_of(broker.address, group_id="g") as observer:
                until(
                    lambda: worker.poll() is not None or is_done(observer, len(orders)),
                    "the last order",
                    timeout_s=4 * WAIT_TIMEOUT_S,  # each order waits for the disk
                )
            assert worker.poll() is None  # a supervisor has nothing to restart
        finally:
            worker.terminate()
    assert shop.stored(shop.Item.sold) == [1] * 1_000
    letters = dead_letters(broker)
    assert len(letters) == 50
    for letter in letters:
        assert b"declined" in letter.record.value
        assert "commit()" in letter.reason
        assert "rollback()" in letter.reason


@contextmanager
def closed_at_the_end(broker, consumer, count):
    def close():
        try:
            with consumer_of(broker.address, group_id="g") as observer:
                until(lambda: is_done(observer, count), "the last record")
        finally:
            consumer.close()

    thread = threading.Thread(target=close)
    thread.start()
    yield
    thread.join(WAIT_TIMEOUT_S)


@pytest.mark.parametrize("in_batches", [False, True])
def test_what_a_call_has_committed_is_not_repeated(broker, shop, in_batches):
    calls = Counter()

    def handle(records):
        for record in records:
            calls[record.offset] += 1
            shop.session.add(shop.Item(n=record.offset))
        shop.session.commit()
        shop.session.add(shop.Item(n=100))

    make_topic(broker.address, "t", records=3)
    with (
        consumer_of(broker.address, "t", group_id="g") as consumer,
        closed_at_the_end(broker, consumer, 3),
    ):
        if in_batches:
            consumer.run_batches(handle)
        else:
            consumer.run(lambda record: handle([record]))
    assert calls == {0: 1, 1: 1, 2: 1}
    assert shop.stored() == [0, 1, 2]
    assert len(dead_letters(broker)) == 3


def test_a_group_without_dead_letters_keeps_the_record(broker, shop):
    make_topic(broker.address, "t", records=1)
    with (
        consumer_of(broker.address, "t", group_id="g", dead_letter_topic=None) as consumer,
        pytest.raises(InvalidArgument, match="uncommitted writes"),
    ):
        consumer.run(lambda _: shop.session.add(shop.Item(n=1)))
    with consumer_of(broker.address, group_id="g") as observer:
        assert not is_done(observer, 1)


def lock(shop):
    shop.session.get(shop.Item, 1, with_for_update=True)


def count(shop):
    shop.session.scalar(sa.select(sa.func.max(sa.func.abs(shop.Item.n))))


def update_no_row(shop):
    lock(shop)
    shop.session.execute(sa.update(shop.Item).where(shop.Item.sold == 9).values(sold=10))


def delete_no_row(shop):
    shop.session.execute(sa.delete(shop.Item).where(shop.Item.sold == 9))


def delete_no_row_and_lock(shop):
    delete_no_row(shop)
    lock(shop)


def ignore_a_duplicate(shop):
    if shop.engine.dialect.name == "mariadb":
        shop.session.execute(sa.text("INSERT IGNORE INTO item (n) VALUES (1)"))
    else:
        lock(shop)
        shop.session.execute(sa.text("INSERT INTO item (n) VALUES (1) ON CONFLICT DO NOTHING"))


def insert_in_a_savepoint(shop):
    with suppress(sa.exc.IntegrityError), shop.session.begin_nested():
        shop.session.add(shop.Item(n=2))
        shop.session.flush()
        shop.session.add(shop.Item(n=1))


def fail_to_commit(shop):
    shop.session.add(shop.Item(n=1))
    with suppress(sa.exc.IntegrityError):
        shop.session.commit()


@pytest.mark.parametrize(
    "use",
    [
        lock,
        count,
        update_no_row,
        delete_no_row,
        delete_no_row_and_lock,
        ignore_a_duplicate,
        insert_in_a_savepoint,
        fail_to_commit,
    ],
)
@each_database
def test_a_call_that_changes_nothing_needs_no_rollback(broker, shop, use):
    shop.session.add(shop.Item(n=1))
    shop.session.commit()
    assert run(broker, lambda _: use(shop), 2) == []
    assert shop.stored() == [1]


def write_unseen(shop):
    """Insert a row with a statement that does not look like a write."""
    hidden = "INSERT INTO item (n) VALUES (2)"
    statement = "SELECT f()"
    if shop.engine.dialect.name == "sqlite":
        sqlite = shop.session.connection().connection.dbapi_connection
        sqlite.create_function("f", 0, lambda: insert(sqlite, 2))
    elif shop.engine.dialect.name == "postgresql":
        with shop.engine.begin() as other:
            other.exec_driver_sql(f"CREATE FUNCTION f() RETURNS void LANGUAGE sql AS '{hidden}'")
    else:  # the server has no table for functions
        statement = f"BEGIN NOT ATOMIC {hidden}; END"
    shop.session.execute(sa.text(statement))


@pytest.mark.parametrize("way", ["function", "function and no row", "cursor", "savepoint"])
@each_database
def test_a_write_after_a_read_is_noticed(broker, shop, way):
    def handle(_):
        lock(shop)
        if way == "cursor":
            insert(shop.session.connection().connection, 2)
        elif way == "savepoint":
            shop.session.add(shop.Item(n=2))
            with shop.session.begin_nested() as savepoint:
                update_no_row(shop)
                savepoint.rollback()
        else:
            write_unseen(shop)
        if way == "function and no row":
            update_no_row(shop)

    with pytest.raises(InvalidArgument, match="uncommitted writes"):
        run(broker, handle, 1)
    assert shop.stored() == []


@each_database
def test_a_load_by_a_cursor_after_deleting_no_row_is_noticed(broker, shop):
    def handle(_):
        delete_no_row(shop)
        insert(shop.session.connection().connection, 2)

    with pytest.raises(InvalidArgument, match="uncommitted writes"):
        run(broker, handle, 1)


@pytest.mark.peers
@pytest.mark.parametrize("driver", ["pymysql"])
def test_a_query_that_groups_is_no_write_on_mysql(broker, shop, monkeypatch):
    def handle(_):
        shop.session.execute(sa.text("SELECT seq % 3 AS rest FROM seq_1_to_9 GROUP BY rest"))
        # On MySQL, the query alone raises the count of written rows.
        shop.session.connection().connection.cursor().execute("CREATE TEMPORARY TABLE t SELECT 1")

    count_as_mysql(monkeypatch)
    assert run(broker, handle, 1) == []


@pytest.mark.peers
@pytest.mark.parametrize("driver", ["pymysql"])
def test_a_sequences_next_value_is_no_write_on_mariadb(broker, shop):
    shop.session.execute(sa.text("CREATE SEQUENCE numbers NOCACHE"))
    shop.session.commit()
    next_value = sa.select(sa.Sequence("numbers").next_value())
    assert run(broker, lambda _: shop.session.scalar(next_value), 2) == []


@pytest.mark.peers
@pytest.mark.parametrize("driver", ["pymysql"])
def test_statements_decide_if_mariadb_logs_to_a_table(broker, shop, mariadb):
    def handle(record):
        shop.session.add(item := shop.Item(n=record.offset))
        shop.session.commit()
        assert item.n == record.offset  # it is read again
        if record.offset == 1:
            shop.session.execute(sa.delete(shop.Item))

    with mariadb.logging_to_a_table(), pytest.raises(InvalidArgument, match="uncommitted writes"):
        run(broker, handle, 2)
    assert shop.stored() == [0, 1]


def test_a_copy_of_the_sessions_connection_can_be_used(broker, shop):
    def handle(record):
        connection = copy.copy(shop.session.connection())  # as `execution_options` does in 1.4
        connection.execute(sa.insert(shop.Item).values(n=record.offset))
        shop.session.commit()

    assert run(broker, handle, 2) == []
    assert shop.stored() == [0, 1]


@pytest.mark.peers
@pytest.mark.parametrize("driver", ["psycopg"])
def test_a_statement_may_be_an_object_of_the_driver(broker, shop):
    from psycopg.sql import SQL, Identifier

    def handle(record):
        statement = SQL("INSERT INTO {} (n) VALUES ({})").format(Identifier("item"), record.offset)
        shop.session.connection().exec_driver_sql(statement)
        shop.session.commit()

    assert run(broker, handle, 2) == []
    assert shop.stored() == [0, 1]


@each_database
def test_a_connection_in_g_may_lock_a_row_after_an_earlier_calls_write(broker, shop):
    def handle(record):
        if record.offset == 0:
            insert(g.db, 1)
            g.db.commit()
        elif shop.engine.dialect.name == "sqlite":
            g.db.execute("BEGIN IMMEDIATE")
        else:
            g.db.cursor().execute("SELECT * FROM item FOR UPDATE")

    with closing(shop.connect()) as g.db:
        assert run(broker, handle, 2) == []


@pytest.mark.parametrize("driver", ["psycopg"])
def test_a_read_costs_one_cheap_query(broker, shop, monkeypatch):
    queries, query = [], db_drivers._query
    monkeypatch.setattr(db_drivers, "_query", lambda *args: queries.append(args[1]) or query(*args))
    make_topic(broker.address, "t", 3)
    with consumer_of(broker.address, "t", group_id="g") as consumer:
        consumer.run(lambda _record: shop.session.get(shop.Item, 1), until_end=True)
    assert queries == [db_drivers._POSTGRESQL_ID] * 3


@each_database
def test_another_thread_may_be_in_a_listener_of_the_engine(broker, shop):
    is_in_listener, has_handled = threading.Event(), threading.Event()

    @sa.event.listens_for(shop.engine, "before_cursor_execute")
    def trace(*_):
        if not is_in_listener.is_set():
            is_in_listener.set()
            has_handled.wait(WAIT_TIMEOUT_S)

    def handle(record):
        with shop.session.begin_nested() as savepoint:  # only the statements show that it is undone
            shop.session.add(shop.Item(n=record.offset))
            shop.session.flush()
            savepoint.rollback()
        has_handled.set()

    with ThreadPoolExecutor() as pool:
        query = pool.submit(shop.stored)
        assert is_in_listener.wait(WAIT_TIMEOUT_S)
        assert run(broker, handle, 2) == []
    assert query.result() == []
