"""The relay with other schemas, rows that come back, and a database that stops answering."""

import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from ringlog._outbox import database as deadlines
from ringlog._outbox.database import DatabaseFailed
from ringlog._outbox.relay import Relay
from ringlog.client import BatchProducer, InvalidArgument, Record, RinglogError
from ringlog.idempotency import idempotent
from ringlog.sqlalchemy import Outbox, SQLAlchemyStore
from ringlog.sqlalchemy.database import EngineDatabase, UrlDatabase
from tests.features.metrics.scraping import get
from tests.features.outbox.failover import FailingAddress
from tests.features.outbox.shop import Base, metric, metrics_address, outbox, relay_process, values
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster

on_postgresql = pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
on_servers = pytest.mark.parametrize(
    "database_url", ["postgresql", pytest.param("mariadb", marks=pytest.mark.peers)], indirect=True
)
HASTY = (
    "from ringlog._outbox import database; database.DEADLINE_MS = 2000;"
    "from ringlog.tools.cli.outbox import metrics; metrics.SLOW_MS = 300;"
    "from ringlog.tools.cli import main; main()"
)


def add_tenant(shop, name):
    """Create a schema with one row in its outbox, and return its engine."""
    engine = shop.engine.execution_options(schema_translate_map={None: name})
    with engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema(name))
        Base.metadata.create_all(connection)
        outbox.send(connection, "orders", name)
    return engine


@on_postgresql
def test_rows_of_other_schemas_are_reported_until_each_has_a_relay(shop, local, reported):
    add_tenant(shop, 'North "1"')
    south = add_tenant(shop, "south")
    with pytest.raises(RinglogError, match=r"""schemas 'North "1"', 'south'.*--schema"""):
        shop.drain(local.address)
    shop.drain(local.address, schema="public")
    shop.drain(local.address, url=f"{shop.url}?options=-csearch_path%3Dpublic")
    shop.send("orders", "public")
    shop.drain(local.address)  # an outbox that is in use goes on working, also without rows
    shop.drain(local.address)
    assert "'south'" in reported()[-1]
    shop.drain(local.address, "north", schema='North "1"')
    assert "in schema 'south'" in reported()[-1]
    with closing(EngineDatabase(south)) as database:
        Relay(database, "south", bootstrap_servers=local.address).run(until_end=True)
    with south.begin() as connection:
        outbox.send(connection, "orders", "for its own relay")
    shop.drain(local.address)
    assert values(local) == ['"public"', r'"North \"1\""', '"south"']


@on_postgresql
def test_role_with_only_the_rights_of_the_manual(shop, local, caplog):
    add_tenant(shop, "north")
    role = shop.engine.url.database
    shop.sql(f"CREATE ROLE {role} LOGIN")
    shop.sql(f"GRANT SELECT, DELETE ON ringlog_outbox TO {role}")
    shop.sql(f"GRANT SELECT, INSERT ON ringlog_outbox_identity TO {role}")
    shop.send("orders", 1)
    shop.drain(local.address, url=shop.url.replace("//test@", f"//{role}@"))
    assert values(local) == ["1"]
    assert "may not read the outbox in schema 'north'" in caplog.text


@on_servers
def test_tables_in_a_named_schema(shop, local):
    schema = f"{shop.engine.url.database}-events"
    Base.metadata.drop_all(shop.engine)
    own = Outbox(metadata := sa.MetaData(), schema=schema)
    store = SQLAlchemyStore(shop.sessions, metadata, schema=schema)
    with shop.engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema(schema))
        metadata.create_all(connection)
    book = idempotent(store, name="book")(lambda _: own.send(store.session, "orders", 1))
    assert [book(Record(topic="payments")), book(Record(topic="payments"))] == [True, True]
    with pytest.raises(InvalidArgument, match="pass --schema"):
        shop.drain(local.address)
    shop.drain(local.address, schema=schema)
    assert values(local) == ["1"]


@on_postgresql
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("event", ["connect", "checkout", "engine_connect"])
def test_listeners_setting_takes_effect(shop, local, driver, event):
    def choose_schema(connection, *_):
        if event == "engine_connect":
            connection.exec_driver_sql("SET search_path = north")
        else:
            connection.cursor().execute("SET search_path = north")

    add_tenant(shop, "north")
    is_async = driver == "asyncpg"
    engine = create_async_engine(shop.async_url).sync_engine if is_async else shop.engine
    engine.dispose()
    sa.event.listen(engine, event, choose_schema)
    with closing(EngineDatabase(engine)) as database:
        assert database.execute("SHOW search_path").rows[0][0] == "north"
        Relay(database, "north", bootstrap_servers=local.address).run(until_end=True)
    assert values(local) == ['"north"']


@pytest.mark.peers
@on_postgresql
def test_asyncpg_with_an_early_sqlalchemy_2(shop, local, tmp_path):
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--no-deps"]
    subprocess.run([*install, "--target", tmp_path / "old", "sqlalchemy==2.0.31"], check=True)
    start = f"import sys; sys.path.insert(0, {str(tmp_path / 'old')!r});"
    program = ("-c", f"{start} from ringlog.tools.cli import main; sys.exit(main())")
    options = ("--until-end", "--database-url", shop.async_url)
    shop.send("orders", 1)
    with relay_process(tmp_path / "log", shop, local.address, *options, program=program) as relay:
        assert relay.exit_code() == 0, relay.log
    assert values(local) == ["1"]


