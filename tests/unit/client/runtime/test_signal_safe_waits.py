"""Waits on the main thread react to signals that were delivered to other threads."""

import subprocess
import sys
import threading

from ringlog.client.network.engine import monotonic_ms
from ringlog.client.protocol.messages import ApiKey
from ringlog.client.runtime import signal_safe
from tests.unit.client.scripted_broker import ScriptedBroker

TAKEN_ELSEWHERE = """
import os, signal, sys, threading
from ringlog.client import Admin, BatchProducer
from ringlog.client.runtime.signal_safe import Monitor

signal.signal(signal.SIGINT, signal.default_int_handler)
producer, monitor = BatchProducer(sys.argv[1], buffer_memory=1 << 20), Monitor()
delivery = producer.send("t", bytes(900_000))
admin = Admin(sys.argv[1])
monitor.acquire()
for call in (
    lambda: producer.send("t", bytes(900_000)),
    lambda: delivery.result(60),
    lambda: admin.delete_topic("t"),
    lambda: monitor.wait(60),
):
    try:
        threading.Timer(0.1, signal.raise_signal, [signal.SIGINT]).start()
        call()
    except KeyboardInterrupt:
        print("ended", flush=True)
os.execv(sys.executable, ["python", "-c", ""])  # any exit would wait for the send
"""


def test_signal_delivered_to_another_thread_interrupts_every_kind_of_wait() -> None:
    with ScriptedBroker({"t": 1}) as broker:
        answered = {ApiKey.VERSIONS, ApiKey.METADATA}
        broker.script = lambda request, _: None if request.api_key in answered else "drop"
        typed = [sys.executable, "-c", TAKEN_ELSEWHERE, broker.address]
        assert subprocess.check_output(typed, text=True, timeout=15).split() == ["ended"] * 4


def test_wait_spanning_several_signal_checks_lasts_its_full_timeout() -> None:
    lock, began_ms = threading.Lock(), monotonic_ms()
    assert signal_safe.acquire(lock, None)
    assert not signal_safe.acquire(lock, 1.5 * signal_safe.SIGNAL_CHECK_S)
    assert monotonic_ms() - began_ms >= 1_400 * signal_safe.SIGNAL_CHECK_S
