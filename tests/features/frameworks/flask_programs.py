"""The programs of `handler_programs` that use Flask."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import copy_context

import psycopg
import sqlalchemy as sa
from flask import Flask, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from tests.features.frameworks.handler_programs import (
    INSERT,
    fail_once,
    program,
    run,
    run_async,
    run_programs,
    url,
)

app = Flask("shop")
app.config["SQLALCHEMY_DATABASE_URI"] = url.replace("://", "+psycopg://")
db = SQLAlchemy(app)
with app.app_context():
    engine = db.engine
scoped = scoped_session(sessionmaker(engine))
app.teardown_appcontext(lambda _: scoped.remove())


class Item(db.Model):
    n = db.Column(db.Integer, primary_key=True)


def commit_each(session, *, then=lambda: None):
    def handle(record):
        session.add(Item(n=record.offset))
        session.flush()
        fail_once(record)
        session.commit()
        then()

    return handle


def commit_after_run(session, write):
    def handle(record):
        fail_once(record)
        write(record.offset)

    run(handle)
    session.commit()


def read():
    db.session.query(Item).count()


@program
def flask_context_for_each_call():
    def handle(record):
        with app.app_context():
            commit_each(db.session)(record)

    read()
    run(handle)


@program
def flask_commit_each():
    run(commit_each(db.session))


@program
def flask_commit_each_in_threads():
    run(commit_each(db.session), 3)


@program
def flask_read_after_each_commit():
    run(commit_each(db.session, then=read))


@program
def flask_read_with_a_cte_after_each_commit():
    statement = sa.text("WITH counted AS (SELECT count(*) FROM item) SELECT * FROM counted")
    run(commit_each(db.session, then=lambda: db.session.execute(statement)))


@program
def flask_cte_that_writes_then_commit_after_run():
    insert = sa.text("WITH new AS (INSERT INTO item VALUES (:n) RETURNING n) SELECT n FROM new")
    commit_after_run(db.session, lambda n: db.session.scalar(insert, {"n": n}))


@program
def flask_handler_runs_an_event_loop():
    async def enrich():
        read()

    def handle(record):
        asyncio.run(enrich())
        commit_each(db.session)(record)

    run(handle)


@program
def flask_failed_statement_in_a_shared_session():
    session = db.session

    def divide(record):
        with ThreadPoolExecutor() as pool:
            pool.submit(copy_context().run, read).result()
        session.execute(sa.text(f"SELECT 1 / {record.offset}"))
        session.add(Item(n=record.offset))
        session.commit()

    run(divide)


@program
def flask_set_local_after_each_commit():
    statement = sa.text("SET LOCAL statement_timeout = 60000")
    run(commit_each(db.session, then=lambda: db.session.execute(statement)))


@program
def flask_failed_statement():
    def divide(record):
        db.session.execute(sa.text(f"SELECT 1 / {record.offset}"))
        db.session.add(Item(n=record.offset))
        db.session.commit()

    read()
    run(divide)


@program
def flask_commit_after_run():
    commit_after_run(db.session, lambda n: db.session.add(Item(n=n)))


@program
def flask_returning_then_commit_after_run():
    insert = sa.text("INSERT INTO item VALUES (:n) RETURNING n")
    commit_after_run(db.session, lambda n: db.session.scalar(insert, {"n": n}))


@program
def flask_function_then_commit_after_run():
    commit_after_run(db.session, lambda n: db.session.execute(sa.select(sa.func.store(n))))


@program
def flask_copy_then_commit_after_run():
    def copy(n):
        read()
        with db.session.connection().connection.cursor().copy("COPY item FROM STDIN") as rows:
            rows.write_row([n])

    commit_after_run(db.session, copy)


@program
def flask_raw_cursor_then_a_failed_flush():
    def handle(record):
        if record.offset < 5:
            db.session.connection().connection.cursor().execute(INSERT, [record.offset])
        else:
            commit_each(db.session)(record)

    run(handle)


@program
def flask_raw_cursor_then_a_failed_add():
    def handle(record):
        if record.offset < 5:
            db.session.connection().connection.cursor().execute(INSERT, [record.offset])
        else:
            db.session.add(Item(n=record.offset))
            fail_once(record)
            db.session.commit()

    run(handle)


@program
def flask_row_lock_then_an_early_return():
    def handle(record):
        db.session.execute(sa.select(Item).with_for_update()).all()
        if record.offset not in (3, 4):
            commit_each(db.session)(record)

    run(handle)


@program
def flask_commented_read_after_each_commit():
    statement = sa.text("-- the total\nSELECT count(*) FROM item")
    run(commit_each(db.session, then=lambda: db.session.execute(statement)))


@program
def flask_copy_after_a_read():
    def handle(record):
        with db.session.connection().connection.cursor().copy("COPY item FROM STDIN") as rows:
            rows.write_row([record.offset])
        fail_once(record)
        db.session.commit()
        read()

    run(handle)


@program
def flask_row_lock_and_raw_write_then_commit_after_run():
    def write(n):
        db.session.execute(sa.select(Item).with_for_update()).all()
        db.session.connection().connection.cursor().execute(INSERT, [n])

    commit_after_run(db.session, write)


@program
def flask_function_fails_between_uncommitted_calls():
    def handle(record):
        db.session.execute(sa.select(sa.func.store(record.offset)))
        fail_once(record)

    run(handle)
    db.session.commit()


@program
def flask_driver_commits_the_earlier_calls():
    def handle(record):
        connection = db.session.connection().connection
        if record.offset in (2, 5):
            connection.commit()
        connection.cursor().execute(INSERT, [record.offset])
        fail_once(record)

    run(handle)
    db.session.commit()


@program
def flask_drivers_transaction_block():
    def handle(record):
        connection = db.session.connection().connection
        with connection.transaction():  # inside a transaction, this would not commit
            connection.execute(INSERT, [record.offset])
            fail_once(record)

    run(handle)


@program
def flask_driver_streams_across_calls():
    def numbers():
        cursor = db.session.connection().connection.cursor()
        yield from cursor.stream("SELECT generate_series(0, 9)")

    def handle(record):
        fail_once(record)
        with engine.begin() as connection:
            connection.exec_driver_sql(INSERT, tuple(next(stream)))

    with closing(numbers()) as stream:
        run(handle)


@program
def flask_scoped_session_commit_each():
    run(commit_each(scoped))


@program
def flask_scoped_session_commit_every_ten():
    calls = []

    def handle(record):
        fail_once(record)
        scoped.add(Item(n=record.offset))
        calls.append(record)
        if len(calls) == 10:
            scoped.commit()

    run(handle)


@program
def flask_session_inside_the_callers_transaction():
    def handle(record):
        session.query(Item).count()
        fail_once(record)
        session.add(Item(n=record.offset))
        session.commit()

    with engine.begin() as connection:
        session = Session(connection)
        run(handle)


@program
def flask_connection_in_g_commit_after_run():
    with closing(psycopg.connect(url)) as g.db:
        commit_after_run(g.db, lambda n: g.db.execute(INSERT, [n]))


@program
def flask_connection_in_g_commit_each():
    def handle(record):
        g.db.execute(INSERT, [record.offset])
        fail_once(record)
        g.db.commit()

    with closing(psycopg.connect(url)) as g.db:
        run(handle)


@program
def flask_another_thread_joins_the_transaction():
    session = Session(engine)

    def handle(record):
        if record.attempt == 1:
            session.query(Item).count()
            writer = threading.Thread(target=session.add, args=[Item(n=record.offset)])
            writer.start()
            writer.join()
        fail_once(record)
        session.commit()

    run(handle)


@program
def flask_another_thread_writes_on_a_raw_cursor():
    session = Session(engine)

    def insert(n):
        session.connection().connection.cursor().execute(INSERT, [n])

    def handle(record):
        if record.attempt == 1:
            with ThreadPoolExecutor() as pool:
                pool.submit(session.commit).result()
                session.query(Item).count()
                pool.submit(insert, record.offset).result()
        fail_once(record)
        session.commit()

    run(handle)


@program
def flask_async_commit_each():
    asyncio.run(run_async(commit_each(db.session)))


@program
def flask_async_failure_beside_another_consumer():
    async def main():
        added = asyncio.Event()
        retried = asyncio.Event()

        async def store(record):
            db.session.add(Item(n=record.offset))
            added.set()
            await retried.wait()
            db.session.commit()

        async def mail(record):
            await added.wait()
            fail_once(record)
            if record.attempt == 2:
                retried.set()

        await asyncio.gather(run_async(store), run_async(mail, suffix="-mail"))

    asyncio.run(main())


run_programs(app.app_context)
