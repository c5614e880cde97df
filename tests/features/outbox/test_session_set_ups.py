"""`send` and the stores with other drivers' row counts, autocommit, scopes and several binds."""

import asyncio
import sqlite3
from contextlib import closing, suppress

import flask
import pytest
import sqlalchemy as sa
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from ringlog.client import AsyncConsumer, Consumer, InvalidArgument, Record, RinglogError
from ringlog.idempotency import idempotent
from ringlog.sqlalchemy import AsyncOutbox, AsyncSQLAlchemyStore, SQLAlchemyStore
from tests.features.outbox.shop import Account, Base, Shop, outbox
from tests.fixtures.mariadb import count_as_mysql

RECORD = Record(topic="orders", offset=1)


def accounts(shop):
    return shop.sql("SELECT id FROM account ORDER BY id")


def processed(shop):
    return len(shop.sql("SELECT id FROM ringlog_processed WHERE expires_ms > 0"))


def check_store_on(shop, engine):
    """New, repeated and expired ids, and a rollback that SQLAlchemy does not know of."""
    now_ms = [1_000]
    store = SQLAlchemyStore(
        sessionmaker(engine), Base.metadata, ttl_ms=10, clock_ms=lambda: now_ms[0]
    )
    losing = []

    @idempotent(store, name="test")
    def book(record):
        store.session.add(Account(id=now_ms[0] + record.offset))
        store.session.flush()
        if losing:
            losing.pop()
            store.session.connection().connection.rollback()  # as after a deadlock

    for offset in (1, 2, 1):
        assert book(Record(topic="orders", offset=offset))
    now_ms[0] += 10
    losing.append(True)
    with pytest.raises(RinglogError, match="was rolled back"):
        book(RECORD)
    assert [book(RECORD), book(RECORD)] == [True, True]
    assert accounts(shop) == [1_001, 1_002, 1_011]
    engine.dispose()


@pytest.mark.peers
@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
def test_store_on_mariadb_without_found_rows(shop):
    import pymysql

    url = shop.engine.url
    place = {"host": url.host, "port": url.port, "user": url.username, "database": url.database}
    engine = sa.create_engine("mysql+pymysql://", creator=lambda: pymysql.connect(**place))
    check_store_on(shop, engine)


def test_store_with_a_driver_that_counts_no_rows(small_shop):
    class Cursor(sqlite3.Cursor):
        rowcount = -1

    class Connection(sqlite3.Connection):
        def cursor(self):
            return super().cursor(Cursor)

    engine = sa.create_engine(small_shop.url, connect_args={"factory": Connection})
    check_store_on(small_shop, engine)


@pytest.mark.parametrize("how", ["option", "driver"])
def test_autocommit_is_refused_before_any_write(shop, how):
    hidden = {"isolation_level": None} if "sqlite" in shop.url else {"autocommit": True}
    options = {"isolation_level": "AUTOCOMMIT"} if how == "option" else {"connect_args": hidden}
    engine = sa.create_engine(shop.url, **options)
    store = SQLAlchemyStore(sessionmaker(engine), Base.metadata)
    with pytest.raises(InvalidArgument, match="has autocommit"):
        idempotent(store, name="book")(lambda _: pytest.fail("it was called"))(RECORD)
    with Session(engine) as session:
        session.add(Account(id=1))
        with pytest.raises(InvalidArgument, match="published even after a rollback"):
            outbox.send(session, "orders", 1)
    assert (shop.sql("SELECT id FROM ringlog_processed"), accounts(shop)) == ([], [])

    remedy = engine.execution_options(isolation_level="SERIALIZABLE")
    with remedy.connect() as connection:
        outbox.send(connection, "rolled-back", 1)
    assert shop.waiting() == []
    engine.dispose()


@pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)
def test_autocommit_of_async_drivers(shop):
    async def send(topic, **options):
        engine = create_async_engine(shop.async_url, **options)
        try:
            async with engine.begin() as connection:
                await AsyncOutbox(Base.metadata).send(connection, topic, 1)
        finally:
            await engine.dispose()

    asyncio.run(send("right"))
    with pytest.raises(InvalidArgument, match="has autocommit"):
        asyncio.run(send("wrong", isolation_level="AUTOCOMMIT"))
    assert shop.waiting() == ["right"]


