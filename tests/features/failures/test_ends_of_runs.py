"""One record ends no run, and a run that does end with an error says so."""

import asyncio
import logging
import multiprocessing
import os
import sys
import threading
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor, wait
from contextlib import nullcontext

import pytest

from ringlog.client import Admin, AsyncConsumer, Consumer, DeserializationFailed, InvalidArgument
from tests.fixtures.clients import make_topic
from tests.fixtures.waiting import until


@pytest.fixture
def admin(broker):
    make_topic(broker.address, "in", 5)
    with Admin(broker.address) as client:
        yield client


def settings_of(broker, **settings):
    return {"bootstrap_servers": broker.address, "group_id": "g", "retry_backoff_ms": 1} | settings


def dead_letters(admin):
    return [one.offset for one in admin.list_dead_letters("in", "g")]


def logged_ends(caplog):
    return [one for one in caplog.records if "run() has ended" in one.getMessage()]


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize("submits_again", [False, True])
def test_a_pool_that_the_call_has_made_fails_only_its_record(broker, admin, submits_again):
    def parse(record):
        if record.offset == 2:
            with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
                wait([killed := pool.submit(os._exit, 1)])
                (pool.submit(int) if submits_again else killed).result()

    with Consumer("in", **settings_of(broker, max_attempts=2)) as consumer:
        consumer.run(parse, until_end=True)
    assert dead_letters(admin) == [2]


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_pool_that_the_call_has_made_need_not_be_shut_down(broker, admin):
    def parse(record):
        if record.offset == 2:
            pool = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
            pool.submit(os._exit, 1).result()
            pool.shutdown()

    with Consumer("in", **settings_of(broker)) as consumer:
        consumer.run(parse, until_end=True)
    assert dead_letters(admin) == [2]


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_lasting_pool_ends_the_run_in_the_call_that_has_broken_it(broker, admin):
    """If the next call ended it, the group would blame that call's record for the crash."""
    called = []

    def parse(record):
        called.append(record.offset)
        pool.submit(os._exit if record.offset == 2 else int, 1).result()

    with (
        ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool,
        Consumer("in", **settings_of(broker)) as consumer,
        pytest.raises(BrokenExecutor),
    ):
        consumer.run(parse, until_end=True)
    assert called == [0, 1, 2]


PANIC = type("PanicException", (BaseException,), {"__module__": "pyo3_runtime"})


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("error", [asyncio.CancelledError, PANIC])
def test_a_cancellation_or_a_panic_fails_only_its_record(broker, admin, error, is_batch):
    def handle(record):
        if record.offset == 2:
            raise error

    with Consumer("in", **settings_of(broker)) as consumer:
        if is_batch:
            consumer.run_batches(lambda batch: list(map(handle, batch)), until_end=True)
        else:
            consumer.run(handle, until_end=True)
    assert dead_letters(admin) == [2]


def refuse(_value):
    raise ValueError("no such format")


@pytest.mark.parametrize("method", ["run", "run_batches"])
def test_a_task_that_nobody_awaits_reports_its_error(broker, admin, caplog, method):
    async def main():
        async with AsyncConsumer("in", **settings_of(broker, value_deserializer=refuse)) as one:
            task = asyncio.create_task(getattr(one, method)(print))
            await asyncio.wait([task])
            assert one.health().state == "stuck"
            assert "no such format" in one.health().why
            await asyncio.to_thread(until, lambda: "has ended" in admin.describe_group("g").why)
            assert admin.describe_group("g").health == "waiting"
            assert isinstance(task.exception(), DeserializationFailed)

    asyncio.run(main())
    assert [one.levelno for one in logged_ends(caplog)] == [logging.ERROR]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("code", [0, 2])
def test_an_exit_on_a_thread_is_reported_until_the_next_run(broker, admin, caplog, code):
    with Consumer("in", **settings_of(broker)) as consumer:
        thread = threading.Thread(target=consumer.run, args=[lambda _: sys.exit(code)])
        thread.start()
        thread.join()
        assert consumer.health().state == "stuck"
        until(lambda: "SystemExit" in admin.describe_group("g").why)
        consumer.run(id, until_end=True)
        until(lambda: consumer.health().state == admin.describe_group("g").health == "ok")
    assert len(logged_ends(caplog)) == (1 if code else 0)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_member_whose_run_has_failed_gives_up_its_work_and_can_return(
    broker, admin, mode, is_replaced, monkeypatch
):
    monkeypatch.setattr("ringlog.client.group.joining.grants.REVOKE_TIMEOUT_MS", 200)
    settings = settings_of(broker, ack_timeout_ms=1_000, group_mode=mode)
    with Consumer("in", **settings) as consumer:
        with pytest.raises(InvalidArgument, match="generator"):
            consumer.run(lambda record: (one for one in [record]))
        until(lambda: admin.describe_group("g").health == "stuck")
        assert consumer.health().state == "stuck"
        with Consumer("in", **settings) if is_replaced else nullcontext(consumer) as working:
            working.run(id, until_end=True)
    assert (admin.describe_group("g").lag, dead_letters(admin)) == (0, [])


def test_an_error_that_the_main_thread_gets_is_not_logged(broker, admin, caplog):
    """A signal handler may raise one at each deploy."""
    with Consumer("in", **settings_of(broker, value_deserializer=refuse)) as consumer:
        with pytest.raises(DeserializationFailed):
            consumer.run(id)
        assert consumer.health().state == "stuck"
    assert logged_ends(caplog) == []


def test_closing_a_consumer_is_no_error_of_its_run(broker, admin, caplog):
    with Consumer("in", **settings_of(broker)) as consumer:
        thread = threading.Thread(target=consumer.run, args=[id])
        thread.start()
        until(lambda: admin.describe_group("g").lag == 0)
    thread.join()
    assert logged_ends(caplog) == []
