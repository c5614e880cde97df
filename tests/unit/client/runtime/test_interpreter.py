"""Clients and brokers reject an interpreter without the GIL or with patched threads.

The tests imitate the detectable effects of Python 3.14t, gevent 26.9 and eventlet.
"""

import queue
import select
import sys
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.server import Server
from ringlog.client import (
    Admin,
    AsyncAdmin,
    AsyncBatchProducer,
    AsyncConsumer,
    BatchProducer,
    Consumer,
    UnsupportedRuntime,
)
from ringlog.client.runtime.interpreter import check_runtime

NOWHERE = "127.0.0.1:1"
Patch = Callable[[pytest.MonkeyPatch], None]


def without_gil(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sys, "_is_gil_enabled", lambda: False, raising=False)


def threads_of(module: str, patch: pytest.MonkeyPatch) -> None:
    real = threading.get_ident

    def get_ident() -> int:
        return real()

    get_ident.__module__ = module
    patch.setattr(threading, "get_ident", get_ident)


def queues_of_gevent(patch: pytest.MonkeyPatch) -> None:
    green = type("SimpleQueue", (queue.SimpleQueue,), {"__module__": "gevent._gevent_cqueue"})
    patch.setattr(queue, "SimpleQueue", green)


@pytest.mark.parametrize(
    ("patch", "reported"),
    [
        (without_gil, "without the GIL.*PYTHON_GIL=1"),
        (
            partial(threads_of, "gevent.thread"),
            "gevent has patched threading.*without monkey-patching",
        ),
        (partial(threads_of, "eventlet.green.thread"), "eventlet has patched threading"),
        (queues_of_gevent, "gevent has patched queue"),
        (lambda patch: patch.delattr(select, "poll"), "select.poll"),
    ],
)
def test_clients_and_brokers_reject_an_unsupported_runtime(
    patch: Patch, reported: str, tmp_path: Path
) -> None:
    makers: list[Callable[[], object]] = [
        lambda: Admin(NOWHERE),
        lambda: AsyncAdmin(NOWHERE),
        lambda: BatchProducer(NOWHERE),
        lambda: AsyncBatchProducer(NOWHERE),
        lambda: Consumer("t", bootstrap_servers=NOWHERE),
        lambda: Consumer("t", group_id="g", bootstrap_servers=NOWHERE),
        lambda: AsyncConsumer("t", bootstrap_servers=NOWHERE),
        lambda: Server(BrokerConfig(data_dir=str(tmp_path))),
    ]
    with pytest.MonkeyPatch.context() as patching:
        patch(patching)
        for make in makers:
            with pytest.raises(UnsupportedRuntime, match=reported):
                make()


def test_patch_applied_before_the_first_call_is_rejected() -> None:
    with (
        Admin(NOWHERE, bootstrap_timeout_ms=100) as admin,
        BatchProducer(NOWHERE, bootstrap_timeout_ms=100) as producer,
        pytest.MonkeyPatch.context() as patching,
    ):
        threads_of("gevent.thread", patching)
        with pytest.raises(UnsupportedRuntime):
            admin.list_topics()
        with pytest.raises(UnsupportedRuntime):
            producer.send("t", b"x")


def test_enabled_gil_and_debugger_wrappers_are_accepted() -> None:
    with pytest.MonkeyPatch.context() as patching:
        patching.setattr(sys, "_is_gil_enabled", lambda: True, raising=False)
        threads_of("a_debugger", patching)
        check_runtime()
