"""The tasks of a `multiprocessing.Pool` lose no sends when the pool ends."""

import pytest

from ringlog import speedups
from ringlog.client import Consumer
from tests.fixtures.clients import make_topic
from tests.fixtures.processes import run_program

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
