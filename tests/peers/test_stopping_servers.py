"""What web servers and task queues do to a send that is still in the buffer when a worker ends."""

import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager, suppress

import pytest

from ringlog.client import Admin, Consumer
from tests.features.pubsub import servers
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.peers

JOBS = """
import os, pathlib, time
from ringlog.client import BatchProducer

producer = BatchProducer()

def job():
    producer.send_and_wait("t", "connected", timeout=30)
    pathlib.Path("connected").touch()
    while not os.path.exists("paused"):
        time.sleep(0.01)
    for _ in range(20):
        producer.send("t", "buffered")
    producer.send("t", bytes(int(os.environ["LAST_BYTES"])))
    pathlib.Path("sent").touch()
"""
WSGI = """
def application(environ, start_response):
    job()
    time.sleep(0.5)
    start_response("200 OK", [])
    return []
"""
ASGI = """
from contextlib import asynccontextmanager
from fastapi import FastAPI

@asynccontextmanager
async def lifespan(app):
    with producer:
        yield

app = FastAPI(lifespan=lifespan)
app.get("/")(job)
"""
DRAMATIQ = """
import dramatiq
from dramatiq.brokers.redis import RedisBroker

dramatiq.set_broker(RedisBroker(url=os.environ["REDIS_URL"]))
enqueue = dramatiq.actor(job).send
"""
CELERY = """
from celery import Celery

app = Celery(broker=os.environ["REDIS_URL"])
enqueue = app.task(job).delay
"""
RQ = """
import redis, rq

def enqueue():
    rq.Queue(connection=redis.Redis.from_url(os.environ["REDIS_URL"])).enqueue(job)
"""
UWSGI = [
    *("-c", "import pyuwsgi, sys; pyuwsgi.run(sys.argv[1:])"),
    *("--http-socket=fd://{fd}", "--master", "--module=jobs"),
]
GRACEFUL = "--hook-master-start=unix_signal:15 gracefully_kill_them_all"
WEB_SERVERS = {
    "gunicorn": (WSGI, ["-m", "gunicorn", "--bind=fd://{fd}", "--preload", "jobs"]),
    "uwsgi": (WSGI, [*UWSGI, GRACEFUL]),
    "uwsgi-threads": (WSGI, [*UWSGI, GRACEFUL, "--threads=3"]),
    "uvicorn": (ASGI, ["-m", "uvicorn", "--fd={fd}", "jobs:app"]),
}
TASK_QUEUES = {
    "dramatiq": (DRAMATIQ, ["-m", "dramatiq", "--processes=1", "jobs"]),
    "celery": (CELERY, ["-m", "celery", "--app=jobs", "worker", "-c1", "--without-mingle"]),
    "rq": (RQ, ["-c", "from rq.cli import main; main()", "worker", "--url={redis}"]),
}
OUTAGE_S = 1.5
SENDS = 22


@contextmanager
def running(arguments, folder, **options):
    process = subprocess.Popen(
        [sys.executable, *arguments],
        cwd=folder,
        stdin=subprocess.DEVNULL,
        start_new_session=True,
        **options,
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture(params=[False, True], ids=["accepted", "refused"])
def is_refused(request):
    return request.param


@pytest.fixture
def proxy(broker, tmp_path, monkeypatch, is_refused):
    with Admin(broker.address) as admin:
        admin.create_topic("t", config={"max.message.bytes": 100_000})
    with CuttingProxy(broker.address) as proxy:
        monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", proxy.address)
        monkeypatch.setenv("LAST_BYTES", "200000" if is_refused else "0")
        monkeypatch.setenv("HOME", str(tmp_path))
        yield proxy


def send_during_an_outage(proxy, folder):
    until((folder / "connected").exists)
    proxy.pause()
    (folder / "paused").touch()
    until((folder / "sent").exists)


def stop(process, proxy):
    """Stop the server, end the outage a little later, and return the exit code."""
    process.terminate()
    time.sleep(OUTAGE_S)
    proxy.restore()
    return process.wait(WAIT_TIMEOUT_S)


def count_stored(broker):
    with Consumer(bootstrap_servers=broker.address) as consumer:
        return len(list(consumer.replay("t")))


def assert_stored_or_reported(broker, capfd, name, code, is_refused):
    log = "".join(capfd.readouterr())
    assert count_stored(broker) == SENDS - is_refused, log
    assert ("failed to deliver 1 record" in log) == is_refused, log
    if name in {"gunicorn", "dramatiq", "celery"}:  # the others choose their own exit code
        assert code == (120 if is_refused else 0), log


@contextmanager
def in_a_request(source, command, proxy, folder):
    (folder / "jobs.py").write_text(JOBS + source)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        arguments = [word.format(fd=listener.fileno()) for word in command]
        with (
            running(arguments, folder, pass_fds=[listener.fileno()]) as process,
            socket.create_connection(listener.getsockname(), WAIT_TIMEOUT_S) as web,
        ):
            web.sendall(b"GET / HTTP/1.0\r\n\r\n")
            send_during_an_outage(proxy, folder)
            yield process


@pytest.mark.parametrize("name", WEB_SERVERS)
def test_a_web_server_delivers_its_buffer(broker, proxy, tmp_path, capfd, name, is_refused):
    with in_a_request(*WEB_SERVERS[name], proxy, tmp_path) as process:
        code = stop(process, proxy)
    assert_stored_or_reported(broker, capfd, name, code, is_refused)


@pytest.mark.parametrize("is_refused", [False])
def test_uwsgi_waits_for_a_worker_that_it_replaces(broker, proxy, tmp_path):
    command = [*UWSGI, "--max-requests=1", "--min-worker-lifetime=0"]
    with in_a_request(WSGI, command, proxy, tmp_path):
        time.sleep(OUTAGE_S)
        proxy.restore()
        until(lambda: count_stored(broker) == SENDS)


@pytest.mark.parametrize("is_refused", [False])
def test_uwsgi_needs_the_graceful_stop_that_the_manual_asks_for(broker, proxy, tmp_path):
    busy = WSGI.replace("sleep(0.5)", "sleep(60)")
    with in_a_request(busy, [*UWSGI, "--die-on-term"], proxy, tmp_path) as process:
        process.terminate()
        process.wait(WAIT_TIMEOUT_S)
    assert count_stored(broker) < SENDS


@pytest.mark.parametrize("name", TASK_QUEUES)
def test_a_task_queue_delivers_its_buffer(
    broker, proxy, tmp_path, capfd, monkeypatch, name, is_refused
):
    source, command = TASK_QUEUES[name]
    (tmp_path / "jobs.py").write_text(JOBS + source)
    with servers.redis(tmp_path) as redis:
        monkeypatch.setenv("REDIS_URL", url := redis.config["redis_url"])
        with running(["-c", "import jobs; jobs.enqueue()"], tmp_path) as client:
            assert client.wait(WAIT_TIMEOUT_S) == 0
        with running([word.format(redis=url) for word in command], tmp_path) as process:
            send_during_an_outage(proxy, tmp_path)
            code = stop(process, proxy)
    assert_stored_or_reported(broker, capfd, name, code, is_refused)
