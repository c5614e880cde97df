"""A handler's thread inherits its caller's values, but not another thread's resources."""

import contextvars
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from unittest.mock import MagicMock
from xmlrpc.client import ServerProxy

import pytest
from sqlalchemy.orm import scoped_session, sessionmaker

from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.processes import environment
from tests.fixtures.waiting import WAIT_TIMEOUT_S

SENTRY = """
import sys, threading
import sentry_sdk
from sentry_sdk.transport import Transport
from ringlog.client import Consumer

class Printing(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            sys.stdout.write(f"{event['message']}:{event['user']['id']}:{event['tags']['site']} ")

sentry_sdk.init("http://key@127.0.0.1:9/1", transport=Printing, auto_enabling_integrations=False)
sentry_sdk.set_tag("site", "north")
together = threading.Barrier(3, timeout=60)

def handle(record):
    sentry_sdk.set_user({"id": record.offset})
    together.wait()
    sentry_sdk.capture_message(str(record.offset))

with Consumer("t", bootstrap_servers=sys.argv[1], group_id="g") as consumer:
    consumer.run(handle, 3, until_end=True)
"""


def seen_by_handlers(broker, value, concurrency, name="value"):
    """Return what each of `concurrency` threads finds in a variable that the caller has set."""
    variable, seen = contextvars.ContextVar(name, default=None), []
    together = threading.Barrier(concurrency, timeout=WAIT_TIMEOUT_S)

    def handle(_):
        together.wait()
        seen.append(variable.get())

    def main():
        variable.set(value)
        with consumer_of(broker.address, "t", group_id="g") as consumer:
            consumer.run(handle, concurrency, until_end=True)

    make_topic(broker.address, "t", records=concurrency)
    contextvars.Context().run(main)
    return seen


def test_threads_share_a_mutable_value(broker):
    settings = {"tenant": "north"}
    assert [one is settings for one in seen_by_handlers(broker, settings, 2)] == [True, True]


def test_a_value_that_raises_for_any_attribute_is_inherited(broker):
    class Unbound:
        def __getattr__(self, name):
            raise RuntimeError("outside a request")

    assert [type(one) for one in seen_by_handlers(broker, Unbound(), 2)] == [Unbound, Unbound]


def test_several_threads_share_no_transaction(broker, caplog):
    with closing(sqlite3.connect(":memory:")) as connection:
        assert seen_by_handlers(broker, connection, 2, "bank") == [None, None]
    assert caplog.text.count("without the context variable 'bank'") == 1


@pytest.mark.parametrize(
    "value",
    [ServerProxy("http://127.0.0.1:9"), MagicMock(), scoped_session(sessionmaker())],
    ids=["RPC client", "mock", "scoped session"],
)
def test_an_object_that_only_has_a_connections_names_is_inherited(broker, value):
    assert [one is value for one in seen_by_handlers(broker, value, 2)] == [True, True]


def test_a_single_thread_has_the_callers_connection(broker):
    with closing(sqlite3.connect(":memory:")) as connection:
        assert seen_by_handlers(broker, connection, 1) == [connection]


@pytest.mark.parametrize(("concurrency", "expected"), [(1, [{"cache": 1}]), (2, [None, None])])
def test_several_threads_share_no_storage_of_asgiref(broker, concurrency, expected):
    from asgiref.local import Local

    def names():
        Local().cache = 1
        return [variable.name for variable in contextvars.copy_context()]

    (name,) = contextvars.Context().run(names)
    assert seen_by_handlers(broker, {"cache": 1}, concurrency, name) == expected


def test_a_spare_thread_does_not_get_the_hung_handlers_connection(broker):
    variable, seen, replaced = contextvars.ContextVar("bank", default=None), {}, threading.Event()

    def handle(record):
        seen.setdefault(record.partition, variable.get())
        if len(seen) == 2:
            replaced.set()
        replaced.wait(WAIT_TIMEOUT_S)

    def main():
        variable.set(connection)
        with consumer_of(broker.address, "t", group_id="g", max_processing_ms=1_000) as consumer:
            consumer.run(handle, until_end=True, spare_handlers=1)

    make_topic(broker.address, "t", records=2, partitions=2)
    with closing(sqlite3.connect(":memory:")) as connection:
        contextvars.Context().run(main)
    assert list(seen.values()) == [connection, None]


def test_sentry_reports_each_threads_own_user(broker):
    make_topic(broker.address, "t", records=3)
    command = [sys.executable, "-c", SENTRY, broker.address]
    printed = subprocess.check_output(command, env=environment(), text=True)
    assert sorted(printed.split()) == ["0:0:north", "1:1:north", "2:2:north"]
