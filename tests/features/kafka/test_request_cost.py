"""What a small Produce request costs the broker, in counts that do not depend on the machine."""

import collections
import re
import sys
import threading

import pytest

from ringlog.broker.kafka.messages import core
from tests.features.kafka.secured import SecuredKafkaBroker
from tests.features.kafka.wire import batch, frame, produce_request
from tests.fixtures.certificates import kafka_tls

REQUESTS = 30

REQUEST_PATH = re.compile(
    r"/broker/(kafka|handlers|security)/|/storage/records/|/(dispatch|coroutines|quotas|ssl)\.py$"
)
"""Code that runs only for requests, so that no periodic work is counted with it."""


def on_reactor(broker, call):
    done = threading.Event()
    broker.server._reactor.post(lambda: (call(), done.set()))
    assert done.wait(20)


@pytest.mark.own_process
def test_waiting_requests_share_reads_and_flushes_and_need_few_calls(broker):
    calls = collections.Counter()

    def count(code, event, function):
        if event.endswith("call"):
            calls[function.__name__ if function else code.f_code.co_name] += 1

    with broker.wire() as wire:
        assert wire.produce(batch()).error_code == 0
        rounds = broker.server._flusher.rounds
        on_reactor(broker, lambda: sys.setprofile(count))
        wire.socket.sendall(frame(produce_request(batch()), 9) * REQUESTS)
        responses = [wire.receive(core.ProduceResponse, 9)[1] for _ in range(REQUESTS)]
        on_reactor(broker, lambda: sys.setprofile(None))
    offsets = [one.responses[0].partition_responses[0].base_offset for one in responses]
    assert offsets == list(range(1, REQUESTS + 1))
    assert calls["recv"] + calls["recv_into"] <= 3
    assert broker.server._flusher.rounds - rounds <= 3
    assert calls.total() / REQUESTS < 240


def calls_per_request(broker, produce):
    """Return the Python calls in `REQUEST_PATH` for a request that arrives alone."""
    calls = collections.Counter()

    def count(running, event, _argument):
        if event == "call" and REQUEST_PATH.search(running.f_code.co_filename):
            calls[running.f_code.co_name] += 1

    batches = [batch(producer_id=7, producer_epoch=0, base_sequence=n) for n in range(REQUESTS + 1)]
    produce(batches[0])
    on_reactor(broker, lambda: sys.setprofile(count))
    offsets = [produce(one) for one in batches[1:]]
    on_reactor(broker, lambda: sys.setprofile(None))
    assert offsets == list(range(1, REQUESTS + 1))
    assert not calls["_step"] + calls["resume"], "no request needs a coroutine"
    assert calls["_set_timer"] <= 2, "the requests share a timer"
    return calls.total() / REQUESTS


@pytest.mark.own_process
def test_a_kafka_request_needs_few_calls(broker):
    with broker.wire() as wire:
        assert calls_per_request(broker, lambda data: wire.produce(data).base_offset) < 60


@pytest.mark.own_process
def test_a_native_request_needs_few_calls(broker):
    with broker.client() as client:
        assert calls_per_request(broker, lambda data: client.produce("t", data)) < 44


@pytest.mark.own_process
def test_tls_a_login_and_acls_add_few_calls(tmp_path):
    with SecuredKafkaBroker(tmp_path, **kafka_tls(tmp_path)) as broker:
        broker.create_topic("t")
        broker.add_kafka_user("ann", topic="t")
        with broker.wire_as("ann") as wire:
            assert calls_per_request(broker, lambda data: wire.produce(data).base_offset) < 74
