"""After a fork, inherited clients keep working in the parent, and never act for it in the child.

The child can create its own clients. The programs fork while the parent's clients are busy, as
pre-forking servers do.
"""

import atexit
import threading

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from tests.fixtures.clients import make_topic
from tests.fixtures.processes import run_program

BEGIN = """
import os, signal, sys, threading, warnings
from ringlog.client import AsyncBatchProducer, BatchProducer, Consumer
from ringlog.client.errors import ClientForked

warnings.filterwarnings("ignore", message=".*multi-threaded")  # Python warns on any fork.
# Kill the process if it hangs. A child inherits no alarm, so it sets its own.
signal.alarm(50)
os.register_at_fork(after_in_child=lambda: signal.alarm(50))
address, topic = sys.argv[1:]

def refused(*calls):
    for call in calls:
        try:
            call()
        except ClientForked as error:
            assert "create a new client in the child" in error.hint
        else:
            return False
    return True

def end_well(child):
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
"""

THREADS = """
producer, unused = BatchProducer(address), BatchProducer(address)
consumer = Consumer(topic, bootstrap_servers=address, group_id=topic)
ends = threading.Event()

def send():
    while not ends.is_set():
        producer.send(topic, b"parent").result(30)

producer.send(topic, b"first").result(30)  # Only a used client is tied to its process.
sender = threading.Thread(target=send, daemon=True)
sender.start()
for _ in range(3):
    child = os.fork()
    if child == 0:
        delivery = unused.send(topic, b"child")
        assert refused(lambda: consumer.poll(1))
        producer.flush(0)  # nothing of the parent's is pending here
        delivery.result(30)
        producer.close()
        producer.close()
        consumer.close()
        # This exit flushes `unused`, but not the parent's clients.
        sys.exit(0)
    end_well(child)
ends.set()
sender.join()
producer.send(topic, b"last").result(30)
consumer.close()
"""

LOOP = """
import asyncio

async def main():
    async with AsyncBatchProducer(address) as producer:
        waiting = await producer.send(topic, b"parent")
        child = os.fork()
        if child == 0:
            try:
                await producer.send(topic, b"x")
            except ClientForked:
                assert refused(lambda: producer.flush().send(None))
                assert refused(lambda: waiting.add_done_callback(print))
                await producer.__aexit__(None, None, None)
                await producer.close()
                with BatchProducer(address) as own:
                    own.send(topic, b"child").result(30)
                os._exit(0)
            os._exit(1)
        end_well(child)
        await (await producer.send(topic, b"last"))

asyncio.run(main())
"""

CHILDREN = """
import multiprocessing
from tests.features.clients.test_fork import have_last_word, work

# The last child imports the client inside its target function, the others before it.
late = "from tests.features.clients.test_fork import work; work(*arguments)"
for method, target, arguments in (
    ("fork", work, (address, topic)),
    ("forkserver", work, (address, topic)),
    ("spawn", work, (address, topic)),
    ("spawn", have_last_word, (address, topic)),
    ("forkserver", exec, (late, {"arguments": (address, topic)})),
):
    child = multiprocessing.get_context(method).Process(target=target, args=arguments)
    child.start()
    child.join()
    assert child.exitcode == 0
"""

HANDLER = """
import multiprocessing

def handle(record):
    child = multiprocessing.get_context("fork").Process(target=abs, args=(1,))
    child.start()
    child.join()
    consumer.close()

with BatchProducer(address) as producer:
    producer.send(topic, b"job")
with Consumer(topic, bootstrap_servers=address, group_id=topic) as consumer:
    consumer.run(handle, concurrency=2)
"""


kept: list[object] = []


def work(address: str, topic: str) -> None:
    """Run in a child process: leave the clients open, and send again after the main thread ends."""
    producer = BatchProducer(address, linger_ms=60_000)
    kept.extend((producer, Consumer(topic, bootstrap_servers=address, group_id=topic)))
    producer.send(topic, b"at work")

    def go_on() -> None:
        threading.main_thread().join()
        producer.send(topic, b"behind it")

    threading.Thread(target=go_on).start()


def have_last_word(address: str, topic: str) -> None:
    """Run in a spawned child process: send a record from an `atexit` function."""
    producer = BatchProducer(address)
    atexit.register(producer.send, topic, b"last word")


def test_fork_while_the_parent_sends_from_threads(address: str) -> None:
    topic = make_topic(address, "fork")
    ended = run_program(BEGIN + THREADS, address, topic)
    assert (ended.returncode, ended.stderr) == (0, "")


def test_fork_inside_a_running_event_loop(address: str) -> None:
    topic = make_topic(address, "fork-loop")
    ended = run_program(BEGIN + LOOP, address, topic)
    assert (ended.returncode, ended.stderr) == (0, "")
    with Admin(address) as admin:
        assert admin.describe_topic(topic).partitions[0].high_watermark == 3


def test_multiprocessing_children_shut_down_their_clients_at_exit(address: str) -> None:
    """Records are delivered and members leave the group, although no client is closed."""
    topic = make_topic(address, "fork-children")
    ended = run_program(BEGIN + CHILDREN, address, topic)
    assert (ended.returncode, ended.stderr) == (0, "")
    with Admin(address) as admin:
        assert admin.describe_topic(topic).partitions[0].high_watermark == 9
        assert admin.describe_group(topic).members == ()


def test_child_forked_from_a_handler_exits_cleanly(address: str) -> None:
    ended = run_program(BEGIN + HANDLER, address, make_topic(address, "fork-handler"))
    assert (ended.returncode, ended.stderr) == (0, "")


FORKED_BY_THREADS = """
import multiprocessing, sys, threading, time, warnings
from concurrent.futures import ThreadPoolExecutor, thread as executors
from ringlog.client import BatchProducer
warnings.filterwarnings("ignore", "This process .* is multi-threaded")
address, topic, how = sys.argv[1:]
kept = []

def send():
    kept.append(BatchProducer(address))
    for _ in range(20_000):
        kept[-1].send(topic, b"x")

def send_at_the_end():
    while not executors._shutdown:
        time.sleep(0.01)
    send()

def child():
    if how == "thread":
        threading.Thread(target=send_at_the_end, daemon=False).start()
    elif how == "executor":
        kept.append(ThreadPoolExecutor())
        kept[0].submit(send_at_the_end)
    else:
        threading.Thread(target=threading.main_thread().join, daemon=False).start()
        send()

def fork():
    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join()

if how == "of-executor":
    ThreadPoolExecutor().submit(fork).result()
else:
    forker = threading.Thread(target=fork, daemon=True)
    forker.start()
    forker.join()
"""


@pytest.mark.parametrize("how", ["thread", "executor", "of-executor"])
def test_child_flushes_at_exit_whichever_thread_forked_it(address: str, how: str) -> None:
    """`multiprocessing.Pool` forks its replacement workers from a daemon thread."""
    topic = make_topic(address, f"fork-{how}")
    assert run_program(FORKED_BY_THREADS, address, topic, how).returncode == 0
    with Admin(address) as admin:
        assert admin.describe_topic(topic).partitions[0].high_watermark == 20_000
