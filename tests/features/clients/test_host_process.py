"""ringlog changes its host process only while, and as far as, a producer needs that."""

import json
import signal
import subprocess
import sys

import pytest

from ringlog.client import Admin, Consumer
from tests.fixtures.clients import make_topic
from tests.fixtures.processes import run_program
from tests.fixtures.waiting import WAIT_TIMEOUT_S

SNAPSHOT = """
import asyncio, atexit, builtins, ctypes, json, logging, multiprocessing, os, signal, sys, threading
handler_in_c = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
threading.Thread().start()  # with its first thread, glibc handles signals of its own

def snapshot():
    found = {one.name: (signal.getsignal(one), handler_in_c(one)) for one in signal.Signals}
    signal.set_wakeup_fd(descriptor := signal.set_wakeup_fd(-1))
    found["wakeup"] = descriptor
    found["monitoring"] = [sys.monitoring.get_tool(number) for number in range(6)]
    found["tracing"] = sys.gettrace(), sys.getprofile(), sys.get_asyncgen_hooks()
    found["streams"] = sys.stdout, sys.stderr
    for owner in (asyncio, atexit, builtins, logging, os, signal, sys, threading, threading.Thread):
        for name, value in vars(owner).items():
            if callable(value):
                found[f"{owner.__name__}.{name}"] = value
    return found

def print_changes(before):
    after = snapshot()
    print(json.dumps(sorted(name for name in before if before[name] != after[name])), flush=True)
"""
CONSUMERS = """
before = snapshot()
from ringlog.client import Admin, AsyncAdmin, AsyncConsumer, Consumer, Output

def settings(group_id):
    return {"bootstrap_servers": sys.argv[1], "group_id": group_id}

async def use_asyncio():
    async with AsyncAdmin(sys.argv[1]) as admin, AsyncConsumer("t", **settings("b")) as consumer:
        await admin.list_topics()
        await consumer.run(lambda record: None, until_end=True)

asyncio.run(use_asyncio())
with Admin(sys.argv[1]) as admin, Consumer("t", **settings("a")) as consumer:
    admin.list_topics()
    consumer.run(lambda record: None, until_end=True)
    print_changes(before)
"""
PRODUCERS = """
from ringlog.client import BatchProducer

def work():
    before = snapshot()
    with BatchProducer(sys.argv[1]):
        with BatchProducer(sys.argv[1]) as producer:
            producer.send("t", b"")
        print_changes(before)
    print_changes(before)

child = multiprocessing.get_context("fork").Process(target=work, daemon=True)
child.start()
child.join()
work()
"""
WRAPPED = ["signal.raise_signal"]


def changes(program, broker):
    make_topic(broker.address, "t", 3)
    ended = run_program(SNAPSHOT + program, broker.address)
    assert ended.returncode == 0, ended.stderr
    return [json.loads(line) for line in ended.stdout.splitlines()]


def stored(broker):
    with Consumer(bootstrap_servers=broker.address) as consumer:
        return len(list(consumer.replay("t")))


def test_consumers_and_the_admin_client_replace_nothing(broker):
    assert changes(CONSUMERS, broker) == [[]]


def test_producers_install_the_listed_hooks_and_the_last_gives_the_signals_back(broker):
    in_worker = ["SIGTERM", "SIGURG", *WRAPPED, "wakeup"]
    assert changes(PRODUCERS, broker) == [in_worker, WRAPPED, WRAPPED, WRAPPED]


@pytest.mark.parametrize("kind", ["BatchProducer", "AsyncBatchProducer"])
def test_importing_a_producer_wraps_only_the_exit(broker, kind):
    program = f"before = snapshot()\nfrom ringlog import {kind}\nprint_changes(before)"
    assert changes(program, broker) == [["os._exit"]]


EXIT_OF_MAIN = """
import os, sys
from ringlog.client import BatchProducer

def main():
    global producer
    producer = BatchProducer(sys.argv[1], linger_ms=60_000)
    producer.send("t", b"")
    return 0

os._exit(main())
"""


def test_an_exit_that_was_looked_up_before_the_first_producer_delivers(broker):
    make_topic(broker.address, "t")
    ended = run_program(EXIT_OF_MAIN, broker.address)
    assert (ended.returncode, stored(broker)) == (0, 1), ended.stderr


