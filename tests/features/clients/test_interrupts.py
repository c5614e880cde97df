"""Ctrl-C interrupts every blocking call promptly, and sent records are delivered at exit."""

import json
import signal
import subprocess
import sys
from unittest.mock import patch

import pytest

from ringlog.client import BatchProducer, Consumer
from tests.fixtures.clients import consumer_of, make_topic, read
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.paths import ROOT
from tests.fixtures.waiting import WAIT_TIMEOUT_S, collect_garbage, until

PROGRAM = """
import json, os, signal, sys, threading, time
from ringlog.client import BatchProducer, Consumer

address, topic = sys.argv[1:]
waits = {}

def interrupted(name, call):
    sent = []
    def interrupt():
        sent.append(time.monotonic())
        os.kill(os.getpid(), signal.SIGINT)
    try:
        threading.Timer(0.05, interrupt).start()
        call()
    except KeyboardInterrupt:
        waits[name] = time.monotonic() - sent[0]

consumer = Consumer(topic, bootstrap_servers=address, group_id=topic, fetch_max_wait_ms=20_000)
producer = BatchProducer(address, buffer_memory=1 << 20, linger_ms=60_000)
producer.send(topic, b"first").result(30)
left = 2
while left:
    left -= len(consumer.poll(60))
interrupted("poll", lambda: consumer.poll(60))
interrupted("iterate", lambda: next(iter(consumer)))
print("go silent", flush=True)
sys.stdin.readline()
interrupted("result", lambda: producer.send(topic, b"second").result(60))
interrupted("flush", lambda: producer.flush(60))
interrupted("lag", consumer.lag)
interrupted("full buffer", lambda: producer.send(topic, b"x" * ((1 << 20) - 40)))
print(json.dumps(waits), flush=True)
sys.stdin.readline()
last = BatchProducer(address, linger_ms=60_000)
for value in (b"leaves at once", b"waits", b"for more"):
    last.send(topic, value)
os.kill(os.getpid(), signal.SIGINT)
"""


def test_ctrl_c_interrupts_every_blocking_call_and_the_program_exits(
    address: str, proxy: CuttingProxy
) -> None:
    """Interrupt calls that would block for a minute. A final SIGINT ends the program."""
    topic = make_topic(address, "interrupt", records=1)
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM, proxy.address, topic],
        cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    ) as program:  # fmt: skip
        assert program.stdin is not None
        assert program.stdout is not None
        assert program.stdout.readline() == "go silent\n"
        proxy.pause()
        program.stdin.write("\n")
        program.stdin.flush()
        waits = json.loads(program.stdout.readline())
        proxy.restore()
        _, errors = program.communicate("\n", timeout=WAIT_TIMEOUT_S)
    assert list(waits) == ["poll", "iterate", "result", "flush", "lag", "full buffer"]
    # Only the fastest has a strict limit, because a busy machine can stall any of them.
    assert min(waits.values()) < 0.1
    assert max(waits.values()) < 15
    assert program.returncode == -signal.SIGINT
    without_warning = errors.partition("this consumer acknowledged none")[0]
    assert without_warning.endswith("KeyboardInterrupt\n"), errors
    assert errors.count("Traceback") == 1, errors
    with consumer_of(address, topic, auto_offset_reset="earliest") as consumer:
        values = {record.value for record in read(consumer, 6)}
    assert values == {b"0", b"first", b"second", b"leaves at once", b"waits", b"for more"}


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("kind", ["producer", "reader", "member"])
def test_io_thread_ends_when_a_client_is_collected_after_an_interrupted_close(
    address: str, kind: str
) -> None:
    topic = make_topic(address, f"interrupt-close-{kind}")
    client: BatchProducer | Consumer
    if kind == "producer":
        client = BatchProducer(address)
        client.send(topic, b"x")
    else:
        client = consumer_of(address, topic, group_id=topic if kind == "member" else None)
    io = client._client
    with patch.object(io, "close", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        client.close()
    del client
    collect_garbage()
    until(lambda: not io.has_thread, "the I/O thread has ended")
