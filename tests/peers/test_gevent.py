"""The synchronous clients work under real gevent. Run with `tools/test peers`."""

import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import pytest

from ringlog.client import Admin, Consumer
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic
from tests.fixtures.processes import run_program
from tests.fixtures.secured import SecuredBroker

pytestmark = pytest.mark.peers

early_and_late = pytest.mark.parametrize("when", ["early", "late"])


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with InProcessBroker(tmp_path_factory.mktemp("broker")) as broker:
        yield broker.address


def run_scenario(address, when, scenario):
    program = Path(__file__).with_name("gevent_program.py")
    command = [sys.executable, "-W", "ignore", program, address, when, scenario]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr, done.stderr


@early_and_late
@pytest.mark.parametrize(
    "scenario",
    [
        "shared_clients",
        "one_at_a_time",
        "full_buffer",
        "transactions",
        "handlers",
        "interrupted_and_busy_polls",
        "logging_from_a_callback",
        "fork",
        "publish_and_subscribe",
        "asyncio_is_refused",
    ],
)
def test_scenario(address, when, scenario):
    run_scenario(address, when, scenario)


@pytest.mark.parametrize("scenario", ["one_at_a_time", "close_during_a_send"])
def test_scenario_with_keys(tmp_path, monkeypatch, scenario):
    with SecuredBroker(tmp_path) as broker:
        monkeypatch.setenv("RINGLOG_CREDENTIALS", str(broker.admin_key))
        run_scenario(broker.address, "late", scenario)


@early_and_late
def test_buffered_records_are_sent_at_exit(address, when):
    run_scenario(address, when, "exit_without_close")
    with Consumer(
        f"exit_without_close-{when}", bootstrap_servers=address, auto_offset_reset="earliest"
    ) as consumer:
        assert [record.value for record in consumer.poll(10)] == [b"last"]


SITE = """
{first_line}
import celery, ringlog.celery
from ringlog.client import Admin, BatchProducer

admin, producer = Admin({address!r}), BatchProducer({address!r})
producer.send_and_wait({topic!r}, b"loaded", timeout=20)
tasks = celery.Celery(broker="ringlog://{address}")
tasks.send_task("loaded")

def application(environ, start_response):
    admin.list_topics()
    tasks.send_task("visited", queue={topic!r})
    producer.send_and_wait({topic!r}, environ["PATH_INFO"].encode(), timeout=20)
    start_response("200 OK", [])
    return []
"""


@pytest.mark.parametrize(
    ("options", "first_line"),
    [("", ""), ("--preload", ""), ("--preload", "from gevent import monkey; monkey.patch_all()")],
    ids=["plain", "preload", "patch-first"],
)
def test_gunicorn_worker(address, tmp_path, options, first_line):
    topic = make_topic(address, tmp_path.name)
    site = SITE.format(first_line=first_line, address=address, topic=topic)
    (tmp_path / "wsgi.py").write_text(site)
    paths = [f"/{number:03}" for number in range(200)]

    def get(path):
        connection = HTTPConnection(*listener.getsockname(), timeout=30)
        try:
            connection.request("GET", path)
            return connection.getresponse().status
        finally:
            connection.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        serve = f"gunicorn -k gevent -w 2 --no-control-socket -b fd://{listener.fileno()} {options}"
        server = subprocess.Popen(
            [sys.executable, "-m", *serve.split(), "wsgi"],
            cwd=tmp_path,
            pass_fds=[listener.fileno()],
            stderr=subprocess.PIPE,
            text=True,
        )
        try:
            with ThreadPoolExecutor(20) as pool:
                assert set(pool.map(get, paths)) == {200}
        finally:
            server.terminate()
            log = server.communicate()[1]
    assert "Traceback" not in log, log
    with Admin(address) as admin:
        assert admin.describe_topic(f"celery.{topic}").partitions[0].log_end == len(paths)
    stored = []
    with Consumer(topic, bootstrap_servers=address, auto_offset_reset="earliest") as consumer:
        while records := consumer.poll(10 if len(stored) < len(paths) else 0.2):
            stored += [one.value.decode() for one in records if one.value != b"loaded"]
    assert sorted(stored) == paths


PROGRAM = """
import sys, warnings
warnings.simplefilter("ignore")
from gevent import joinall, monkey, spawn
monkey.patch_all()
from kafka import KafkaProducer
producer = KafkaProducer(bootstrap_servers=sys.argv[1])
jobs = [spawn(lambda: producer.send("t", b"v").get(30).offset) for _ in range(3)]
print(sorted(job.value for job in joinall(jobs)))
producer.close()
"""


def test_kafka_python_sends_under_gevent(tmp_path):
    with InProcessBroker(tmp_path, kafka_listen="127.0.0.1:0") as broker:
        make_topic(broker.address, "t")
        done = run_program(PROGRAM, str(broker.server.kafka_endpoint))
    assert done.stdout == "[0, 1, 2]\n", done.stderr
