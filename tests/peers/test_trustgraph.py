"""Published TrustGraph releases on ringlog. 2.7.15 has blocking backends, and 2.11.1 async ones.

Each test runs `trustgraph_program.py` in a process that has one release on its path.
"""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from ringlog.client import Admin
from ringlog.testing import LocalBroker
from tests.pubsub.conformance import crashed

pytestmark = [pytest.mark.peers, pytest.mark.cluster, pytest.mark.timeout(600)]

PROGRAM = Path(__file__).with_name("trustgraph_program.py")


@pytest.fixture(scope="module", params=["2.7.15", "2.11.1"])
def release(request):
    return request.param


@pytest.fixture(scope="module")
def environment(release, tmp_path_factory):
    """Install a release without the Pulsar, RabbitMQ and Kafka clients, which are not needed."""
    folder = tmp_path_factory.mktemp("trustgraph")
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--target", str(folder)]
    subprocess.run([*install, "--no-deps", f"trustgraph-base=={release}"], check=True)
    subprocess.run([*install, "prometheus-client", "requests"], check=True)
    path = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    return {**os.environ, "PYTHONPATH": path, "PUBSUB_BACKEND": ""}


def test_every_trustgraph_schema_round_trips(environment):
    output = subprocess.check_output([sys.executable, PROGRAM, "schemas"], env=environment)
    assert int(output) > 50


@pytest.fixture(scope="module")
def server(release):
    with LocalBroker() as broker:
        yield broker


@pytest.fixture(scope="module")
def ask(release, environment, server):
    """Launch the processor. The returned function sends it a line and returns its next report."""
    command = [sys.executable, PROGRAM, "--ringlog-bootstrap-servers", server.address]
    command += ["--no-metrics", "--no-loki-enabled"]
    if release == "2.11.1":  # before that, each consumer had its own setting
        command += ["--concurrency", "2"]
    with subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as program:

        def exchange(line, outage=contextlib.nullcontext):
            with outage():
                print(line, file=program.stdin, flush=True)
            return json.loads(program.stdout.readline())

        try:
            assert exchange("ready") == {"ready": 1}
            yield exchange
        finally:
            program.kill()


def test_failed_request_is_redelivered_and_counted(ask):
    assert ask("fail") == {"fail": 2}
    assert ask("metrics")["errors"] == 1


def test_rate_limited_request_is_retried_and_counted(ask, server):
    assert ask("limited") == {"limited": 2}
    assert ask("metrics")["rate_limits"] == 1
    with Admin(server.address) as admin:
        (group_id,) = (each.group_id for each in admin.list_groups() if "echo" in each.group_id)
        assert admin.describe_group(group_id).settings["max_attempts"] == 250


def test_requests_are_handled_concurrently(ask):
    assert ask("left right") == {"left": 1, "right": 1}  # each handler waits for the other


def test_request_that_is_sent_during_an_outage_is_answered(ask, server):
    assert list(ask("during", lambda: crashed(server))) == ["during"]


def test_broker_crashes_while_the_handler_runs(ask, server):
    assert ask("hold") == "holding"
    assert list(ask("continue", lambda: crashed(server))) == ["hold"]
    assert ask("after") == {"after": 1}
