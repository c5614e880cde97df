"""`idempotent` with both stores, for blocking and asyncio handlers."""

import asyncio
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import msgspec
import pytest

from ringlog.client import Admin, BatchProducer, Consumer, Record
from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.envelope import Envelope
from ringlog.idempotency import MemoryStore, SQLiteStore, idempotent
from tests.fixtures.clients import make_topic, read
from tests.fixtures.waiting import WAIT_TIMEOUT_S

ORDER = Envelope(id="1", source="shop", type="sold")
OTHER = Envelope(id="2", source="shop", type="sold")


class Clock:
    now_ms = 0

    def __call__(self):
        return self.now_ms


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def database(tmp_path, clock):
    with SQLiteStore(tmp_path / "app.db", ttl_ms=1000, clock_ms=clock) as store:
        store.connection.execute("CREATE TABLE sales (id TEXT UNIQUE)")
        yield store


@pytest.fixture(params=["memory", "sqlite"])
def store(request, clock):
    if request.param == "memory":
        return MemoryStore(ttl_ms=1000, clock_ms=clock)
    return request.getfixturevalue("database")


@pytest.fixture(params=["blocking", "asyncio"])
def wrap(request):
    """Makes a function idempotent, as it is or as a coroutine function, for blocking callers."""

    def in_loop(store, handler, **options):
        @idempotent(store, **{"name": "test"} | options)
        async def handle(message):
            return handler(message)

        return lambda message: asyncio.run(handle(message))

    if request.param == "asyncio":
        return in_loop
    return lambda store, handler, **options: idempotent(store, **{"name": "test"} | options)(
        handler
    )


def sell(store, message):
    store.connection.execute("INSERT INTO sales VALUES (?)", (message.id,))


def sales(tmp_path):
    with closing(sqlite3.connect(tmp_path / "app.db")) as connection:
        return [row[0] for row in connection.execute("SELECT id FROM sales ORDER BY id")]


def test_duplicate_succeeds_without_running_until_its_id_expires(store, wrap, clock):
    seen = []
    handle = wrap(store, seen.append)
    assert handle(ORDER) is True
    clock.now_ms = 999
    assert [handle(ORDER), handle(OTHER)] == [True, True]
    assert seen == [ORDER, OTHER]
    clock.now_ms = 1000
    assert [handle(ORDER), handle(OTHER)] == [True, True]
    assert seen == [ORDER, OTHER, ORDER]


def test_failure_is_not_recorded(store, wrap):
    outcomes = [lambda: False, lambda: 1 / 0, lambda: None]
    handle = wrap(store, lambda _: outcomes.pop(0)(), name="flaky")
    assert handle(ORDER) is False
    with pytest.raises(ZeroDivisionError):
        handle(ORDER)
    assert [handle(ORDER), handle(ORDER)] == [True, True]
    assert not outcomes


def test_concurrent_duplicates_wait_for_the_outcome_of_the_first(store, wrap):
    calls, arrived = [], threading.Barrier(8)

    def fail_once(message):
        calls.append(message)
        threading.Event().wait(0.02)  # lets the other threads overtake, if they can
        return len(calls) > 1

    def deliver(message):
        arrived.wait(WAIT_TIMEOUT_S)
        return handle(message)

    handle = wrap(store, fail_once)
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(deliver, [ORDER] * 8)) == [False] + [True] * 7
    assert len(calls) == 2


def test_memory_store_runs_different_ids_concurrently():
    both = threading.Barrier(2)
    handle = idempotent(MemoryStore(), name="wait")(lambda _: both.wait(WAIT_TIMEOUT_S))
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(handle, [ORDER, OTHER])) == [True, True]


def test_default_ids(store):
    seen = []
    handle = idempotent(store, name="test")(seen.append)
    new = [
        ORDER,
        Envelope(id="1", source="till", type="sold"),
        Record("orders", 0, 1),
        Record("orders", 1, 1),
        Record("orders", 0, 1, timestamp=9),
    ]
    duplicates = [Record("orders", 0, 5, **ORDER.to_message()), Record("orders", 0, 1, attempt=2)]
    for message in new + duplicates:
        handle(message)
    assert seen == new


def test_handlers_share_ids_only_if_they_share_a_name(store):
    seen = []

    for call, name in [("bill", "one"), ("ship", "other"), ("bill", "same"), ("ship", "same")]:
        handle = idempotent(store, name=name, key=lambda _: 0)(seen.append)
        handle(call)
    assert seen == ["bill", "ship", "bill"]


