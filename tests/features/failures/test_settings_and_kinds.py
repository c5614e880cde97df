"""The settings, the kinds of error, and the cases at the edge of the table of scenarios."""

import asyncio
import functools

import asyncpg
import django.db
import httpx
import psycopg
import pytest
import redis
import sqlalchemy

from ringlog.client import AsyncConsumer, Consumer, InvalidArgument
from ringlog.client.errors import DeserializationFailed
from ringlog.client.group.failures.causes import Cause, cause_of
from ringlog.idempotency import MemoryStore, idempotent
from tests.features.failures.test_scenarios import Declined, always, down, http
from tests.features.failures.world import Scenario, World, virtual_loop
from tests.fixtures.clients import make_topic
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, fill


def outcome(scenario, form="async run"):
    with virtual_loop(1) as loop:
        return World(loop, scenario).run(form, "ordered")


@pytest.mark.parametrize("error", [ConnectionError, Declined])
def test_without_pause_on_outage_every_error_gets_quick_attempts(error):
    world = outcome(Scenario(5, down(60, error), settings={"pause_on_outage": False}))
    assert (world.calls, len(world.dead)) == (20, 5)
    assert world.ended_s < 6


@pytest.mark.parametrize("form", ["async run", "async batches"])
@pytest.mark.parametrize("error", [NameError, ImportError, NotImplementedError])
def test_a_bug_starts_no_pause(form, error):
    assert len(outcome(Scenario(60, down(60, error), patience_s=8), form).dead) == 60


def test_an_error_of_no_known_kind_waits_for_five_minutes():
    world = outcome(Scenario(60, down(3_600, Declined), patience_s=400))
    assert len(world.dead) == 60
    assert 300 < world.ended_s < 380


def mysql_error(driver, number):
    return type("OperationalError", (Exception,), {"__module__": f"{driver}.errors"})(number, "")


@pytest.mark.parametrize("driver", ["pymysql", "asyncmy", "MySQLdb", "mysql.connector"])
def test_mysql_errors_are_judged_by_their_number(driver):
    for number in (1040, 1114, 1203, 1205, 1226, 1290, 1792, 2013, 3032):
        assert cause_of(mysql_error(driver, number), ()) is Cause.UNREACHABLE
    assert cause_of(mysql_error(driver, 3819), (ConnectionError,)) is Cause.BAD_DATA
    assert cause_of(mysql_error(driver, 1054), (ConnectionError,)) is Cause.UNKNOWN


@pytest.mark.parametrize(
    ("state", "cause"),
    [
        *((one, Cause.UNREACHABLE) for one in ("08006", "25006", "53300", "57014", "57P01")),
        *((one, Cause.BAD_DATA) for one in ("22001", "23505", "54000")),
        ("40P01", Cause.UNKNOWN),
    ],
)
def test_postgresql_errors_are_judged_by_their_sqlstate(state, cause):
    error = psycopg.errors.lookup(state)()
    in_django = django.db.OperationalError()
    in_django.__cause__ = error
    in_sqlalchemy = sqlalchemy.exc.OperationalError("", (), error)
    in_asyncpg = asyncpg.PostgresError.new({"C": state, "M": ""})
    for one in (error, in_django, in_sqlalchemy, in_asyncpg):
        assert cause_of(one, ()) is cause


@pytest.mark.parametrize(
    ("settings", "times_s"),
    [
        ({}, [0, 0.1, 0.5, 2.1, 8.5, 34.1, 64.1]),
        ({"retry_backoff_ms": 50}, [0, 0.01, 0.05, 0.21, 0.85, 3.4, 6.4]),
        ({"retry_backoff_max_ms": 6_000}, [0, 0.1, 0.5, 2.1, 8.1, 14.1, 20.1]),
    ],
)
def test_times_of_a_waiting_records_retries(settings, times_s):
    calls = []

    def error(number, now_s):
        if number:
            return None
        calls.append(now_s)
        return ConnectionError() if len(calls) < len(times_s) else None

    with virtual_loop(1) as loop:
        loop.delays_ms = (1,)
        World(loop, Scenario(2, error, settings=settings)).run("async run", "ordered")
    assert calls == pytest.approx(times_s, abs=0.3)


def test_a_deserializer_that_never_connects_fails_the_run_in_the_end():
    settings = {"deserialization_errors": "fail", "retry_backoff_ms": 10, "max_pause_ms": 5_000}
    with pytest.raises(DeserializationFailed) as raised:
        outcome(Scenario(3, always([1], ConnectionError), in_deserializer=True, settings=settings))
    assert raised.value.record.attempt == 4


def test_a_failure_just_before_close_still_uses_its_attempt():
    async def first_attempt():
        seen = asyncio.Queue()

        def handle(record):
            seen.put_nowait(record.attempt)
            raise RuntimeError

        settings = {"bootstrap_servers": "127.0.0.1:1", "group_id": GROUP, "pause_on": []}
        async with AsyncConsumer(TOPIC, **settings) as consumer:
            running = asyncio.create_task(consumer.run(handle))
            attempt = await seen.get()
        await running
        return attempt

    with virtual_loop(1) as loop:
        fill(loop.bench, 1)
        assert [loop.run_until_complete(first_attempt()) for _ in range(2)] == [1, 2]


@pytest.mark.parametrize(
    ("statuses", "cause"),
    [
        ((400, 409, 422), Cause.INVALID_REQUEST),
        ((401, 408, 429, 502, 503, 504, 520, 529), Cause.UNREACHABLE),
        ((403, 404, 500, 530), Cause.UNKNOWN),
    ],
)
def test_http_statuses(statuses, cause):
    for status in statuses:
        with pytest.raises(httpx.HTTPStatusError) as raised:
            httpx.Response(status, request=httpx.Request("GET", "/")).raise_for_status()
        assert cause_of(raised.value, ()) is cause_of(http(status)(), ()) is cause


def test_a_statement_with_too_many_parameters_is_no_outage():
    for error in (
        asyncpg.InterfaceError("the number of query arguments cannot exceed 32767"),
        psycopg.OperationalError("number of parameters must be between 0 and 65535"),
    ):
        assert cause_of(sqlalchemy.exc.InterfaceError("", (), error), ()) is Cause.BAD_DATA


def test_a_named_connection_error_covers_those_of_libraries_but_no_timeout():
    for error in (httpx.ConnectError(""), redis.ConnectionError()):
        assert cause_of(error, (ConnectionError,)) is Cause.OUTAGE
    for error in (httpx.ReadTimeout(""), redis.TimeoutError()):
        assert cause_of(error, (ConnectionError,)) is Cause.UNREACHABLE
        assert cause_of(error, (TimeoutError,)) is Cause.OUTAGE


def test_a_decorator_may_pass_a_batch_to_an_idempotent_function_one_by_one(broker):
    stored = []
    store = idempotent(MemoryStore(), name="store")(stored.append)

    @functools.wraps(store)
    def store_each(records):
        for record in records:
            store(record)

    make_topic(broker.address, "t", 3)
    with Consumer("t", bootstrap_servers=broker.address, group_id=GROUP) as consumer:
        consumer.run_batches(store_each, until_end=True)
    assert [one.offset for one in stored] == [0, 1, 2]


def test_the_setting_must_be_a_boolean():
    with pytest.raises(InvalidArgument, match="pause_on_outage"):
        Consumer(bootstrap_servers="127.0.0.1:1", group_id=GROUP, pause_on_outage="no")
