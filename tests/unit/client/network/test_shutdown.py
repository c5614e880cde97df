"""Clients that nobody closed: told in order, and within one deadline for all."""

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

PATIENCE_S = 30


class Client:
    """Notes how long it was given."""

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
    """Without the clients of other tests."""
    monkeypatch.setattr(shutdown, "members", weakref.WeakSet())
    monkeypatch.setattr(shutdown, "producers", weakref.WeakSet())
    monkeypatch.setattr(shutdown, "_threadless", weakref.WeakSet(), raising=False)
    monkeypatch.setattr(shutdown, "_leaving", set())


def test_members_leave_first_and_a_failure_stops_nobody(caplog: pytest.LogCaptureFixture) -> None:
    log: list[tuple[str, float]] = []
    producer, member = Client(log, "producer"), Client(log, "member", fails=True)
    shutdown.producers.add(producer)
    shutdown.members.add(member)
    shutdown.close_all()
    assert [name for name, _ in log] == ["member", "producer"]
    assert log[0][1] <= shutdown.GOODBYES_S
    assert shutdown.INTERRUPTED_S < log[1][1] <= shutdown.DRAIN_S
    assert "of the application's on_revoke" in caplog.text


def test_after_ctrl_c_the_end_comes_sooner(monkeypatch: pytest.MonkeyPatch) -> None:
    log: list[tuple[str, float]] = []
    producer = Client(log, "producer")
    shutdown.producers.add(producer)
    monkeypatch.setattr(sys, "last_value", KeyboardInterrupt(), raising=False)
    shutdown.close_all()
    assert log[0][1] <= shutdown.INTERRUPTED_S


def test_a_child_that_ctrl_c_ends_is_as_quick() -> None:
    """A child of `multiprocessing` runs its finalizers while the interrupt is on its way."""
    log: list[tuple[str, float]] = []
    producer = Client(log, "producer")
    shutdown.producers.add(producer)
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        shutdown.close_all()
    assert log[0][1] <= shutdown.INTERRUPTED_S


def test_all_together_have_one_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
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
def test_those_who_use_up_their_time_leave_some_for_each_other_one(
    monkeypatch: pytest.MonkeyPatch, count: int, first_s: float, other_s: float
) -> None:
    log: list[tuple[str, float]] = []
    monkeypatch.setattr(shutdown, "monotonic_ms", lambda: sum(1000 * took for _, took in log))
    clients = [Client(log, "away") for _ in range(count)]
    shutdown.producers.update(clients)
    shutdown.close_all()
    assert [timeout for _, timeout in log] == [first_s] + [other_s] * (count - 1)


def test_what_is_abandoned_is_closed_in_the_background_with_a_warning() -> None:
    client, post = Client([], "left"), mock.Mock()
    with pytest.warns(ResourceWarning, match="was not closed"):
        shutdown.abandoned(client, post)
    assert not client.closed.is_set(), "no thread is started amid a collection of garbage"
    post.call_args.args[0](0)
    assert client.closed.wait(PATIENCE_S)


def test_what_has_found_no_thread_is_closed_by_the_end_of_the_program(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    client, post = Client([], "left"), mock.Mock()
    monkeypatch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError))
    shutdown.close_soon(client, post, 1)
    for _ in range(3):  # a failure, the pause, a failure
        post.call_args.args[0](0)
    assert caplog.text.count("no thread") == 1
    assert not shutdown._leaving, "nobody waits for a thread that does not run"
    shutdown.close_all()
    assert client.closed.is_set()


@pytest.mark.parametrize(
    ("error", "told"), [(KeyboardInterrupt(), "given up"), (DeadlineExceeded("late"), "late")]
)
def test_what_cuts_a_close_short_is_told_without_a_trace(
    caplog: pytest.LogCaptureFixture, error: BaseException, told: str
) -> None:
    producer = mock.Mock(close=mock.Mock(side_effect=error))
    shutdown.producers.add(producer)
    shutdown.close_all()
    assert told in caplog.text
    assert "Traceback" not in caplog.text


CHILDREN = """
import multiprocessing.util, threading

class Client:
    closed = False

    def close(self, timeout):  # once, as real ones: from 3.13 on a child runs `atexit`, too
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


def test_a_child_closes_behind_its_threads_whoever_imported_the_client() -> None:
    said = subprocess.check_output([sys.executable, "-c", CHILDREN], text=True, timeout=PATIENCE_S)
    assert said.split() == ["closed", "sent", "closed"]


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
def test_a_child_ends_as_it_was_started_whatever_start_method_it_sets(
    tmp_path: Path, method: str, expected: str
) -> None:
    program = tmp_path / "program.py"
    program.write_text(MISLEADING)
    said = subprocess.check_output([sys.executable, program, method], text=True, timeout=PATIENCE_S)
    assert said.split() == expected.split()


@pytest.mark.parametrize(
    "kind",
    [Consumer, BatchProducer, Admin, AsyncConsumer, AsyncBatchProducer, AsyncAdmin],
)
def test_who_is_collected_at_the_very_end_looks_at_nothing(kind: type[Consumer]) -> None:
    """Modules may be emptied by then, also of `sys`: the question is bound beforehand."""
    looked: list[str] = []

    class Watched:
        def __getattr__(self, name: str) -> None:
            looked.append(name)

    assert kind.__del__.__defaults__ == (sys.is_finalizing,)
    kind.__del__(cast("Consumer", Watched()), lambda: True)
    assert looked == []


def test_a_close_that_cannot_begin_is_not_waited_for() -> None:
    before = set(shutdown._leaving)
    with pytest.raises(ClientClosed):
        shutdown.close_soon(Client([], "ended"), mock.Mock(side_effect=ClientClosed("ended")), 1)
    assert shutdown._leaving <= before