class Webhook:
    def deliver(self, _message): ...

    __call__ = deliver


def closure_for(partner):
    def deliver(_message):
        partner.deliver(None)

    return deliver


@pytest.mark.parametrize(
    "handler",
    [lambda _: None, partial(print, "sold"), Webhook().deliver, Webhook(), closure_for(Webhook())],
)
def test_handler_without_a_name_of_its_own_must_be_given_one(handler):
    with pytest.raises(InvalidArgument, match="pass name="):
        idempotent(MemoryStore())(handler)
    assert idempotent(MemoryStore(), name="sales")(handler)(ORDER) is True


@pytest.mark.parametrize("message", [{"id": 1}, Record(value=b"no topic")])
def test_message_without_an_id_is_refused(message):
    with pytest.raises(InvalidArgument, match="has no id"):
        idempotent(MemoryStore())(print)(message)


def test_mistakes_are_explained(database, tmp_path):
    with pytest.raises(InvalidArgument, match="MemoryStore"):
        idempotent(print)
    with pytest.raises(InvalidArgument, match="ttl_ms"):
        MemoryStore(ttl_ms=0)
    with pytest.raises(RinglogError, match=r"cannot open .*missing"):
        SQLiteStore(tmp_path / "missing" / "app.db")
    with pytest.raises(InvalidArgument, match="never be awaited"):
        idempotent(database, name="sleep")(lambda _: asyncio.sleep(0))(ORDER)
    with pytest.raises(InvalidArgument, match="deadlock"):
        idempotent(database, name="outer")(idempotent(database, name="test")(print))(ORDER)


def test_writes_commit_and_roll_back_with_the_id(database, wrap, tmp_path):
    def handler(message):
        sell(database, message)
        return message is ORDER

    handle = wrap(database, handler)
    assert [handle(OTHER), handle(ORDER), handle(ORDER)] == [False, True, True]
    assert sales(tmp_path) == ["1"]


def test_handler_cannot_commit_its_writes_without_the_id(database, wrap, tmp_path):
    def handler(message):
        with database.connection:
            sell(database, message)

    with pytest.raises(sqlite3.DatabaseError, match="must not end its transaction"):
        wrap(database, handler)(ORDER)
    assert sales(tmp_path) == []


@pytest.mark.parametrize("statement", ["COMMIT", "END", "ROLLBACK"])
@pytest.mark.parametrize("between", ["own transaction", "own authorizer", "failed call"])
def test_handler_cannot_end_its_transaction_with_a_cached_statement(
    database, wrap, tmp_path, statement, between
):
    def handler(message):
        sell(database, message)
        database.connection.execute(statement)

    assert wrap(database, lambda _: between != "failed call")(OTHER) == (between != "failed call")
    if between == "own authorizer":
        database.connection.set_authorizer(lambda *_: sqlite3.SQLITE_OK)
    for _ in range(2):
        database.connection.execute("BEGIN")
        database.connection.execute(statement)
        with pytest.raises(sqlite3.DatabaseError, match="must not end its transaction"):
            wrap(database, handler)(ORDER)
    assert sales(tmp_path) == []


@pytest.mark.parametrize("key", ['"\\', "a\nb\u2028\0", "é😀", 0, 1.5, ("a", 2**70)])
def test_id_is_stored_as_the_json_of_name_and_key(database, key):
    seen = []
    handle = idempotent(database, name="n", key=lambda _: key)(seen.append)
    assert [handle(ORDER), handle(OTHER)] == [True, True]
    assert seen == [ORDER]
    stored = database.connection.execute("SELECT id FROM ringlog_processed_v1").fetchall()
    assert stored == [(msgspec.json.encode(["n", key]).decode(),)]


def test_swallowed_rollback_is_a_failure(database):
    def handler(message):
        sell(database, message)
        with pytest.raises(sqlite3.IntegrityError):
            database.connection.execute("INSERT OR ROLLBACK INTO sales VALUES ('1')")

    for _ in range(2):
        with pytest.raises(RinglogError, match="rolled back"):
            idempotent(database, name="test")(handler)(ORDER)


@pytest.mark.parametrize("turns", range(1, 6))
def test_cancellation_at_any_point_leaves_the_store_usable(database, tmp_path, turns):
    @idempotent(database, name="test")
    async def handle(message):
        sell(database, message)
        await asyncio.sleep(0)

    async def main():
        tasks = [asyncio.create_task(handle(one)) for one in (ORDER, OTHER, ORDER, OTHER)]
        for _ in range(turns):
            await asyncio.sleep(0.0005 * (turns - 1))
        tasks[1].cancel()
        tasks[0].cancel()
        return await asyncio.gather(*tasks, return_exceptions=True)

    assert asyncio.run(main())[2:] == [True, True]
    assert sales(tmp_path) == ["1", "2"]


