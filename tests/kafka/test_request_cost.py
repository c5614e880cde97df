"""What a small Produce request costs the broker, in counts that do not depend on the machine."""

import collections
import sys
import threading

from ringlog.broker.kafka.messages import core
from tests.kafka.wire import batch, frame, produce_request

REQUESTS = 30


def on_reactor(broker, call):
    done = threading.Event()
    broker.server._reactor.post(lambda: (call(), done.set()))
    assert done.wait(20)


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
    assert calls.total() / REQUESTS < 330