IMPORTED_EXIT = """
import importlib.util, sys
from os import _exit

spec = importlib.util.find_spec("this")  # it prints when it is loaded
spec.loader = importlib.util.LazyLoader(spec.loader)
sys.modules["this"] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(sys.modules["this"])
sys.modules["blocked"] = None
from ringlog.client import BatchProducer

producer = BatchProducer(sys.argv[1], linger_ms=60_000)
producer.send("t", b"")
sys.stdout.flush()
_exit(0)
"""


def test_an_exit_that_was_imported_before_the_first_producer_delivers(broker):
    make_topic(broker.address, "t")
    ended = run_program(IMPORTED_EXIT, broker.address)
    assert (ended.returncode, ended.stdout, stored(broker)) == (0, "", 1), ended.stderr


FAULTHANDLER = """
import faulthandler, multiprocessing, signal, sys, time
from ringlog.client import BatchProducer
context = multiprocessing.get_context("fork")
ready = context.Event()

def register():
    faulthandler.register(signal.SIGTERM, chain=True)

def send():
    global producer
    producer = BatchProducer(sys.argv[1], linger_ms=60_000)
    producer.send("t", b"")

def close():
    producer.close()

def work():
    for step in sys.argv[2].split():
        globals()[step]()
    ready.set()
    time.sleep(60)

child = context.Process(target=work, daemon=True)
child.start()
ready.wait()
child.terminate()
child.join()
print(signal.Signals(-child.exitcode).name)
"""


@pytest.mark.parametrize(
    "steps", ["register send close", "register send", "send register close", "send register"]
)
def test_a_handler_in_c_still_gets_sigterm_and_no_record_is_lost(broker, steps):
    make_topic(broker.address, "t")
    ended = run_program(FAULTHANDLER, broker.address, steps)
    assert (ended.stdout, stored(broker)) == ("SIGTERM\n", 1), ended.stderr
    assert ended.stderr.count(" in work\n") == 1, ended.stderr


SERVICE = """
import asyncio, os, signal, sys
import ringlog.client
producer = getattr(ringlog.client, sys.argv[2])(sys.argv[1], linger_ms=60_000)

async def app(scope, receive, send):
    await receive()
    for _ in range(50):
        sent = producer.send("t", bytes(int(sys.argv[3])))
        if sys.argv[2].startswith("Async"):
            await sent
    await send({"type": "lifespan.startup.complete"})
    asyncio.get_running_loop().call_later(0.2, os.kill, os.getpid(), signal.SIGTERM)
    await receive()
    await send({"type": "lifespan.shutdown.complete"})

import uvicorn
uvicorn.run(app, host="127.0.0.1", port=0, lifespan="on")
"""


@pytest.mark.parametrize("kind", ["BatchProducer", "AsyncBatchProducer"])
@pytest.mark.parametrize("is_refused", [False, True])
def test_an_open_producer_delivers_or_reports_when_uvicorn_stops(broker, kind, is_refused):
    with Admin(broker.address) as admin:
        admin.create_topic("t", config={"max.message.bytes": 4_000})
    ended = run_program(SERVICE, broker.address, kind, "5000" if is_refused else "1")
    assert (ended.returncode, stored(broker)) == (-signal.SIGTERM, 0 if is_refused else 50)
    assert ("records were lost" in ended.stderr) == is_refused, ended.stderr


JOB = """
import multiprocessing, sys
import ringlog.client

def export():
    global producer
    producer = ringlog.client.BatchProducer(sys.argv[1])
    producer.send("t", bytes(5000))

def run(depth):
    target, arguments = (run, [depth - 1]) if depth > 1 else (export, [])
    child = multiprocessing.get_context(sys.argv[2]).Process(target=target, args=arguments)
    child.start()
    child.join()

if __name__ == "__main__":
    run(int(sys.argv[3]))
"""


@pytest.mark.parametrize(("method", "depth"), [("forkserver", 1), ("spawn", 1), ("fork", 2)])
def test_a_parent_that_has_only_imported_the_package_learns_of_a_loss(
    broker, tmp_path, method, depth
):
    with Admin(broker.address) as admin:
        admin.create_topic("t", config={"max.message.bytes": 4_000})
    (script := tmp_path / "job.py").write_text(JOB)
    command = [sys.executable, script, broker.address, method, str(depth)]
    ended = subprocess.run(
        command, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False
    )
    assert ended.returncode == 120, ended.stderr
    assert "lost: in a child process, " in ended.stderr
