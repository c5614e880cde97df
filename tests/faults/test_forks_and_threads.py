"""A producer's sockets after a fork, and a producer shared by many threads."""

import subprocess
import sys

import pytest

from tests.fixtures.paths import ROOT
from tests.fixtures.processes import CliBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S

FORKS = """
import os, sys
from ringlog.client import BatchProducer
producer = BatchProducer(sys.argv[1])
producer.send("w8", b"parent").result(60)
child = os.fork()
if child == 0:
    producer.send("w8", b"child").result(60)
    os._exit(7)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
producer.send("w8", b"parent").result(60)
producer.close()
"""

THREADS = """
import sys, threading
from ringlog.client import BatchProducer
sys.setswitchinterval(1e-6)  # switch threads inside `send`, not only between calls
producer = BatchProducer(sys.argv[1])
together = threading.Barrier(8)
def send(name):
    together.wait()
    for number in range(500):
        producer.send("w8", b"%d %d" % (name, number)).add_done_callback(lambda _: None)
threads = [threading.Thread(target=send, args=(name,)) for name in range(8)]
for thread in threads: thread.start()
for thread in threads: thread.join()
producer.close()
"""

pytestmark = pytest.mark.cluster


def run(program: str, broker: CliBroker) -> None:
    """Run a Python program and assert that it exits with status 0."""
    command = [sys.executable, "-c", program, broker.address]
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stderr


def test_producer_is_safe_across_a_fork_and_between_threads(
    broker_process: CliBroker,
) -> None:
    broker_process.output_of("topic", "create", "w8")
    run(FORKS, broker_process)
    assert broker_process.everything_in("w8") == b"parent\nchild\nparent\n"
    run(THREADS, broker_process)
    lines = [line.split() for line in broker_process.everything_in("w8").splitlines()[3:]]
    for name in range(8):
        of_one = [int(number) for thread, number in lines if int(thread) == name]
        assert of_one == list(range(500)), "each once, and in the order of its thread"
