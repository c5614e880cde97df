"""Dead letters are logged as errors, so that error trackers report them."""

import asyncio
import importlib
import logging
import logging.handlers
import socket
import sqlite3
import sys
import threading
from contextlib import closing, contextmanager, suppress

import pytest

from ringlog.client import Admin, AsyncConsumer, BadRecords, RejectRecord, RetryLater
from ringlog.client.errors import TooManyDeadLetters
from ringlog.client.group.failures.causes import Cause
from ringlog.client.group.failures.failed_call import FailedCall, Source
from ringlog.client.group.failures.failure_log import WINDOW_MS, FailureLog
from ringlog.client.group.failures.policy import Action, Outcome
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.record import Record
from tests.features.worker.test_worker import Shop
from tests.fixtures.clients import consumer_of, make_topic, read
from tests.fixtures.waiting import WAIT_TIMEOUT_S

SILENCING = """
import logging.config
def silence():
    logging.config.dictConfig({"version": 1})
def silencing_lifespan():
    silence()
    yield
silence()
"""
SENTRY = """
import logging, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

class Noting(Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) and "exception" in event:
            note("events", event["exception"]["values"][-1]["type"] + ":" + event["user"]["id"])

sentry_sdk.init(
    "http://key@127.0.0.1:9/1", transport=Noting, auto_enabling_integrations=False,
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
)

def book(order: dict):
    sentry_sdk.set_user({"id": order["customer"]})
    order["totl"]
"""


def is_end(entry):
    return "run() has ended" in entry.getMessage()


def dead_letter_entries(caplog):
    return [one for one in caplog.records if "dead letter" in one.getMessage() and not is_end(one)]


def run(clients, broker, handle, method="run", records=1, **settings):
    make_topic(broker.address, "t", records=records)
    settings = {"max_attempts": 2, "retry_backoff_ms": 1, "pause_on_outage": False, **settings}
    with clients.consumer(broker.address, "t", group_id="g", **settings) as consumer:
        getattr(consumer, method)(handle, until_end=True)


def raising(error):
    def handle(_):
        raise error

    return handle


@pytest.mark.parametrize("method", ["run", "run_batches"])
def test_only_the_last_attempt_is_an_error(clients, broker, caplog, method):
    run(clients, broker, raising(error := KeyError("totl")), method)
    entries = [one for one in caplog.records if one.exc_info]
    assert [(one.levelname, one.exc_info[1]) for one in entries] == [
        ("WARNING", error),
        ("ERROR", error),
    ]
    assert entries[1].getMessage() == (
        "t-0: offset 0 will become a dead letter, because its last attempt failed (attempt 2): "
        "KeyError: 'totl'"
    )


@pytest.mark.parametrize(
    ("error", "level"), [(RetryLater("busy"), "ERROR"), (RejectRecord("declined"), "WARNING")]
)
def test_a_handlers_decision(clients, broker, caplog, error, level):
    run(clients, broker, raising(error))
    (entry,) = dead_letter_entries(caplog)
    assert entry.levelname == level
    assert entry.getMessage().endswith(str(error))


def test_each_bad_record_of_a_batch_has_its_own_error(clients, broker, caplog):
    def handle(records):
        raise BadRecords({index: KeyError(one.offset) for index, one in enumerate(records)})

    run(clients, broker, handle, "run_batches", records=3, max_attempts=1)
    assert sorted(one.exc_info[1].args for one in dead_letter_entries(caplog)) == [(0,), (1,), (2,)]


def test_an_invalid_value_is_an_error(clients, broker, caplog):
    run(clients, broker, print, value_type=dict, deserialization_errors="dead-letter")
    (entry,) = dead_letter_entries(caplog)
    assert (entry.levelname, type(entry.exc_info[1]).__name__) == ("ERROR", "ValidationError")
    assert entry.getMessage().startswith("cannot deserialize t-0 at offset 0")


def test_an_outage_at_the_last_attempt_is_no_dead_letter(clients, broker, caplog):
    errors = [ConnectionError(), ConnectionError()]

    def handle(_):
        if errors:
            raise errors.pop()

    run(clients, broker, handle, max_attempts=1, pause_on=[ConnectionError])
    assert [one for one in caplog.records if one.levelno >= logging.ERROR] == []
    assert "the handler raised an exception" in caplog.text


