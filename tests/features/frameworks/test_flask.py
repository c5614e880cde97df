"""Handlers inside their caller's Flask context."""

import asyncio
import gc
import sqlite3
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest
import sqlalchemy
from flask import Flask, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import scoped_session, sessionmaker

from ringlog.client import Admin, AsyncConsumer, RejectRecord
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S


@pytest.fixture
def shop(tmp_path):
    """A Flask application with a table of orders, whose context is active."""
    app = Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/shop.db"
    database = SQLAlchemy(app)

    class Order(database.Model):
        id = database.Column(database.Integer, primary_key=True)

    def stored():
        with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
            return [number for (number,) in connection.execute('SELECT id FROM "order" ORDER BY 1')]

    with app.app_context():
        database.create_all()
        yield SimpleNamespace(app=app, database=database, Order=Order, stored=stored)
        database.session.close()
        database.engine.dispose()


def run(broker, handle, records, concurrency=1, max_attempts=1):
    """Run the handler, and return the numbers of the dead letters."""
    make_topic(broker.address, "t", records=records)
    with consumer_of(broker.address, "t", group_id="g", max_attempts=max_attempts) as consumer:
        consumer.run(handle, concurrency, until_end=True)
    with Admin(broker.address) as admin:
        return sorted(int(letter.record.value) for letter in admin.list_dead_letters("t", "g"))


def test_one_threads_rollback_keeps_anothers_row(broker, shop):
    session, together = shop.database.session, threading.Barrier(2, timeout=WAIT_TIMEOUT_S)

    def handle(record):
        if record.offset == 1:
            session.add(shop.Order(id=1))
        together.wait()
        if record.offset == 0:
            session.rollback()
        together.wait()
        if record.offset == 1:
            session.commit()

    make_topic(broker.address, "t", records=2)
    with consumer_of(broker.address, "t", group_id="g") as consumer:
        consumer.run(handle, 2, until_end=True)
    assert shop.stored() == [1]


@pytest.mark.parametrize("concurrency", [1, 3])
def test_a_failed_commit_fails_only_its_record(broker, shop, concurrency):
    session = shop.database.session
    session.execute(sqlalchemy.insert(shop.Order).values(id=2))
    session.commit()

    def handle(record):
        session.add(shop.Order(id=record.offset))
        session.commit()

    assert run(broker, handle, 20, concurrency) == [2]
    assert shop.stored() == list(range(20))


def test_the_next_call_does_not_commit_the_writes_of_a_rejected_record(broker, shop):
    def handle(record):
        shop.database.session.add(shop.Order(id=record.offset))
        if record.offset == 1:
            raise RejectRecord("no funds")
        shop.database.session.commit()

    assert run(broker, handle, 3) == [1]
    assert shop.stored() == [0, 2]


def write(shop, way, number):
    session = shop.database.session
    if way == "text":
        session.execute(sqlalchemy.text('INSERT INTO "order" VALUES (:id)'), {"id": number})
    elif way == "returning":
        session.scalar(sqlalchemy.insert(shop.Order).values(id=number).returning(shop.Order.id))
    elif way == "g":
        g.connection.execute('INSERT INTO "order" VALUES (?)', [number])
    else:
        session.add(shop.Order(id=number))
        if way == "flush":
            session.flush()


@pytest.mark.parametrize("way", ["add", "flush", "text", "returning", "g"])
def test_a_failed_call_keeps_the_uncommitted_writes_of_acked_records(
    broker, shop, tmp_path, caplog, way
):
    def handle(record):
        if record.offset in {2, 3}:
            raise RejectRecord("no funds")
        write(shop, way, record.offset)

    with closing(sqlite3.connect(tmp_path / "shop.db", check_same_thread=False)) as g.connection:
        assert run(broker, handle, 5) == [2, 3]
        g.connection.commit()
    shop.database.session.commit()
    assert shop.stored() == [0, 1, 4]
    assert caplog.text.count("was not rolled back") == 1


@pytest.mark.parametrize("kind", ["session", "driver without a status"])
def test_other_connections_in_g_keep_the_writes_of_acked_records(broker, shop, tmp_path, kind):
    def handle(record):
        if record.offset == 2:
            raise RejectRecord("no funds")
        insert = f'INSERT INTO "order" VALUES ({record.offset})'
        g.db.execute(sqlalchemy.text(insert) if kind == "session" else insert)

    with closing(sqlite3.connect(tmp_path / "shop.db", check_same_thread=False)) as raw:
        plain = SimpleNamespace(execute=raw.execute, commit=raw.commit, rollback=raw.rollback)
        g.db = sessionmaker(shop.database.engine)() if kind == "session" else plain
        assert run(broker, handle, 4) == [2]
        g.db.commit()
    assert shop.stored() == [0, 1, 3]


def test_a_session_in_g_is_rolled_back_after_a_failed_commit(broker, shop):
    def handle(record):
        g.db.add(shop.Order(id=max(1, record.offset)))
        g.db.commit()

    with sessionmaker(shop.database.engine)() as g.db:
        assert run(broker, handle, 4) == [1]
    assert shop.stored() == [1, 2, 3]


