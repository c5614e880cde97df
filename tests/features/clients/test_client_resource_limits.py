"""Clients in a process that temporarily has no spare file descriptors or threads."""

import os
import queue
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from ringlog.client import BatchProducer
from ringlog.client.protocol.messages import ApiKey
from ringlog.client.runtime import io_log
from tests.unit.client.scripted_broker import ScriptedBroker

CALLS = """
import asyncio, contextlib, os, resource, sys, threading
from ringlog.client import Admin, AsyncAdmin, BatchProducer, Consumer
from ringlog.client.errors import NoBrokerReachable

address, loop = sys.argv[1], asyncio.new_event_loop()

def each_call():
    settings = {"bootstrap_timeout_ms": 100}
    with Admin(address, **settings) as admin:
        yield admin.list_topics
    with BatchProducer(address, **settings) as producer:
        yield lambda: producer.send("t", b"x").result()
    with Consumer(bootstrap_servers=address, auto_offset_reset="earliest", **settings) as consumer:
        yield lambda: (consumer.subscribe("t"), consumer.poll(20)[0])
    admin = AsyncAdmin(address, **settings)
    yield lambda: loop.run_until_complete(admin.list_topics())
    loop.run_until_complete(admin.close())

def refused(call):
    try:
        call()
    except NoBrokerReachable as error:
        return f"{error.cause} | {error.hint}"

def goes_on(call):
    while refused(call):  # the reconnect backoff may be longer than the bootstrap timeout
        pass
"""

NO_FILES = """
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
for call in each_call():
    held = []
    with contextlib.suppress(OSError):
        while True:
            held.append(os.dup(2))
    for _ in range(int(sys.argv[2])):
        os.close(held.pop())
    print(refused(call))
    while held:
        os.close(held.pop())
    goes_on(call)
"""

NO_THREADS = """
import encodings.idna  # files may be unreadable after the setuid below
_, most = resource.getrlimit(resource.RLIMIT_NPROC)
os.setuid(2_000_000 + os.getpid())  # a user whose only threads are those of this process
for call in each_call():
    spare = len(os.listdir("/proc/self/task")) + int(sys.argv[2])
    resource.setrlimit(resource.RLIMIT_NPROC, (spare, most))
    print(refused(call))
    resource.setrlimit(resource.RLIMIT_NPROC, (most, most))
    goes_on(call)
"""


@pytest.fixture
def broker() -> Iterator[ScriptedBroker]:
    with ScriptedBroker({"t": 1}) as running:
        yield running


def first_errors(program: str, broker: ScriptedBroker, free: int) -> list[str]:
    """Run `program` and return the first error of each kind of client.

    The program also checks that each client works once the limit is lifted.
    """
    command = [sys.executable, "-c", CALLS + program, broker.address, str(free)]
    output = subprocess.check_output(command, text=True, timeout=60).splitlines()
    assert len(output) == 4
    return output


@pytest.mark.parametrize("free", [1, 2])
def test_first_call_reports_missing_descriptors_and_a_later_call_works(
    broker: ScriptedBroker, free: int
) -> None:
    for line in first_errors(NO_FILES, broker, free):
        assert "too many open files" in line
        assert "ulimit" in line


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be a user without other threads")
@pytest.mark.parametrize("free", [0, 1])
def test_first_call_reports_missing_threads_and_a_later_call_works(
    broker: ScriptedBroker, free: int
) -> None:
    for line in first_errors(NO_THREADS, broker, free):
        assert "no thread can be started" in line
        assert "ulimit" in line


def test_running_client_reconnects_without_starting_a_thread(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Since Python 3.12, no thread can be started during interpreter shutdown."""

    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with BatchProducer(broker.address) as producer:
        producer.send("t", b"first").result(20)
        broker.script = lambda request, count: (
            "disconnect" if (request.api_key, count) == (ApiKey.PRODUCE, 1) else None
        )
        monkeypatch.setattr(threading.Thread, "start", refuse)
        assert producer.send("t", b"second").result(20).offset == 1


def test_background_close_retries_until_a_thread_can_start(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    refusals, start = threading.Semaphore(0), threading.Thread.start
    has_room, began = threading.Event(), queue.SimpleQueue[threading.Thread]()

    def start_if_there_is_room(thread: threading.Thread) -> None:
        if not has_room.is_set():
            refusals.release()
            raise RuntimeError("can't start new thread")
        start(thread)
        began.put(thread)

    with BatchProducer(broker.address) as producer:
        producer.send("t", b"first").result(20)
        monkeypatch.setattr(threading.Thread, "start", start_if_there_is_room)
        producer._client.post(
            lambda _now_ms: producer.close()
        )  # on the I/O thread, like a callback
        assert all(refusals.acquire(timeout=20) for _ in range(2))
        ran_on = producer._client.is_running
        assert ran_on
        has_room.set()
        began.get(timeout=20).join(20)
        assert not producer._client.is_running
    io_log.flush()  # the logging thread could not be started either
    assert caplog.text.count("is postponed because no thread") == 1