def test_event_loop_runs_while_another_connection_holds_the_database(database, tmp_path):
    @idempotent(database, name="test")
    async def handle(message):
        sell(database, message)

    async def main(other):
        other.execute("BEGIN IMMEDIATE")
        asyncio.get_running_loop().call_later(0.05, other.rollback)
        return await handle(ORDER)

    with closing(sqlite3.connect(tmp_path / "app.db")) as other:
        assert asyncio.run(main(other)) is True


def test_crash_keeps_finished_work_and_discards_unfinished_work(database, tmp_path):
    program = """
import os
from ringlog.idempotency import SQLiteStore, idempotent
store = SQLiteStore("app.db")
@idempotent(store, name="sales", key=str)
def handle(number):
    store.connection.execute("INSERT INTO sales VALUES (?)", (number,))
    if number == "2":
        os._exit(9)
handle("1")
handle("2")
"""
    assert (
        subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=False).returncode == 9
    )
    assert sales(tmp_path) == ["1"]
    handle = idempotent(database, name="sales", key=lambda one: one.id)(partial(sell, database))
    assert [handle(ORDER), handle(OTHER)] == [True, True]
    assert sales(tmp_path) == ["1", "2"]


def test_reads_version_1_of_the_table_and_deletes_expired_rows(tmp_path):
    with closing(sqlite3.connect(tmp_path / "old.db")) as connection:
        connection.executescript("""
            CREATE TABLE ringlog_processed_v1 (id TEXT PRIMARY KEY, expires_ms INTEGER NOT NULL)
                WITHOUT ROWID;
            INSERT INTO ringlog_processed_v1 VALUES
                ('["sales",["shop","0"]]', 10),
                ('["sales",["shop","1"]]', 30),
                ('["sales",["orders",2,3,4]]', 30);
        """)
    seen = []
    with SQLiteStore(tmp_path / "old.db", clock_ms=lambda: 20) as store:
        for message in (ORDER, Record("orders", 2, 3, 4), OTHER):
            idempotent(store, name="sales")(seen.append)(message)
        assert store.connection.execute("SELECT count(*) FROM ringlog_processed_v1").fetchall() == [
            (3,)
        ]
    assert seen == [OTHER]


@pytest.mark.parametrize("call", ["nack", "reject"])
@pytest.mark.parametrize("form", ["record", "envelope", "thread", "asyncio"])
def test_a_record_that_its_handler_has_failed_is_handled_again(broker, database, call, form):
    calls = []

    def book(_message):
        database.connection.execute("INSERT INTO sales VALUES (?)", (len(calls),))
        if len(calls) == 1 and form == "thread":
            with ThreadPoolExecutor() as pool:
                pool.submit(getattr(consumer, call), calls[0]).result()
        elif len(calls) == 1:
            getattr(consumer, call)(calls[0])

    async def book_async(message):
        book(message)

    def handle(record):
        calls.append(record)
        if form == "asyncio":
            asyncio.run(idempotent(database, name="test")(book_async)(record))
        else:
            idempotent(database, name="test")(book)(ORDER if form == "envelope" else record)

    make_topic(broker.address, "t")
    with BatchProducer(broker.address) as producer:
        headers = [("ce_source", b"shop"), ("ce_id", b"1")] if form == "envelope" else []
        producer.send("t", b"1", headers=headers)
    with Consumer("t", group_id="g", bootstrap_servers=broker.address) as consumer:
        consumer.run(handle, until_end=True)
        if call == "reject":
            with Admin(broker.address) as admin:
                admin.redrive("t", "g")
            consumer.run(handle, until_end=True)
    handle(calls[-1])  # now it is a duplicate
    rows = database.connection.execute("SELECT id FROM sales ORDER BY id").fetchall()
    assert rows == ([("2",)] if call == "nack" else [("1",), ("2",)])


def test_failing_another_record_does_not_undo_the_call(broker, store):
    make_topic(broker.address, "t", 2)
    with Consumer("t", group_id="g", bootstrap_servers=broker.address) as consumer:
        first, second = read(consumer, 2)
        assert idempotent(store, name="n")(lambda _: consumer.nack(first))(second)