def test_a_poll_loops_last_nack_is_an_error(broker, caplog):
    make_topic(broker.address, "t", records=1)
    with consumer_of(broker.address, "t", group_id="g", max_attempts=1) as consumer:
        consumer.nack(*read(consumer, 1), reason="no stock")
    assert [one.levelname for one in dead_letter_entries(caplog)] == ["ERROR"]


def test_a_record_without_a_dead_letter_topic_is_said_to_be_dropped(clients, broker, caplog):
    run(clients, broker, raising(RejectRecord("declined")), dead_letter_topic=None)
    assert "offset 0 will be dropped" in caplog.text


@pytest.mark.parametrize(
    "settings", [{}, {"value_type": dict, "deserialization_errors": "dead-letter"}]
)
def test_a_flood_is_summarized(clients, broker, caplog, settings):
    with pytest.raises(TooManyDeadLetters):
        run(clients, broker, raising(KeyError()), records=200, max_attempts=1, **settings)
    *errors, summary = dead_letter_entries(caplog)
    assert [one.levelname for one in errors] == ["ERROR"] * 5
    assert "not logged one by one: 195 (" in summary.getMessage()


def test_each_minute_has_its_own_entries_and_summary(caplog):
    log = FailureLog()
    call = FailedCall([Record(topic="t")], Source.NACK, Cause.BAD_DATA, "no", error=KeyError())
    for now_ms in (0, WINDOW_MS + 1):
        for _ in range(7):
            log.note(call, Outcome(Action.ATTEMPT), GroupSettings(max_attempts=1), now_ms)
        log.step(now_ms)
        log.step(now_ms + WINDOW_MS)
    assert [one.levelname for one in caplog.records] == (["ERROR"] * 5 + ["WARNING"]) * 2


def test_a_slow_log_handler_does_not_block_the_consumer(broker):
    finished = []

    class Mailing(logging.Handler):
        def emit(self, record):
            other = threading.Thread(target=consumer.health)  # it needs the consumer's lock
            other.start()
            other.join(10)
            finished.append(not other.is_alive())

    make_topic(broker.address, "t", records=1)
    logging.getLogger("ringlog.client").addHandler(handler := Mailing(logging.ERROR))
    try:
        settings = {"max_attempts": 1, "pause_on_outage": False}
        with consumer_of(broker.address, "t", group_id="g", **settings) as consumer:
            consumer.run(raising(KeyError()), until_end=True)
    finally:
        logging.getLogger("ringlog.client").removeHandler(handler)
    assert finished == [True]


def worker_log(shop, code, *arguments):
    with (shop.folder / "shop.py").open("a") as module:
        module.write(code)
    with shop.worker(*arguments, "--until-end", "--max-attempts=1") as process:
        return process.stderr.read().decode()


@pytest.mark.parametrize("options", [[], ["--lifespan", "shop:silencing_lifespan"]])
def test_the_applications_logging_settings_do_not_silence_a_worker(tmp_path, broker, options):
    shop = Shop(tmp_path, broker.address)
    shop.send({"total": -1})
    assert "ValueError: the total is negative" in worker_log(shop, SILENCING, "charge", *options)


def test_a_logger_that_is_disabled_by_name_stays_disabled(tmp_path, broker):
    shop = Shop(tmp_path, broker.address)
    shop.send({"total": -1})
    code = 'import logging\nlogging.getLogger("ringlog.client").disabled = True\n'
    assert "the total is negative" not in worker_log(shop, code, "charge")


def test_sentry_gets_each_dead_letter_with_its_own_user(tmp_path, broker):
    shop = Shop(tmp_path, broker.address)
    shop.send({"customer": "a"}, {"customer": "b"}, {"customer": "c"})
    worker_log(shop, SENTRY, "book", "--concurrency=3")
    assert sorted(shop.lines("events")) == ["KeyError:a", "KeyError:b", "KeyError:c"]


@contextmanager
def handling_errors(emit, level=logging.ERROR):
    handler = logging.Handler(level)
    handler.emit = emit
    with logging_to(handler):
        yield


@contextmanager
def logging_to(handler):
    logging.root.addHandler(handler)
    try:
        yield
    finally:
        logging.root.removeHandler(handler)