def test_a_failed_call_keeps_the_callers_uncommitted_writes(broker, shop):
    write(shop, "flush", 100)
    assert run(broker, lambda record: 1 / record.offset, 2) == [0]
    shop.database.session.commit()
    assert shop.stored() == [100]


@pytest.mark.parametrize(("commits", "stored"), [(True, [0, 2]), (False, [0, 1, 2])])
def test_an_async_handler_is_rolled_back_by_the_same_rule(broker, shop, commits, stored):
    async def handle(record):
        write(shop, "flush", record.offset)
        if record.offset == 1:
            raise RejectRecord("no funds")
        if commits:
            shop.database.session.commit()

    async def consume():
        async with AsyncConsumer("t", bootstrap_servers=broker.address, group_id="g") as consumer:
            await consumer.run(handle, until_end=True)

    make_topic(broker.address, "t", records=3)
    asyncio.run(consume())
    shop.database.session.commit()
    assert shop.stored() == stored


def test_a_transaction_that_has_only_read_is_rolled_back(broker, shop):
    def handle(record):
        write(shop, "flush", record.offset)
        assert record.offset != 1
        shop.database.session.commit()
        shop.database.session.execute(sqlalchemy.text('SELECT * FROM "order"')).all()

    assert run(broker, handle, 3) == [1]
    assert shop.stored() == [0, 2]


def test_a_read_is_no_write_where_the_application_begins_transactions(broker, shop):
    engine = shop.database.engine
    engine.dispose()
    sqlalchemy.event.listen(engine, "connect", lambda one, _: setattr(one, "isolation_level", None))
    sqlalchemy.event.listen(engine, "begin", lambda one: one.exec_driver_sql("BEGIN"))

    def handle(record):
        if record.offset != 1:
            write(shop, "flush", record.offset)
            assert record.offset != 2
            shop.database.session.commit()
        shop.database.session.query(shop.Order).count()

    assert run(broker, handle, 4) == [2]
    assert shop.stored() == [0, 3]


@pytest.mark.parametrize(("has_block", "stored"), [(False, []), (True, [0, 1, 2])])
def test_the_rollback_of_a_second_session_is_reported_once(broker, shop, caplog, has_block, stored):
    new_session = sessionmaker(shop.database.engine)

    def handle(record):
        if has_block:
            with new_session() as session, session.begin():
                session.add(shop.Order(id=record.offset))
        else:
            notes.add(shop.Order(id=record.offset))
        write(shop, "add", 100)
        raise RejectRecord("unknown customer")

    with new_session() as notes:
        assert run(broker, handle, 3) == [0, 1, 2]
        notes.commit()
    assert shop.stored() == stored
    assert caplog.text.count("rolled back in a session that is not Flask's") == (not has_block)


def test_a_forgotten_session_returns_its_connection(broker, shop):
    sessions = []

    def handle(record):
        if record.offset == 0:
            sessions.append(sessionmaker(shop.database.engine)())
            sessions[0].query(shop.Order).count()

    assert run(broker, handle, 2) == []
    sessions.clear()
    gc.collect()
    assert shop.database.engine.pool.checkedout() == 0


def test_writes_that_a_failed_flush_has_lost_are_reported(broker, shop, caplog):
    assert run(broker, lambda record: write(shop, "flush", max(1, record.offset)), 3) == [1]
    shop.database.session.commit()
    assert shop.stored() == [2]
    assert "its uncommitted writes are lost" in caplog.text


def test_a_single_thread_keeps_the_callers_objects_after_a_failure(broker, shop):
    session = shop.database.session
    g.first = shop.Order(id=100)
    session.add(g.first)
    session.commit()

    def handle(record):
        assert record.offset != 1
        session.add(shop.Order(id=g.first.id + 1 + record.offset))
        session.commit()

    assert run(broker, handle, 3) == [1]
    assert shop.stored() == [100, 101, 103]


def test_a_scoped_session_recovers_without_the_applications_teardown(broker, shop):
    session = scoped_session(sessionmaker(shop.database.engine))
    teardowns = []
    shop.app.teardown_appcontext(teardowns.append)

    def handle(record):
        session.add(shop.Order(id=max(1, record.offset)))
        session.commit()

    assert run(broker, handle, 4) == [1]
    assert teardowns == []
    assert shop.stored() == [1, 2, 3]


@pytest.mark.parametrize("is_disconnected", [False, True])
def test_a_connection_in_g_is_rolled_back_or_dropped(broker, shop, tmp_path, is_disconnected):
    @shop.app.teardown_appcontext
    def close(_):
        if (connection := g.get("connection")) is not None:
            connection.close()

    def handle(record):
        if "connection" not in g:
            g.connection = sqlite3.connect(tmp_path / "shop.db", check_same_thread=False)
        g.connection.execute('INSERT INTO "order" VALUES (?)', [record.offset])
        if record.offset == 1:
            if is_disconnected:
                g.connection.close()
            raise ValueError
        g.connection.commit()

    assert run(broker, handle, 3) == [1]
    assert shop.stored() == [0, 2]
