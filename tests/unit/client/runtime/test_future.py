"""Waiting for a `Completion`, its callbacks, and interruption by signals."""

import logging
import threading

import pytest

from ringlog.client.runtime.future import Completion
from tests.fixtures.interrupts import seconds_to_interrupt


def test_wait_returns_on_completion() -> None:
    completion = Completion()
    woken: list[bool] = []
    waiters = [threading.Thread(target=lambda: woken.append(completion.wait(60))) for _ in range(4)]
    for waiter in waiters:
        waiter.start()
    while len(completion.waiters) < 4:
        pass
    completion.complete()
    for waiter in waiters:
        waiter.join(5)
    assert woken == [True] * 4, "woken, not timed out"
    assert completion.wait(0)


def test_wait_times_out_and_removes_its_waiter() -> None:
    completion = Completion()
    assert not completion.wait(0)
    assert not completion.wait(-1)
    assert completion.waiters == {}


def test_on_wait_is_called_before_blocking() -> None:
    class Announced(Completion):
        __slots__ = ("asked",)

        def on_wait(self) -> None:
            self.asked = True
            self.complete()

    completion = Announced()
    assert completion.wait(10)
    assert completion.asked


def test_callbacks_run_once_in_order_even_if_added_after_completion() -> None:
    completion, ran = Completion(), []
    completion.add_callback(lambda: ran.append(1))
    completion.add_callback(lambda: ran.append(2))
    assert ran == []
    completion.complete()
    completion.add_callback(lambda: ran.append(3))
    assert ran == [1, 2, 3]


def test_failing_callback_is_logged_and_the_next_runs(
    caplog: pytest.LogCaptureFixture,
) -> None:
    completion, ran = Completion(), []

    def bad() -> None:
        raise ValueError("planted")

    completion.add_callback(bad)
    completion.add_callback(lambda: ran.append(1))
    with caplog.at_level(logging.ERROR, "ringlog.client"):
        completion.complete()
    assert ran == [1]
    assert "planted" in caplog.text


def test_completing_twice_fails() -> None:
    completion = Completion()
    completion.complete()
    with pytest.raises(AssertionError):
        completion.complete()


def test_signal_interrupts_a_wait_within_100_ms() -> None:
    # Take the best of several runs, since a busy machine can delay any one of them.
    assert min(seconds_to_interrupt(lambda: Completion().wait(30)) for _ in range(5)) < 0.1
