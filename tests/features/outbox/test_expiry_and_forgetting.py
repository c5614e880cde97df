"""How the stores of `idempotent` write, expire and forget ids."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from ringlog.client import InvalidArgument, Record
from ringlog.client.runtime import skip_counts
from ringlog.idempotency import MemoryStore, idempotent
from ringlog.sqlalchemy import AsyncSQLAlchemyStore, SQLAlchemyStore
from tests.features.outbox.shop import Base
from tests.features.outbox.test_idempotent_batches import INSERT, batch, table
from tests.fixtures.processes import environment, ringlog

__all__ = ["table"]

pytestmark = pytest.mark.cluster

MARIADB = pytest.param("mariadb", marks=pytest.mark.peers)
SERVERS = pytest.mark.parametrize("database_url", ["postgresql", MARIADB], indirect=True)
RECORD = Record(topic="orders", offset=1)


def count_ids(shop):
    return shop.sql("SELECT count(*) FROM ringlog_processed")[0]


@SERVERS
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
@pytest.mark.parametrize("has_snapshots", [False, True])
def test_six_consumers_expire_ids_without_a_conflict(shop, level, has_snapshots, caplog):
    engine = sa.create_engine(shop.url, isolation_level=level, pool_size=6)
    if engine.dialect.name == "mariadb":
        setting = f"SET innodb_snapshot_isolation = {has_snapshots:d}"
        sa.event.listen(engine, "connect", lambda driver, _: driver.query(setting))
    elif has_snapshots:
        pytest.skip("that setting is MariaDB's")
    shop.sql("CREATE TABLE seen (n INTEGER)")
    first_day = SQLAlchemyStore(shop.sessions, Base.metadata, clock_ms=lambda: 0)
    idempotent(first_day, name="book")(len)(batch(*range(-7_200, 0)))
    together = threading.Barrier(6)

    def consume(number):
        store = SQLAlchemyStore(sessionmaker(engine), Base.metadata)

        @idempotent(store, name="book")
        def book(records):
            store.session.execute(sa.text("SELECT * FROM account")).all()
            together.wait(20)
            store.session.execute(sa.text(INSERT), {"n": len(records)})

        for first in range(600 * number, 600 * number + 600, 200):
            assert book(batch(*range(first, first + 200)))

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(consume, range(6)))
    engine.dispose()
    assert sum(shop.sql("SELECT n FROM seen")) == 3_600
    assert count_ids(shop) < 7_200
    assert "cannot delete" not in caplog.text


@SERVERS
def test_id_is_written_once_and_expiry_follows_the_commit(shop, caplog):
    steps = []

    def note(_connection, _cursor, statement, *_):
        if "SKIP LOCKED" in statement:
            steps.append("expiry")
            raise TimeoutError
        if statement.startswith("INSERT") and "VALUES" in statement:
            steps.append("INSERT")
        elif statement.startswith(("UPDATE", "DELETE")):
            steps.append("change")

    sa.event.listen(shop.engine, "before_cursor_execute", note)
    sa.event.listen(shop.engine, "commit", lambda _: steps.append("commit"))
    assert idempotent(shop.store, name="book")(len)(batch(0, 1))
    assert steps == ["commit", "INSERT", "commit", "expiry", "expiry"]
    assert "cannot delete expired ids" in caplog.text
    assert count_ids(shop) == 2


@SERVERS
@pytest.mark.parametrize("statement", ["COMMIT", "CREATE TABLE IF NOT EXISTS seen (n INTEGER)"])
def test_statement_that_commits_does_not_record_the_id(shop, statement):
    results = [False, True]

    @idempotent(shop.store, name="book")
    def book(_record):
        shop.store.session.execute(sa.text(statement))
        return results.pop(0)

    assert [book(RECORD), book(RECORD), book(RECORD)] == [False, True, True]
    assert results == []


@SERVERS
def test_transaction_of_the_caller_keeps_no_failed_id_and_expires_nothing(shop):
    old = SQLAlchemyStore(shop.sessions, Base.metadata, clock_ms=lambda: 0)
    idempotent(old, name="old")(len)(batch(0, 1, 2))
    results = [False, True]
    with shop.engine.connect() as connection:
        store = SQLAlchemyStore(sessionmaker(connection), Base.metadata)
        book = idempotent(store, name="book")(lambda _: results.pop(0))
        connection.begin()
        assert [book(RECORD), book(RECORD), book(RECORD)] == [False, True, True]
        connection.rollback()
    assert (results, count_ids(shop)) == ([], 0)


def check_forgetting(store):
    seen = {name: [] for name in ("a", "ab", 'a",')}
    handlers = {name: idempotent(store, name=name)(calls.extend) for name, calls in seen.items()}
    for rounds in (1, 2, 3):
        for handler in 2 * [*handlers.values()]:
            handler(batch(0))
        assert [len(calls) for calls in seen.values()] == [rounds, 1, 1]
        idempotent(store, name="a")(len).forget()


def test_forgetting_concerns_one_handler(table):
    check_forgetting(table.store)


def test_forgetting_in_memory():
    check_forgetting(MemoryStore())


@pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
def test_async_store_expires_and_forgets(shop):
    old = SQLAlchemyStore(shop.sessions, Base.metadata, clock_ms=lambda: 0)
    idempotent(old, name="old")(len)(batch(0, 1, 2))
    engine = create_async_engine(shop.async_url)
    seen = []

    @idempotent(AsyncSQLAlchemyStore(async_sessionmaker(engine), Base.metadata), name="book")
    async def book(record):
        seen.append(record)

    async def main():
        await book(RECORD)
        assert count_ids(shop) == 1
        await book.forget()
        await book(RECORD)
        await book(RECORD)
        await engine.dispose()

    asyncio.run(main())
    assert len(seen) == 2


def test_scripts_have_their_own_ids_and_keep_those_of_main(table, monkeypatch):
    def handler_in(file):
        script = ModuleType("__main__")
        script.__file__ = file
        script.seen = []
        exec("def handle(records): seen.extend(one.offset for one in records)", vars(script))
        with monkeypatch.context() as patch:
            patch.setitem(sys.modules, "__main__", script)
            return idempotent(table.store)(script.handle), script.seen

    idempotent(table.store, name="__main__.handle")(len)(batch(0))
    for file in ("invoices.py", "shipments.py"):
        handle, seen = handler_in(file)
        assert handle(batch(0, 1))
        assert handle(batch(0, 1))
        assert seen == [1]
    handle.forget()
    handle(batch(0, 1))
    assert seen == [1, 0, 1]
    with pytest.raises(InvalidArgument, match=r"name='__main__\.handle' keeps the ids"):
        handler_in(None)


def test_skips_are_counted_and_a_long_series_is_logged(caplog):
    before = skip_counts.totals.skipped
    results = [True, False, True]
    book = idempotent(MemoryStore(), name="book")(lambda _: results.pop(0))
    for size in (100, 101, 101):
        book(batch(*range(size)))
    assert (skip_counts.totals.skipped - before, caplog.text) == (100, "")
    for _ in range(2):
        book(batch(*range(101)))
    assert caplog.text.count("call forget()") == 1


TOTALS = """
from ringlog.idempotency import SQLiteStore, idempotent

@idempotent(SQLiteStore(__file__ + ".db"), name="totals")
def add_up(numbers: list[int]):
    print(sum(numbers))
"""


def test_worker_says_that_it_has_skipped_and_how_to_rebuild(local, tmp_path):
    (tmp_path / "totals.py").write_text(TOTALS)
    shell = environment(PYTHONPATH=str(tmp_path))
    words = ("worker", "totals:add_up", "--topic=orders", "--batch=9", "--until-end")
    local.produce("orders", "1", "2")
    first, again = (
        ringlog(*words, "--group", group, "-b", local.address, shell=shell) for group in "ab"
    )
    assert (first.stdout, again.stdout) == (b"3\n", b"")
    assert b"skipped" not in first.stderr
    assert b"call forget()" in again.stderr
    assert b"skipped 2 records as already processed" in again.stderr.splitlines()[-1]
