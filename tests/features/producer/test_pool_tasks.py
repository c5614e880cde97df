"""The tasks of a pool lose no sends when the pool ends, or else the pool's process fails."""

import os
import subprocess
import sys

import pytest

from ringlog import speedups
from ringlog.client import Admin, Consumer
from tests.fixtures.clients import make_topic
from tests.fixtures.processes import run_program
from tests.fixtures.waiting import WAIT_TIMEOUT_S

BEGIN = """
import multiprocessing, sys
from ringlog.client import BatchProducer
context = multiprocessing.get_context("fork")
producer = BatchProducer(sys.argv[1], linger_ms=60_000)

def load(file):
    for row in range(100):
        producer.send("t", f"{file},{row}")
"""
POOL = """
with context.Pool(2) as pool:
    pool.map(load, range(8))
"""
HUNG = """
started = context.Event()
def hang():
    load(0)
    started.set()
    sum(range(10**15))  # it keeps the GIL, and runs no signal handler
with context.Pool(1) as pool:
    pool.apply_async(hang)
    started.wait()
    import time; time.sleep(0.2)
"""


def test_the_last_records_of_each_worker_are_stored(broker):
    make_topic(broker.address, "t")
    ended = run_program(BEGIN + POOL, broker.address)
    assert ended.returncode == 0, ended.stderr
    with Consumer(bootstrap_servers=broker.address) as consumer:
        assert len(list(consumer.replay("t"))) == 800


@pytest.mark.skipif(not speedups.COMPILED, reason="only compiled code can set the alarm")
def test_a_child_that_hangs_in_c_code_is_still_terminated(broker):
    make_topic(broker.address, "t")
    assert run_program(BEGIN + HUNG, broker.address).returncode == 0


MISSED = """
import signal, socket, threading
def wait():
    socket.setdefaulttimeout(0.01)
    load(0)
    # On another thread, the signal does not interrupt the wait. Nor does one just before it.
    threading.Timer(0.3, signal.raise_signal, [signal.SIGTERM]).start()
    context.Semaphore(0).acquire()
child = context.Process(target=wait, daemon=True)
child.start()
child.join(20)
child.kill()
print(signal.Signals(-child.exitcode).name)
"""


def test_a_waiting_child_that_misses_the_signal_delivers_and_ends(broker):
    make_topic(broker.address, "t")
    ended = run_program(BEGIN + MISSED, broker.address)
    assert (ended.stdout, ended.stderr) == ("SIGTERM\n", "")
    with Consumer(bootstrap_servers=broker.address) as consumer:
        assert len(list(consumer.replay("t"))) == 100


WAKE_UP_SOCKET = """
import asyncio, os, signal, warnings
warnings.filterwarnings("ignore", "This process .* is multi-threaded")
async def serve():
    arrived = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, arrived.set)
    load(0)
    signal.raise_signal(signal.SIGUSR1)
    await asyncio.wait_for(arrived.wait(), 20)
def fork():
    load(0)
    if not os.fork():
        os._exit(signal.set_wakeup_fd(-1) != -1)
    assert os.wait()[1] == 0
for target in (lambda: asyncio.run(serve()), fork):
    child = context.Process(target=target, daemon=True)
    child.start()
    child.join()
    print(child.exitcode)
"""


def test_the_watch_for_a_missed_signal_disturbs_no_event_loop_and_no_fork(broker):
    make_topic(broker.address, "t")
    ended = run_program(BEGIN + WAKE_UP_SOCKET, broker.address)
    assert ended.stdout == "0\n0\n", ended.stderr


LOADER = """
import multiprocessing, os, sys
from ringlog.client import BatchProducer
producer = BatchProducer(sys.argv[1])

def load(size):
    for _ in range(2000):
        producer.send("t", b"")
    producer.send("t", bytes(size))

def executor(method):
    from concurrent.futures import ProcessPoolExecutor
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
        pool.submit(load, size).result()

def pool(method):
    with multiprocessing.get_context(method).Pool(1) as pool:
        pool.apply(load, [size])

def pool_left_open(method):
    global kept
    kept = multiprocessing.get_context(method).Pool(1)
    kept.apply(load, [size])

def fork(_):
    if not os.fork():
        load(size)
        os._exit(0)
    os.wait()

if __name__ == "__main__":
    size = int(sys.argv[2])
    globals()[sys.argv[3]](sys.argv[4])
"""


@pytest.mark.parametrize(
    ("kind", "method", "is_refused"),
    [
        ("fork", "", False),
        ("fork", "", True),
        ("executor", "fork", True),
        ("executor", "spawn", False),
        ("executor", "spawn", True),
        ("executor", "forkserver", True),
        ("pool", "fork", True),
        ("pool", "spawn", True),
        ("pool_left_open", "fork", True),
    ],
)
def test_the_parent_fails_if_a_child_has_lost_records(broker, tmp_path, kind, method, is_refused):
    with Admin(broker.address) as admin:
        admin.create_topic("t", config={"max.message.bytes": 100_000})
    # With this import first, the exit hook of `multiprocessing` runs after ringlog's.
    first = "import multiprocessing.util" if kind == "pool_left_open" else ""
    (script := tmp_path / "load.py").write_text(first + LOADER)
    size = "200000" if is_refused else "0"
    ended = subprocess.run(
        [sys.executable, script, broker.address, size, kind, method],
        env=os.environ | {"TMPDIR": str(tmp_path)} if method != "forkserver" else None,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    assert ended.returncode == (120 if is_refused else 0), ended.stderr
    assert ("lost: in a child process, failed to deliver 1 record" in ended.stderr) == is_refused
    assert not list(tmp_path.glob("ringlog-lost-*"))
    with Consumer(bootstrap_servers=broker.address) as consumer:
        assert len(list(consumer.replay("t"))) == 2001 - is_refused