@pytest.mark.parametrize("is_async", [False, True])
def test_store_with_autocommit_ends_the_run_and_uses_no_attempt(small_shop, local, is_async):
    local.produce("orders", "one")
    settings = {"group_id": "g", "max_attempts": 1}

    async def run_async():
        engine = create_async_engine(small_shop.async_url, isolation_level="AUTOCOMMIT")
        store = AsyncSQLAlchemyStore(async_sessionmaker(engine), Base.metadata)
        try:
            async with AsyncConsumer("orders", **settings) as consumer:
                await consumer.run(idempotent(store, name="a")(asyncio.sleep), until_end=True)
        finally:
            await engine.dispose()

    def run():
        engine = small_shop.engine.execution_options(isolation_level="AUTOCOMMIT")
        store = SQLAlchemyStore(sessionmaker(engine), Base.metadata)
        with Consumer("orders", **settings) as consumer:
            consumer.run(idempotent(store, name="a")(lambda _: None), until_end=True)

    with pytest.raises(InvalidArgument, match="has autocommit"):
        asyncio.run(run_async()) if is_async else run()
    attempts = []
    with Consumer("orders", **settings) as consumer:
        consumer.run(lambda record: attempts.append(record.attempt), until_end=True)
    assert attempts == [1]


@pytest.fixture
def in_flask(small_shop):
    """Returns an idempotent handler that calls `use` in a context of its own, and then `after`."""
    app = flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = small_shop.url
    db = SQLAlchemy(app)
    store = SQLAlchemyStore(db.session, Base.metadata)
    small_shop.sql("INSERT INTO account VALUES (1, 0)")

    def handler(use, after=lambda *_: None):
        @idempotent(store, name="book")
        def book(_record):
            held = db.session.get(Account, 1)
            with app.app_context():
                result = use(db.session)
            after(db.session, result)
            return held is not None

        return book

    with app.app_context():
        yield handler
        db.engine.dispose()


def load(session):
    return session.get(Account, 1)


def change(session):
    (account := load(session)).version = 5
    return account


@pytest.mark.parametrize(
    "write",
    [
        lambda session: session.add(Account(id=2)),
        lambda session: setattr(session.get(Account, 1), "version", 1),
        lambda session: session.delete(session.get(Account, 1)),
        change,
        lambda session: change(session) and session.commit(),
    ],
)
def test_write_in_a_nested_context_fails_the_call(in_flask, small_shop, write):
    with pytest.raises(InvalidArgument, match=r"another session.*store\.session"):
        in_flask(write)(RECORD)
    assert small_shop.sql("SELECT version FROM account") == [0]
    assert processed(small_shop) == 0


def test_nested_context_may_read(in_flask, small_shop):
    assert in_flask(lambda session: session.get(Account, 1))(RECORD)
    assert processed(small_shop) == 1


def copy(session):
    with session.connection().connection.cursor().copy("COPY account FROM STDIN") as rows:
        rows.write_row((2, 0))


def copy_and_commit(session):
    copy(session)
    session.commit()


def load_and_commit(session):
    load(session)
    session.commit()


def swallow_a_failure(session):
    with suppress(sa.exc.DataError):
        session.execute(sa.text("SELECT 1 / 0"))


BOOK = "CREATE FUNCTION book() RETURNS void AS 'INSERT INTO account VALUES (2, 0)' LANGUAGE sql"


@pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
@pytest.mark.parametrize(
    ("use", "is_write"),
    [
        (copy, True),
        (copy_and_commit, True),
        (load_and_commit, False),
        (lambda session: session.execute(sa.text("SELECT book()")), True),
        (load, False),
        (swallow_a_failure, False),
    ],
)
def test_postgresql_tells_of_a_hidden_write_in_a_nested_context(shop, use, is_write):
    shop.sql(BOOK)
    assert_judged(shop, use, is_write)


def insert_raw(session):
    load(session)
    session.connection().connection.cursor().execute("INSERT INTO account VALUES (2, 0)")


def next_value(session):
    assert session.scalar(sa.select(sa.Sequence("numbers").next_value())) >= 1


def select(statement):
    return lambda session: session.execute(sa.text(statement))


