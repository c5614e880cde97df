"""`Outbox.send` and `AsyncOutbox.send`, as far as the consumer."""

import asyncio
import datetime
import decimal
import threading
import uuid

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from opentelemetry import baggage, context, propagate, trace
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import defer, registry

from ringlog._outbox.rows import MAX_ROW_BYTES
from ringlog.client import InvalidArgument, RecordTooLarge, SerializationFailed
from ringlog.client.tracing import process_span
from ringlog.sqlalchemy import AsyncOutbox, Outbox
from tests.features.outbox.shop import Account, Base, Process, outbox, relay_process
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster


def values(broker, topic="orders"):
    return [record.value for record in broker.records(topic)]


def test_committed_rows_arrive_once_and_others_never(shop, local):
    with shop.sessions.begin() as session:
        order = {"total": decimal.Decimal("1.50"), "day": datetime.date(2027, 1, 2)}
        headers = [("trace", b"\xff"), ("trace", None), ("ringlog.outbox_id", "of another")]
        outbox.send(session, "orders", order, key="anna", headers=headers)
        outbox.send(session, "orders", None, key=b"")
        outbox.send(session, "orders", b"\0raw", value_serializer=None)
    with shop.sessions() as session:
        outbox.send(session, "orders", "rolled back")
    shop.drain(local.address)
    shop.drain(local.address)
    first, tombstone, raw = local.records("orders")
    assert (first.key, first.value) == (b"anna", b'{"total":"1.50","day":"2027-01-02"}')
    assert list(first.headers[:2]) == headers[:2]
    assert [name for name, _ in first.headers[2:]] == ["ringlog.outbox_id", "ringlog.outbox_sent"]
    assert uuid.UUID(first.headers[2][1].decode()).version == 4
    assert (tombstone.key, tombstone.value, raw.key, raw.value) == (b"", None, None, b"\0raw")
    assert shop.waiting() == []


def test_async_sessions_connections_and_drivers(shop, local):
    if "mariadb" in shop.url:
        pytest.skip("no async driver is installed")
    in_loop = AsyncOutbox(Base.metadata)

    async def send():
        engine = create_async_engine(shop.async_url)
        async with AsyncSession(engine) as session:
            await in_loop.send(session, "orders", 1)
            await session.commit()
            await in_loop.send(session, "orders", "rolled back")
            with pytest.raises(InvalidArgument, match="AsyncOutbox"):
                outbox.send(session, "orders", "never awaited")
        async with engine.begin() as connection:
            await in_loop.send(connection, "orders", 2)
        with pytest.raises(InvalidArgument, match="not an AsyncSession"):
            await in_loop.send(engine, "orders", "no transaction")
        await engine.dispose()

    asyncio.run(send())
    shop.drain(local.address, url=shop.async_url)
    assert values(local) == [b"1", b"2"]


def test_many_rows_and_the_largest_keep_their_order(shop, local):
    shop.send("orders", *range(2_500))
    shop.send("orders", b"x" * MAX_ROW_BYTES, b"last", value_serializer=None)
    shop.drain(local.address)
    assert values(local) == [*(b"%d" % n for n in range(2_500)), b"x" * MAX_ROW_BYTES, b"last"]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("two words", 1), InvalidArgument),
        (("..", 1), InvalidArgument),
        ((None, 1), InvalidArgument),
        (("orders", object()), SerializationFailed),
        (("orders", 1, 1.5), InvalidArgument),
        (("orders", 1, None, {"count": 1}), InvalidArgument),
        (("orders", "x" * MAX_ROW_BYTES), RecordTooLarge),
    ],
)
def test_invalid_record_is_refused_in_the_transaction(small_shop, arguments, error):
    with small_shop.sessions.begin() as session, pytest.raises(error):
        outbox.send(session, *arguments)
    assert small_shop.waiting() == []


def test_engine_is_refused_because_it_has_no_transaction(small_shop):
    with pytest.raises(InvalidArgument, match="not a Session or a Connection"):
        outbox.send(small_shop.engine, "orders", 1)


@pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
def test_row_that_commits_after_a_later_one_is_not_skipped(shop, local):
    with shop.engine.begin() as slow:
        outbox.send(slow, "orders", "slow")
        shop.send("orders", "quick")
        shop.drain(local.address)
    shop.drain(local.address)
    assert values(local) == [b'"quick"', b'"slow"']


@pytest.mark.parametrize(
    "database_url", ["postgresql", pytest.param("mariadb", marks=pytest.mark.peers)], indirect=True
)
def test_open_transaction_does_not_hold_up_the_relay(shop, local, tmp_path):
    with shop.engine.begin() as slow, relay_process(tmp_path / "log", shop, local.address) as relay:
        outbox.send(slow, "orders", "uncommitted")
        for count in (1, 5, 50, 1_500):
            shop.send("orders", *range(count))
            until(lambda: not shop.waiting(), lambda: relay.log)
        assert len(values(local)) == 1_556


@pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
def test_pending_update_takes_its_lock_before_the_row_gets_its_id(shop, local):
    def second_writer():
        with shop.sessions(autoflush=False) as session, session.begin():
            session.get(Account, 1).version = 2
            outbox.send(session, "orders", 2)

    shop.sql("INSERT INTO account VALUES (1, 0)")
    with shop.sessions.begin() as session:
        session.get(Account, 1, with_for_update=True).version = 1
        (thread := threading.Thread(target=second_writer)).start()
        until(lambda: shop.sql("SELECT pid FROM pg_locks WHERE NOT granted"))
        outbox.send(session, "orders", 1)
    thread.join()
    shop.drain(local.address)
    assert values(local) == [b"1", b"2"]