@on_postgresql
def test_table_with_a_rule(shop, local):
    shop.sql("CREATE TABLE sent (id bigint)")
    shop.sql("CREATE RULE keep AS ON DELETE TO ringlog_outbox DO INSERT INTO sent VALUES (old.id)")
    shop.send("orders", 1)
    shop.drain(local.address)
    assert (values(local), shop.sql("SELECT id FROM sent")) == (["1"], [1])


def test_deleted_row_that_is_still_read_is_not_sent_again(small_shop, local, tmp_path):
    """A lagging replica looks the same to the relay."""
    small_shop.sql(
        "CREATE TRIGGER keep BEFORE DELETE ON ringlog_outbox BEGIN SELECT RAISE(IGNORE); END"
    )
    for number in (1, 2):
        small_shop.send("orders", number)
        with relay_process(tmp_path / "log", small_shop, local.address) as relay:
            relay.wait_for_log("still returns row 1")
    small_shop.sql("DROP TRIGGER keep")
    small_shop.drain(local.address, None)
    assert values(local) == ["1", "2"]


def test_warning_says_how_to_resend_a_row(small_shop, local, tmp_path):
    small_shop.send("orders", 1)
    small_shop.sql("CREATE TABLE backup AS SELECT * FROM ringlog_outbox")
    with relay_process(tmp_path / "log", small_shop, local.address) as relay:
        until(lambda: not small_shop.waiting())
        small_shop.sql("INSERT INTO ringlog_outbox SELECT * FROM backup")
        relay.wait_for_log("to resend a row, insert it without its id")
        columns = "uuid, topic, record_key, record_value, headers, created_ms"
        small_shop.sql(f"INSERT INTO ringlog_outbox ({columns}) SELECT {columns} FROM backup")
        until(lambda: not small_shop.waiting())
    assert values(local) == ["1", "1"]


def test_row_that_the_cluster_has_lost_too_is_sent_again(small_shop, local):
    """After a site's failover, both the database and the cluster may lack their last changes."""
    small_shop.send("orders", 1)
    small_shop.drain(local.address)
    (position,) = local.records("ringlog-outbox.shop")
    small_shop.send("orders", 2)
    small_shop.sql("CREATE TABLE backup AS SELECT * FROM ringlog_outbox")
    with closing(UrlDatabase(small_shop.url)) as database, ThreadPoolExecutor() as threads:
        relay = Relay(database, "shop", bootstrap_servers=local.address)
        running = threads.submit(relay.run)
        try:
            until(lambda: not small_shop.waiting())
            with BatchProducer(local.address) as producer:
                producer.send(position.topic, position.value, position.key)
            small_shop.sql("INSERT INTO ringlog_outbox SELECT * FROM backup")
            until(lambda: not small_shop.waiting())
        finally:
            relay.is_stopping = True
        running.result()
    assert values(local) == ["1", "2", "2"]


@on_postgresql
def test_read_only_server_gets_no_row_sent(shop, local, tmp_path):
    shop.drain(local.address)
    shop.send("orders", 1)
    shop.sql(f"ALTER DATABASE {shop.engine.url.database} SET default_transaction_read_only = on")
    with relay_process(tmp_path / "log", shop, local.address) as relay:
        relay.wait_for_log("read-only transaction")
    assert values(local) == []


@on_postgresql
def test_silent_connection_is_shown_and_replaced(shop, local, postgres, tmp_path):
    with closing(FailingAddress(postgres.port)) as proxy:
        url = shop.url.replace(f":{postgres.port}/", f":{proxy.port}/")
        options = ("--database-url", url, "--metrics-listen", "127.0.0.1:0")
        log = tmp_path / "log"
        with relay_process(log, shop, local.address, *options, program=("-c", HASTY)) as relay:
            address = metrics_address(relay)
            relay.wait_for_log("relaying as")
            proxy.fail_over()
            shop.send("orders", 1)
            until(lambda: metric(address, 'health{state="waiting"}'))
            until(lambda: not shop.waiting(), lambda: relay.log)
            until(lambda: get(address, "/readyz")[0] == 200)
            assert metric(address, "database_failures_total") >= 1
    assert values(local) == ["1"]


@on_postgresql
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_statement_that_is_merely_slow_finishes(shop, monkeypatch, driver):
    with closing(UrlDatabase(shop.url.replace("psycopg", driver))) as database:
        database.execute("SELECT 1")
        monkeypatch.setattr(deadlines, "DEADLINE_MS", 200)
        assert eventually(database, "SELECT 7 FROM pg_sleep(0.3)") == 7
        assert database.failures >= 1


@pytest.mark.own_process
def test_connection_that_is_merely_slow_is_used(small_shop, monkeypatch):
    monkeypatch.setattr(deadlines, "DEADLINE_MS", 100)
    engine = sa.create_engine(small_shop.url)
    sa.event.listen(engine, "do_connect", lambda *_: time.sleep(0.25))
    before = set(threading.enumerate())
    with closing(EngineDatabase(engine)) as database:
        assert eventually(database, "SELECT 7") == 7
    until(lambda: set(threading.enumerate()) <= before)


def eventually(database, statement):
    def attempt():
        try:
            return database.execute(statement).rows[0][0]
        except DatabaseFailed:
            return None

    return until(attempt)
