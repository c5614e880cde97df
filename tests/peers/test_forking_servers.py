"""Under uWSGI and gunicorn, workers that inherit a producer store every record that it confirms."""

import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from ringlog.client import Consumer
from tests.fixtures.clients import make_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.peers

APPLICATION = """
import os, time
from ringlog.client import BatchProducer

producer = BatchProducer()
for _ in range(int(os.environ["EARLY_SENDS"])):
    producer.send_and_wait("t", "loading", timeout=30)
time.sleep(0.5)  # a worker never starts if uWSGI forks it while the I/O thread is still busy

def application(environ, start_response):
    path = environ["PATH_INFO"]
    if int(path[1:]) % 2:
        producer.send("t", path).result(30)
    else:
        producer.send_and_wait("t", path, timeout=30)
    start_response("200 OK", [])
    return [str(os.getpid()).encode()]
"""
UWSGI = [
    "-c",
    "import pyuwsgi, sys; pyuwsgi.run(sys.argv[1:])",
    "--http-socket=fd://{fd}",
    "--master",
    "--processes=4",
    "--module=shop",
]
SERVERS = {
    "uwsgi": UWSGI,
    "uwsgi-threads": [*UWSGI, "--threads=3"],
    "uwsgi-hooks": [*UWSGI, "--py-call-uwsgi-fork-hooks"],
    "gunicorn": ["-m", "gunicorn", "--bind=fd://{fd}", "--preload", "--workers=4", "shop"],
}


@pytest.mark.parametrize("early_sends", [0, 3])
@pytest.mark.parametrize("server", SERVERS)
def test_every_confirmed_record_is_stored_once(broker, tmp_path, capfd, server, early_sends):
    make_topic(broker.address, "t")
    (tmp_path / "shop.py").write_text(APPLICATION)
    variables = {
        "RINGLOG_BOOTSTRAP_SERVERS": broker.address,
        "EARLY_SENDS": str(early_sends),
        "HOME": str(tmp_path),
    }
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        process = subprocess.Popen(
            [sys.executable, *(word.format(fd=listener.fileno()) for word in SERVERS[server])],
            cwd=tmp_path,
            env=os.environ | variables,
            pass_fds=[listener.fileno()],
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
    workers = {}

    def request(number):
        workers[f"/{number}"] = http.get(f"{url}/{number}").raise_for_status().text

    def several_workers_have_answered():
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(request, range(len(workers), len(workers) + 40)))
        return len(set(workers.values())) > 1

    # uWSGI closes each connection without saying so, and another thread could then reuse it.
    headers = {"Connection": "close"}
    try:
        with httpx.Client(timeout=WAIT_TIMEOUT_S, headers=headers, trust_env=False) as http:
            until(several_workers_have_answered)
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    with Consumer(bootstrap_servers=broker.address) as consumer:
        stored = [record.value.decode() for record in consumer.replay("t")]
    assert sorted(stored) == sorted([*workers, *["loading"] * early_sends])
    is_risky = early_sends > 0 and server in {"uwsgi", "uwsgi-threads"}
    assert ("before uWSGI forks" in capfd.readouterr().err) == is_risky
