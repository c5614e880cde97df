"""The order and the shared deadline with which open clients are closed at exit."""

import subprocess
import sys
import threading
import weakref
from pathlib import Path
from typing import cast
from unittest import mock

import pytest

from ringlog.client import (
    Admin,
    AsyncAdmin,
    AsyncBatchProducer,
    AsyncConsumer,
    BatchProducer,
    Consumer,
)
from ringlog.client.errors import ClientClosed, DeadlineExceeded
from ringlog.client.network import shutdown

TIMEOUT_S = 30


class Client:
    """A fake client that records its close timeout."""

    def __init__(self, log: list[tuple[str, float]], name: str, *, fails: bool = False) -> None:
        self.log = log
        self.name = name
        self.fails = fails
        self.closed = threading.Event()

    def close(self, timeout: float | None = None) -> None:
        assert timeout is not None
        self.log.append((self.name, timeout))
        self.closed.set()
        if self.fails:
            raise ValueError("of the application's on_revoke")


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the clients of other tests from the shutdown hook."""
    monkeypatch.setattr(shutdown, "members", weakref.WeakSet())
    monkeypatch.setattr(shutdown, "producers", weakref.WeakSet())
    monkeypatch.setattr(shutdown, "_background_closes", set())


def test_consumers_close_first_and_a_failure_does_not_stop_the_rest(
    caplog: pytest.LogCaptureFixture,
) -> None:
    log: list[tuple[str, float]] = []
    producer, member = Client(log, "producer"), Client(log, "member", fails=True)
    shutdown.producers.add(producer)
    shutdown.members.add(member)
    shutdown.close_all()
    assert [name for name, _ in log] == ["member", "producer"]
    assert log[0][1] <= shutdown.LEAVE_GROUPS_S
    assert shutdown.INTERRUPTED_S < log[1][1] <= shutdown.DRAIN_S
    assert "of the application's on_revoke" in caplog.text


def test_drain_timeout_is_shorter_after_ctrl_c(monkeypatch: pytest.MonkeyPatch) -> None:
    log: list[tuple[str, float]] = []
    producer = Client(log, "producer")
    shutdown.producers.add(producer)
    monkeypatch.setattr(sys, "last_value", KeyboardInterrupt(), raising=False)
    shutdown.close_all()
    assert log[0][1] <= shutdown.INTERRUPTED_S


def test_drain_timeout_is_shorter_in_an_interrupted_child() -> None:
    """A `multiprocessing` child runs its finalizers while KeyboardInterrupt is propagating."""
    log: list[tuple[str, float]] = []
    producer = Client(log, "producer")
    shutdown.producers.add(producer)
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        shutdown.close_all()
    assert log[0][1] <= shutdown.INTERRUPTED_S


def test_clients_share_one_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    now_ms = 0

    class Slow(Client):
        def close(self, timeout: float | None = None) -> None:
            nonlocal now_ms
            super().close(timeout)
            now_ms += 20_000

    monkeypatch.setattr(shutdown, "monotonic_ms", lambda: now_ms)
    log: list[tuple[str, float]] = []
    clients = [Slow(log, "slow") for _ in range(3)]
    for client in clients:
        shutdown.producers.add(client)
    shutdown.close_all()
    assert [timeout for _, timeout in log] == [28, 9, 0]


@pytest.mark.parametrize(("count", "first_s", "other_s"), [(3, 28, 1), (30, 15.5, 0.5)])
def test_slow_clients_leave_time_for_the_others(
    monkeypatch: pytest.MonkeyPatch, count: int, first_s: float, other_s: float
) -> None:
    log: list[tuple[str, float]] = []
    monkeypatch.setattr(shutdown, "monotonic_ms", lambda: sum(1000 * took for _, took in log))
    clients = [Client(log, "away") for _ in range(count)]
    shutdown.producers.update(clients)
    shutdown.close_all()
    assert [timeout for _, timeout in log] == [first_s] + [other_s] * (count - 1)


def test_collected_client_is_closed_in_the_background_with_a_warning() -> None:
    client, post = Client([], "left"), mock.Mock()
    with pytest.warns(ResourceWarning, match="was not closed"):
        shutdown.close_abandoned(client, post)
    assert not client.closed.is_set(), "no thread may start during garbage collection"
    post.call_args.args[0](0)
    assert client.closed.wait(TIMEOUT_S)


def test_client_without_a_close_thread_is_closed_at_exit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    client, post = Client([], "left"), mock.Mock()
    monkeypatch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError))
    shutdown.close_soon(client, post, 1)
    for _ in range(3):  # a failure, the retry delay, another failure
        post.call_args.args[0](0)
    assert caplog.text.count("no thread") == 1
    assert not shutdown._background_closes, "exit must not wait for an unstarted thread"
    shutdown.close_all()
    assert client.closed.is_set()


@pytest.mark.parametrize(
    ("error", "reported"),
    [(KeyboardInterrupt(), "abandoning undelivered"), (DeadlineExceeded("late"), "late")],
)
def test_interrupted_close_is_logged_without_a_traceback(
    caplog: pytest.LogCaptureFixture, error: BaseException, reported: str
) -> None:
    producer = mock.Mock(close=mock.Mock(side_effect=error))
    shutdown.producers.add(producer)
    shutdown.close_all()
    assert reported in caplog.text
    assert "Traceback" not in caplog.text


CHILDREN = """
import multiprocessing.util, threading