def test_alembic_sees_the_tables_and_then_no_change(database_url):
    engine = sa.create_engine(database_url.replace("postgresql:", "postgresql+psycopg:"))
    Outbox(metadata := sa.MetaData())
    with engine.begin() as connection:
        changes = compare_metadata(MigrationContext.configure(connection), metadata)
        added = {change[1].name for change in changes if change[0] == "add_table"}
        assert added == {"ringlog_outbox", "ringlog_outbox_identity"}
        metadata.create_all(connection)
        assert compare_metadata(MigrationContext.configure(connection), metadata) == []
    engine.dispose()


def test_event_has_the_generated_id_of_its_object(small_shop):
    class Order:
        pass

    table = sa.Table("orders", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))
    registry().map_imperatively(Order, table)
    table.create(small_shop.engine)
    with small_shop.sessions.begin() as session:
        session.add(order := Order())
        outbox.send(session, "orders", order, value_serializer=lambda one: b"%d" % one.id)
    assert small_shop.sql("SELECT record_value FROM ringlog_outbox") == [b"1"]


def test_serializer_sees_a_column_that_the_flush_has_computed(small_shop):
    with small_shop.sessions.begin() as session:
        session.add(account := Account(id=1, version=sa.literal(3) + 4))
        outbox.send(session, "orders", account, value_serializer=version_in_dict)
    assert small_shop.sql("SELECT record_value FROM ringlog_outbox") == [b"7"]


def test_stored_object_is_serialized_with_its_history(small_shop):
    def old_version(account):
        return b"%d" % sa.inspect(account).attrs.version.history.deleted[0]

    small_shop.sql("INSERT INTO account VALUES (1, 5)")
    with small_shop.sessions.begin() as session:
        account = session.get(Account, 1)
        account.version = 6
        session.add(Account(id=2, version=0))
        outbox.send(session, "orders", account, value_serializer=old_version)
    assert small_shop.sql("SELECT record_value FROM ringlog_outbox") == [b"5"]


def test_deleted_object_can_still_load_a_column(small_shop):
    small_shop.sql("INSERT INTO account VALUES (1, 5)")
    with small_shop.sessions.begin() as session:
        session.autoflush = False
        account = session.get(Account, 1, options=[defer(Account.version)])
        session.delete(account)
        outbox.send(session, "orders", account, value_serializer=lambda one: b"%d" % one.version)
    assert small_shop.sql("SELECT record_value FROM ringlog_outbox") == [b"5"]


def version_in_dict(account):
    """Like pydantic, this does not load an attribute that has expired."""
    return b"%d" % vars(account)["version"]


def test_row_has_the_context_of_the_current_span(small_shop, local):
    span = trace.NonRecordingSpan(trace.SpanContext(trace_id=7, span_id=9, is_remote=False))
    with trace.use_span(span):
        token = context.attach(baggage.set_baggage("user", "anna"))
        small_shop.send("orders", 1)
        small_shop.send("orders", 2, headers={"traceparent": "of the caller"})
        small_shop.send("orders", b"x" * MAX_ROW_BYTES, value_serializer=None)
        context.detach(token)
    small_shop.send("orders", 4)
    small_shop.drain(local.address)
    records = local.records("orders")
    assert [list(record.headers[:-2]) for record in records] == [
        [("traceparent", b"00-%032x-%016x-00" % (7, 9))],
        [("traceparent", b"of the caller")],
        [],
        [],
    ]
    with process_span(records[0]) as handling:
        assert handling.get_span_context().trace_id == 7


IN_AND_OUT_OF_A_SPAN = """
import sys
from opentelemetry import trace
from tests.features.outbox.shop import Shop

shop = Shop(sys.argv[1])
shop.send("orders", 1)
print("outside a span", flush=True)
with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(7, 9, is_remote=False))):
    shop.send("orders", 2, 3)
"""


@pytest.mark.parametrize("variable", ["OTEL_PROPAGATORS", "OTEL_PYTHON_TRACER_PROVIDER"])
def test_missing_plugin_of_opentelemetry_fails_no_send(small_shop, tmp_path, variable):
    arguments = ["-c", IN_AND_OUT_OF_A_SPAN, small_shop.url]
    with Process(tmp_path / "log", arguments, **{variable: "missing"}) as program:
        assert program.exit_code() == 0, program.log
    assert program.log.startswith("outside a span")
    assert program.log.count("get no trace context") == 1
    assert small_shop.waiting() == ["orders"] * 3


@pytest.mark.parametrize("inject", [lambda _: 1 / 0, lambda carrier: carrier.update(sampled=1)])
def test_faulty_propagator_fails_no_send(small_shop, inject):
    class Faulty:
        def inject(self, carrier, *_, **__):
            inject(carrier)

    before = propagate.get_global_textmap()
    propagate.set_global_textmap(Faulty())
    try:
        with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(7, 9, is_remote=False))):
            small_shop.send("orders", 1)
    finally:
        propagate.set_global_textmap(before)
    assert small_shop.sql("SELECT headers FROM ringlog_outbox") == [None]
