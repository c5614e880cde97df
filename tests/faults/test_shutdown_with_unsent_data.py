"""A client or the broker shuts down while it still has data to send to the other."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ringlog.broker.config.endpoint import parse_endpoint
from tests.faults.test_slow_and_vanished_clients import fill, send_fetches
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import CliBroker
from tests.fixtures.raw_sockets import dealer
from tests.fixtures.waiting import WAIT_TIMEOUT_S

PRODUCER = """
import sys
from ringlog.client import BatchProducer
from ringlog.client.errors import RinglogError
producer = BatchProducer(sys.argv[1])
producer.send("unsent", b"first").result(60)
print("stop", flush=True)
sys.stdin.readline()
sent = [producer.send("unsent", bytes(1000)) for _ in range(10_000)]
try:
    producer.close(timeout=0.5)
except RinglogError as error:
    print(type(error).__name__, flush=True)
print(all(delivery.done() for delivery in sent), flush=True)
"""

pytestmark = pytest.mark.cluster


def test_neither_client_nor_broker_hangs_at_shutdown(tmp_path: Path) -> None:
    with CliBroker(tmp_path) as broker:
        fill(broker, "unsent")
        command = [sys.executable, "-c", PRODUCER, broker.address]
        with subprocess.Popen(
            command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as client:
            assert client.stdout is not None
            assert client.stdout.readline() == "stop\n"
            os.kill(broker.pid, signal.SIGSTOP)
            try:
                output, _ = client.communicate("go\n", timeout=WAIT_TIMEOUT_S)
            finally:
                client.kill()
                os.kill(broker.pid, signal.SIGCONT)
        assert client.returncode == 0
        assert output.splitlines()[-1] == "True", f"each delivery has an outcome: {output}"
        with dealer(parse_endpoint(broker.address, listener=False), RCVHWM=1, RCVBUF=4096) as slow:
            send_fetches(slow, "unsent")
            assert slow.poll(60_000)
            broker.stop()  # must exit with status 0 within `stop_timeout_ms`
    assert "stop_timeout_ms" not in broker.log()
