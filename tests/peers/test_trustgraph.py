"""Published TrustGraph releases on ringlog.

1.8.21 has the first backend interface, 2.7.15 the last blocking one, and 2.11.1 an async one.
Each test runs a program in a process that has one release on its path.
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
from tests.features.pubsub.conformance import crashed

pytestmark = [pytest.mark.peers, pytest.mark.cluster, pytest.mark.timeout(600)]

PROGRAM = Path(__file__).with_name("trustgraph_program.py")
QUIET = ["--no-metrics", "--no-loki-enabled"]


@pytest.fixture(scope="module", params=["1.8.21", "2.7.15", "2.11.1"])
def release(request):
    return request.param


def install(folder, *arguments):
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target"]
    subprocess.run([*command, folder, *arguments], check=True)


def environment_with(folder):
    """Return an environment in which none of TrustGraph's default hosts is used."""
    nowhere = "127.0.0.1:1"
    return {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")])),
        "PUBSUB_BACKEND": "",
        "PUBSUB_STATE_DIR": str(folder / "state"),
        "RINGLOG_BOOTSTRAP_SERVERS": nowhere,
        "PULSAR_HOST": f"pulsar://{nowhere}",
        "PULSAR_ADMIN_URL": f"http://{nowhere}",
        "RABBITMQ_HOST": "127.0.0.1",
        "RABBITMQ_PORT": "1",
        "KAFKA_BOOTSTRAP_SERVERS": nowhere,
        "LOKI_URL": f"http://{nowhere}",
        "OPENAI_BASE_URL": f"http://{nowhere}",
        "no_proxy": "127.0.0.1",
    }


@pytest.fixture(scope="module")
def environment(release, tmp_path_factory):
    """Install a release with only the libraries that it always imports."""
    folder = tmp_path_factory.mktemp("trustgraph")
    install(folder, "--no-deps", f"trustgraph-base=={release}")
    install(folder, "prometheus-client", "requests", *["pulsar-client"] * (release == "1.8.21"))
    return environment_with(folder)


def test_messages_arrive_as_with_trustgraphs_own_serializer(environment):
    program = PROGRAM.with_name("trustgraph_schemas.py")
    counts = json.loads(subprocess.check_output([sys.executable, program], env=environment))
    assert counts["schemas"] > 50
    assert counts["compared"] > 20 * counts["schemas"]


@pytest.fixture(scope="module")
def server(release):
    with LocalBroker() as broker:
        yield broker


@pytest.fixture(scope="module")
def ask(release, environment, server):
    """Launch the processor. The returned function sends it a line and returns its next report."""
    command = [sys.executable, PROGRAM, "--ringlog-bootstrap-servers", server.address]
    command += ["--pubsub-backend", "ringlog", *QUIET]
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
        (group_id,) = (one.group_id for one in admin.list_groups() if "..echo" in one.group_id)
        assert admin.describe_group(group_id).settings["max_attempts"] == 250


def test_requests_are_handled_concurrently(ask):
    assert ask("left right") == {"left": 1, "right": 1}  # each handler waits for the other


def test_request_that_is_sent_during_an_outage_is_answered(ask, server):
    assert list(ask("during", lambda: crashed(server))) == ["during"]


def test_broker_crashes_while_the_handler_runs(ask, server):
    assert ask("hold") == "holding"
    assert list(ask("continue", lambda: crashed(server))) == ["hold"]
    assert ask("after") == {"after": 1}


LAUNCHER = """
import importlib, sys
from ringlog.pubsub import install_into_trustgraph
install_into_trustgraph()
importlib.import_module(sys.argv.pop(1)).run()
"""


def test_prompt_service_calls_the_llm_service_through_a_broker_restart(tmp_path):
    """Both services are TrustGraph's own, and the model's HTTP API is a local stand-in."""
    install(tmp_path, "--no-deps", "trustgraph-base==2.11.1", "trustgraph-flow==2.11.1")
    install(tmp_path, "prometheus-client", "requests", "ibis", "jsonschema", "openai")
    with LocalBroker() as broker, contextlib.ExitStack() as stack:
        environment = environment_with(tmp_path) | {"RINGLOG_BOOTSTRAP_SERVERS": broker.address}

        def start(*arguments, **pipes):
            command = [sys.executable, *arguments]
            process = stack.enter_context(subprocess.Popen(command, env=environment, **pipes))
            stack.callback(process.kill)
            return process

        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        user = start(PROGRAM.with_name("trustgraph_user.py"), **pipes)
        model = ["--url", user.stdout.readline().strip(), "--api-key", "test", "--model", "echo"]
        start("-c", LAUNCHER, "trustgraph.prompt.template", *QUIET)
        start("-c", LAUNCHER, "trustgraph.model.text_completion.openai", *QUIET, *model)

        def ask(*names):
            print(*names, file=user.stdin, flush=True)

        ask("anna")
        assert json.loads(user.stdout.readline()) == ["GREET ANNA"]
        ask("hold")  # the model holds its answer until the next line, so both services are busy
        assert json.loads(user.stdout.readline()) == "holding"
        with crashed(broker):
            ask("continue")
        assert json.loads(user.stdout.readline()) == ["GREET HOLD"]
        with crashed(broker):
            ask("ben", "cleo")
        assert json.loads(user.stdout.readline()) == ["GREET BEN", "GREET CLEO"]
