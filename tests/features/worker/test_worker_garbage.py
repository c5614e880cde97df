"""A worker tunes the garbage collector, but still collects the cycles of its function."""

import gc
import json
import subprocess
import sys
import weakref

import pytest

from ringlog.client import BatchProducer, Consumer, Record
from ringlog.client.runtime import collector
from ringlog.tools.cli.worker.function import Function
from ringlog.tools.cli.worker.unfinished import UnfinishedCalls
from tests.fixtures.clients import make_topic
from tests.fixtures.processes import environment

COUNT = 6000
MODULE = """
import atexit, gc, json, weakref
import pydantic

__import__("closing")  # pydantic keeps this module alive at the exit, so it must not refer to that

alive = weakref.WeakSet()
seen = {"decoding": 0, "most_alive": 0}
atexit.register(lambda: print(json.dumps(seen)))

class Order(pydantic.BaseModel):
    number: int
    def model_post_init(self, _):
        seen["decoding"] = gc.get_threshold()[0]

class Cycle:
    def __init__(self):
        self.me = self
        self.parts = [[] for _ in range(10)]

def handle(order: Order):
    alive.add(Cycle())
    seen["most_alive"] = max(seen["most_alive"], len(alive))
"""
CLOSING = """
import os

class Closing:
    def __del__(self, mkdir=os.mkdir):
        mkdir("finalized")

closing = Closing()
closing.me = closing
"""


@pytest.fixture
def address(broker):
    make_topic(broker.address, "t")
    with BatchProducer(broker.address, value_serializer="json") as producer:
        producer.send_many("t", [{"number": number} for number in range(COUNT)])
    return broker.address


def test_cycles_are_collected_during_the_run_and_at_the_exit(address, tmp_path):
    (tmp_path / "shop.py").write_text(MODULE)
    (tmp_path / "closing.py").write_text(CLOSING)
    command = [sys.executable, "-m", "ringlog", "worker", "shop:handle", "--topic", "t"]
    command += ["--group", "g", "--until-end", "--bootstrap-servers", address]
    done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, check=True)
    seen = json.loads(done.stdout)
    assert seen["decoding"] == collector.POSTPONED_THRESHOLD
    assert 0 < seen["most_alive"] < COUNT / 2
    assert (tmp_path / "finalized").exists()


def test_consumer_of_an_application_leaves_the_collector_alone(address):
    def threshold(_data):
        return gc.get_threshold()

    with Consumer("t", bootstrap_servers=address, group_id="g", value_deserializer=threshold) as c:
        assert c.poll(20)[0].value == gc.get_threshold()


@pytest.mark.parametrize("own", [0, 500, 10**6])
def test_threshold_of_the_application_stays(own):
    before = gc.get_threshold()
    try:
        with collector.tuned():
            outer = collector.postpone()
            gc.set_threshold(own)
            collector.resume(collector.postpone())
            collector.resume(outer)
            assert gc.get_threshold() == (own, *before[1:])
    finally:
        gc.set_threshold(*before)


class Order:
    pass


def test_batch_is_freed_when_its_call_has_ended():
    """If the next call frees it, a quick function seems slow, and another thread decodes for it."""
    function = Function(len, Order, is_async=False)
    handle = UnfinishedCalls().tracking(function.handle_batch)
    records = [Record(value=Order())]
    order = weakref.ref(records[0].value)
    assert handle(records) == 1
    del records
    assert order() is None