class Client:
    closed = False

    def close(self, timeout):  # once, as real ones: a child runs both `atexit` and the finalizers
        if not self.closed:
            print("closed", flush=True)
        self.closed = True

client = Client()

def begin():
    from ringlog.client.network import shutdown
    shutdown.producers.add(client)

def send_late():
    threading.main_thread().join()
    print("sent", flush=True)

def begin_with_a_thread():
    begin()
    threading.Thread(target=send_late).start()

multiprocessing.set_start_method("fork")
for work in (begin, begin_with_a_thread):
    child = multiprocessing.Process(target=work)
    child.start()
    child.join()
    import ringlog.client.network.shutdown
"""


def test_child_closes_clients_after_its_threads_wherever_they_were_imported() -> None:
    output = subprocess.check_output([sys.executable, "-c", CHILDREN], text=True, timeout=TIMEOUT_S)
    assert output.split() == ["closed", "sent", "closed"]


MISLEADING = """
import atexit, multiprocessing, sys
from ringlog.client.network import shutdown

class Client:
    closed = False

    def close(self, timeout):
        if not self.closed:
            print("closed", flush=True)
        self.closed = True

def run(method, work):
    child = multiprocessing.get_context(method).Process(target=work)
    child.start()
    child.join()

def begin(method="spawn"):
    global client
    multiprocessing.set_start_method(method, force=True)
    shutdown.producers.add(client := Client())

def spawned():
    run("fork", begin)
    begin("fork")
    atexit.register(print, "sent", flush=True)

if __name__ == "__main__":
    run(sys.argv[1], spawned if sys.argv[1] == "spawn" else begin)
"""


@pytest.mark.parametrize(
    ("method", "expected"),
    [("fork", "closed"), ("forkserver", "closed"), ("spawn", "closed sent closed")],
)
def test_child_exit_handling_ignores_the_configured_start_method(
    tmp_path: Path, method: str, expected: str
) -> None:
    program = tmp_path / "program.py"
    program.write_text(MISLEADING)
    output = subprocess.check_output(
        [sys.executable, program, method], text=True, timeout=TIMEOUT_S
    )
    assert output.split() == expected.split()


@pytest.mark.parametrize(
    "kind",
    [Consumer, BatchProducer, Admin, AsyncConsumer, AsyncBatchProducer, AsyncAdmin],
)
def test_del_does_nothing_during_interpreter_shutdown(kind: type[Consumer]) -> None:
    """Module globals may already be cleared, so `sys.is_finalizing` is a default argument."""
    looked: list[str] = []

    class Watched:
        def __getattr__(self, name: str) -> None:
            looked.append(name)

    assert kind.__del__.__defaults__ == (sys.is_finalizing,)
    kind.__del__(cast("Consumer", Watched()), lambda: True)
    assert looked == []


def test_close_that_cannot_start_is_not_waited_for() -> None:
    before = set(shutdown._background_closes)
    with pytest.raises(ClientClosed):
        shutdown.close_soon(Client([], "ended"), mock.Mock(side_effect=ClientClosed("ended")), 1)
    assert shutdown._background_closes <= before
