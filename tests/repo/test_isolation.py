"""No test can affect the next: what it leaves behind fails it, and it can have its own process."""

import os
import re
import subprocess
import sys

import pytest

from tests.fixtures.paths import ROOT

TESTS = """
import asyncio, os, threading, time
from concurrent.futures import ThreadPoolExecutor
import pytest
from ringlog.client import Admin, AsyncAdmin
from ringlog.client.runtime import handler_sends
from tests.fixtures.broker import InProcessBroker
from tests.runner import leftovers

leftovers.GRACE_S = 0.2
KEPT = []

def hang():
    threading.Thread(target=threading.Event().wait, name="hanging", daemon=True).start()

@pytest.fixture(scope="module")
def shared():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        yield pool

def test_shared_server_starts_a_thread(shared):
    shared.submit(hang).result()

@pytest.fixture(scope="module")
def shared_admin(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shared")
    with InProcessBroker(folder) as broker, Admin(broker.address) as admin:
        yield admin

def test_shared_client_starts(shared_admin):
    shared_admin.list_topics()

def test_thread():
    hang()

def test_client(broker):
    KEPT.append(Admin(broker.address, client_id="blocking"))
    KEPT[-1].list_topics()

def test_asyncio_client(broker):
    KEPT.append(AsyncAdmin(broker.address, client_id="asyncio"))
    KEPT.append(asyncio.new_event_loop())
    KEPT[-1].run_until_complete(KEPT[-2].list_topics())

def test_worker():
    handler_sends.add_worker(hang)

def test_after_the_others():
    assert KEPT

@pytest.mark.own_process
def test_alone(tmp_path, caplog):
    assert (KEPT, threading.active_count(), handler_sends.HAS_WORKERS) == ([], 1, [])
    hang()

@pytest.mark.own_process
def test_fails_alone():
    print("its output")
    assert [1] == [2]

@pytest.mark.own_process
def test_dies_alone():
    os._exit(7)

@pytest.mark.own_process
@pytest.mark.timeout(0.2)
def test_hangs_alone():
    time.sleep(60)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize("processes", ["0", "1"])
def test_only_the_guilty_tests_fail(processes, tmp_path):
    (tmp_path / "test_a.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-rA", "-n", processes]
    variables = os.environ | {"PYTHONPATH": str(ROOT), "COLUMNS": "300"}
    done = subprocess.run(
        command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
    )
    failed = dict(re.findall(r"^(?:FAILED|ERROR) test_a.py::test_(\w+) - (.*)", done.stdout, re.M))
    expected = {
        "thread": "left behind the thread 'hanging'.",
        "client": "left behind the client 'blocking', the thread",
        "asyncio_client": "left behind the client 'asyncio'",
        "worker": "left behind a worker.",
        "fails_alone": "assert [1] == [2]",
        "dies_alone": "exit code 7",
        "hangs_alone": "Timeout",
    }
    assert failed.keys() == expected.keys(), done.stdout
    for name, text in expected.items():
        assert text in failed[name]
    assert "PASSED test_a.py::test_alone" in done.stdout
    assert "its output" in done.stdout.split("Captured stdout call")[1]