@pytest.mark.peers
@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
@pytest.mark.parametrize(
    ("use", "is_write"),
    [
        (insert_raw, True),
        (lambda session: insert_raw(session) or session.commit(), True),
        (select("BEGIN NOT ATOMIC INSERT INTO account VALUES (2, 0); END"), True),
        (load_and_commit, False),
        (select("SELECT * FROM account FOR UPDATE"), False),
        (select("SELECT seq % 3 AS rest, count(*) FROM seq_1_to_9 GROUP BY rest"), False),
        (next_value, False),
        (select("SELECT NEXT VALUE FOR numbers"), False),
        (lambda session: insert_raw(session) or next_value(session), True),
        (lambda session: next_value(session) or insert_raw(session), True),
    ],
)
def test_mariadb_tells_of_a_hidden_write_in_a_nested_context(shop, use, is_write):
    shop.sql("CREATE SEQUENCE numbers NOCACHE")
    assert_judged(shop, use, is_write)


@pytest.mark.peers
@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
def test_a_read_that_is_logged_to_a_table_is_no_write(shop, mariadb):
    with mariadb.logging_to_a_table():
        assert_judged(shop, load, is_write=False)


def group_as_on_mysql(session):
    """Raise both counters, as the `GROUP BY` alone does on MySQL."""
    session.execute(sa.text("SELECT seq % 3 AS rest, count(*) FROM seq_1_to_9 GROUP BY rest"))
    session.connection().connection.cursor().execute("CREATE TEMPORARY TABLE rests SELECT 1")


@pytest.mark.peers
@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
def test_rows_of_a_querys_temporary_table_are_no_write_on_mysql(shop, monkeypatch):
    count_as_mysql(monkeypatch)
    assert_judged(shop, group_as_on_mysql, is_write=False)


def assert_judged(shop, use, is_write):
    app = flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = shop.url
    db = SQLAlchemy(app)

    @idempotent(SQLAlchemyStore(db.session, Base.metadata), name="book")
    def book(_record):
        with app.app_context():
            use(db.session)

    with app.app_context():
        if is_write:
            with pytest.raises(InvalidArgument, match="another session"):
                book(RECORD)
        else:
            assert book(RECORD)
        db.engine.dispose()
    assert (accounts(shop), processed(shop)) == ([], 0 if is_write else 1)


@pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
def test_child_task_may_read_but_not_call_a_function_that_writes(shop):
    shop.sql(BOOK)
    engine = create_async_engine(shop.async_url)
    scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

    async def select(what):
        await scoped.execute(sa.text(f"SELECT {what}"))
        await scoped.remove()

    @idempotent(AsyncSQLAlchemyStore(scoped, Base.metadata), name="test")
    async def book(record):
        await asyncio.create_task(select("book()" if record is RECORD else "1"))

    async def main():
        with pytest.raises(InvalidArgument, match="another session"):
            await book(RECORD)
        assert await book(Record(topic="orders", offset=2))
        await engine.dispose()

    asyncio.run(main())
    assert (accounts(shop), processed(shop)) == ([], 1)


def change_and_merge(session, account):
    account.version = 5
    session.merge(account)


def add_in_place_of_own(session, account):
    session.expunge_all()
    session.add(account)


@pytest.mark.parametrize(
    ("use", "after", "version"),
    [
        (load, change_and_merge, 5),
        (change, lambda session, account: session.merge(account), 5),
        (change, add_in_place_of_own, 5),
        (load, lambda _, account: setattr(account, "version", 5), 0),
        (lambda session: setattr(load(session), "version", 0), lambda *_: None, 0),
    ],
)
def test_object_of_a_nested_context_that_loses_no_write(in_flask, small_shop, use, after, version):
    assert in_flask(use, after)(RECORD)
    assert small_shop.sql("SELECT version FROM account") == [version]
    assert processed(small_shop) == 1


def test_nested_context_may_roll_back(in_flask, small_shop):
    assert in_flask(lambda session: change(session) and session.rollback())(RECORD)
    assert processed(small_shop) == 1


@pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
def test_running_task_fails_the_call_and_cannot_commit_later(shop):
    engine = create_async_engine(shop.async_url)
    scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
    store = AsyncSQLAlchemyStore(scoped, Base.metadata)
    has_written = asyncio.Event()
    has_returned = asyncio.Event()
    tasks = []

    async def save():
        await scoped.execute(sa.insert(Account).values(id=2))
        has_written.set()
        await has_returned.wait()
        with pytest.raises(InvalidArgument, match="another session"):
            await scoped.commit()
        await scoped.remove()

    @idempotent(store, name="test")
    async def book(_record):
        tasks.append(asyncio.create_task(save()))
        await has_written.wait()

    async def main():
        with pytest.raises(InvalidArgument, match="another session"):
            await book(RECORD)
        has_returned.set()
        await tasks[0]
        await engine.dispose()

    asyncio.run(main())
    assert (accounts(shop), processed(shop)) == ([], 0)


def test_finished_task_that_leaves_its_session_open_fails_the_call(small_shop):
    engine = create_async_engine(small_shop.async_url)
    scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

    async def save():
        scoped.add(Account(id=1))

    @idempotent(AsyncSQLAlchemyStore(scoped, Base.metadata), name="test")
    async def book(_record):
        await asyncio.create_task(save())

    async def main():
        with pytest.raises(InvalidArgument, match="another session"):
            await book(RECORD)
        await engine.dispose()

    asyncio.run(main())
    assert processed(small_shop) == 0


def test_session_with_one_bind_gets_no_listener_for_its_statements(small_shop):
    with small_shop.sessions() as session:
        assert not session.connection().dispatch.after_cursor_execute


@pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
def test_child_task_may_not_write_to_its_own_session(shop):
    engine = create_async_engine(shop.async_url)
    scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
    store = AsyncSQLAlchemyStore(scoped, Base.metadata)

    async def save(number):
        try:
            await scoped.execute(sa.text(f"INSERT INTO account VALUES ({number}, 0)"))
            if number == 2:
                await scoped.commit()
        finally:
            await scoped.remove()

    @idempotent(store, name="test")
    async def book(record):
        await asyncio.create_task(save(record.offset))

    async def main():
        with pytest.raises(InvalidArgument, match="another session"):
            await book(RECORD)
        with pytest.raises(InvalidArgument, match="another session"):
            await book(Record(topic="orders", offset=2))
        await engine.dispose()

    asyncio.run(main())
    assert (accounts(shop), processed(shop)) == ([], 0)


def test_failed_flush_that_the_handler_swallows_is_not_a_success(small_shop):
    small_shop.sql("INSERT INTO account VALUES (1, 0)")

    @idempotent(small_shop.store, name="test")
    def book(_record):
        small_shop.store.session.add(Account(id=1))
        with suppress(sa.exc.IntegrityError):
            small_shop.store.session.flush()

    with pytest.raises(RinglogError, match="was rolled back"):
        book(RECORD)
    assert processed(small_shop) == 0


@pytest.fixture
def second(tmp_path):
    with closing(Shop(f"sqlite:///{tmp_path}/second.db")) as shop:
        yield shop


def test_writes_to_another_bind_are_refused(small_shop, second):
    sessions = sessionmaker(small_shop.engine, binds={Account: second.engine})
    with sessions.begin() as session:
        session.get(Account, 1)
        outbox.send(session, "orders", "after a read")
    session = sessions()
    outbox.send(session, "orders", "before a write")
    session.add(Account(id=1))
    with (
        session,
        pytest.raises(InvalidArgument, match=r"second\.db.*bind the table ringlog_outbox"),
    ):
        session.commit()
    store = SQLAlchemyStore(sessions, Base.metadata)
    with pytest.raises(InvalidArgument, match="bind the table ringlog_processed"):
        idempotent(store, name="book")(lambda _: store.session.add(Account(id=2)))(RECORD)
    assert (small_shop.waiting(), processed(small_shop), accounts(second)) == (["orders"], 0, [])


def test_session_that_reads_from_a_replica(small_shop, second):
    class Splitting(Session):
        def get_bind(self, mapper=None, clause=None, **_):
            return second.engine if isinstance(clause, sa.Select) else small_shop.engine

    store = SQLAlchemyStore(sessionmaker(class_=Splitting), Base.metadata)

    @idempotent(store, name="test")
    def book(_record):
        store.session.get(Account, 1)
        store.session.add(Account(id=1))
        outbox.send(store.session, "invoices", 1)

    assert [book(RECORD), book(RECORD)] == [True, True]
    assert (accounts(small_shop), processed(small_shop), processed(second)) == ([1], 1, 0)
