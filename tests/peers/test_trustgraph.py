"""Published TrustGraph releases on ringlog. 2.7.15 has blocking backends, and 2.11.1 async ones.

Each test runs `test_trustgraph_program.py` in a process that has one release on its path.
"""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.pubsub.restartable import RestartableBroker

pytestmark = [pytest.mark.peers, pytest.mark.cluster, pytest.mark.timeout(600)]

PROGRAM = Path(__file__).with_name("test_trustgraph_program.py")


@pytest.fixture(scope="module", params=["2.7.15", "2.11.1"])
def environment(request, tmp_path_factory):
    """Install a release without the Pulsar, RabbitMQ and Kafka clients, which are not needed."""
    folder = tmp_path_factory.mktemp("trustgraph")
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--target", str(folder)]
    subprocess.run([*install, "--no-deps", f"trustgraph-base=={request.param}"], check=True)
    subprocess.run([*install, "prometheus-client", "requests"], check=True)
    path = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    return {**os.environ, "PYTHONPATH": path, "PUBSUB_BACKEND": ""}


def test_every_trustgraph_schema_round_trips(environment):
    output = subprocess.check_output([sys.executable, PROGRAM, "schemas"], env=environment)
    assert int(output) > 50


def test_processor_survives_a_failing_handler_and_a_broker_restart(environment, tmp_path):
    with contextlib.closing(RestartableBroker(tmp_path)) as broker:
        flags = ["--ringlog-bootstrap-servers", broker.address]
        with subprocess.Popen(
            [sys.executable, PROGRAM, "processor", *flags],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            bufsize=1,
        ) as program:

            def answer():
                return json.loads(program.stdout.readline())

            try:
                print("plain", file=program.stdin)
                assert answer() == {"text": "plain", "deliveries": 1}
                print("fail", file=program.stdin)
                assert answer() == {"text": "fail", "deliveries": 2}
                with broker.stopped():
                    print("during", file=program.stdin)
                    assert program.stdout.readline() == "sending\n"
                assert answer()["text"] == "during"
                print("after", file=program.stdin)
                assert answer() == {"text": "after", "deliveries": 1}
                print("metrics", file=program.stdin)
                assert answer()["failures"] == 1
            finally:
                program.kill()