@pytest.mark.parametrize("method", ["run", "run_batches"])
def test_a_log_handler_that_raises_does_not_end_the_run(clients, broker, capsys, method):
    with handling_errors(raising(OSError("the log's disk is full")), logging.WARNING):
        run(clients, broker, raising(KeyError("totl")), method, records=2)
    with Admin(broker.address) as admin:
        assert admin.count_dead_letters("t", "g") == 2
    assert "the log's disk is full" in capsys.readouterr().err


def fail_in_asyncio(broker, beside):
    async def main():
        options = {"bootstrap_servers": broker.address, "group_id": "g", "max_attempts": 1}
        async with AsyncConsumer("t", pause_on_outage=False, **options) as consumer:
            await asyncio.gather(consumer.run(raising(KeyError("totl")), until_end=True), beside())

    make_topic(broker.address, "t", records=1)
    asyncio.run(main())


def test_a_handler_that_sends_mail_does_not_block_the_event_loop(broker):
    replies = []

    async def refuse_the_mail():
        """The server is in the same loop, so the handler gets no greeting if it blocks the loop."""
        loop = asyncio.get_running_loop()
        connection, _ = await loop.sock_accept(server)
        with connection:
            await loop.sock_sendall(connection, b"220 ready\r\n")
            replies.append(await loop.sock_recv(connection, 4))

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        mail = logging.handlers.SMTPHandler(server.getsockname(), "shop", "ops", "an error")
        mail.timeout = WAIT_TIMEOUT_S
        mail.setLevel(logging.ERROR)
        with logging_to(mail):
            fail_in_asyncio(broker, refuse_the_mail)
    assert replies == [b"ehlo"]


def test_a_handler_of_errors_may_need_the_event_loop_and_its_thread(broker, caplog):
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE log (text)")

        def store(entry):
            with suppress(RuntimeError):  # as loguru does for a coroutine
                asyncio.get_running_loop()
                database.execute("INSERT INTO log VALUES (?)", [entry.getMessage()])

        with handling_errors(store):
            fail_in_asyncio(broker, lambda: asyncio.sleep(0))
        assert database.execute("SELECT count(*) FROM log").fetchone() == (1,)
    assert [entry.levelname for entry in caplog.records].count("ERROR") == 1


def test_a_handler_that_refuses_the_event_loop_gets_the_entry_on_a_thread(broker, caplog):
    entries = []

    def store(entry):
        if threading.current_thread() is threading.main_thread():
            raise RuntimeError("you cannot call this from an async context")
        entries.append(entry)

    with handling_errors(store):
        fail_in_asyncio(broker, lambda: asyncio.sleep(0))
    assert len(entries) == 1
    assert [entry for entry in caplog.records if entry.levelname == "ERROR"] == entries


def test_a_handler_of_errors_may_exit_an_asyncio_program(broker):
    with handling_errors(lambda _: sys.exit(7)), pytest.raises(SystemExit, match="7"):
        fail_in_asyncio(broker, lambda: asyncio.sleep(0))


def test_an_error_of_a_callback_that_a_failure_has_scheduled_is_logged(broker):
    messages = []

    def emit(entry):
        # The consumer's own I/O is scheduled like this, with a copy of the worker's context.
        if entry.levelno == logging.WARNING and not messages:
            error = logging.getLogger("ringlog.client").error
            asyncio.get_running_loop().call_soon(error, "the client failed")
        messages.append(entry.getMessage())

    async def main():
        async with AsyncConsumer("t", bootstrap_servers=broker.address, group_id="g") as consumer:
            await consumer.run(raising(RejectRecord("no total")), until_end=True)

    make_topic(broker.address, "t", records=1)
    with handling_errors(emit, logging.WARNING):
        asyncio.run(main())
    assert "the client failed" in messages


@pytest.mark.parametrize(
    ("module", "logger"),
    [
        ("celery.link", "log"),
        ("pubsub.link", "log"),
        ("queue.backends", "_log"),
        ("schemas.wire", "log"),
        ("_outbox.relay", "log"),
    ],
)
def test_the_other_apis_contain_a_log_handlers_exception_too(module, logger, capsys):
    with handling_errors(raising(OSError("the log's disk is full"))):
        getattr(importlib.import_module(f"ringlog.{module}"), logger).error("an entry")
    assert "the log's disk is full" in capsys.readouterr().err
