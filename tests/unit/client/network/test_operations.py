"""The blocking runner for operations that wait, send requests and run callbacks."""

import threading
from collections.abc import Sequence
from functools import partial

import pytest

from ringlog.client.network.engine import RequestSpec, monotonic_ms
from ringlog.client.network.operations import (
    Operation,
    RunCallback,
    WaitUntil,
    run,
    run_callback,
    send_request,
)
from ringlog.client.network.requests import ANY_BROKER, Response
from ringlog.client.protocol.messages import Done, MetadataRequest
from ringlog.client.runtime.signal_safe import Monitor


class Answering:
    def call_all(
        self, requests: Sequence[RequestSpec], *, timeout_ms: int, retry: bool = True
    ) -> list[Response]:
        return [Response(Done(), address="a:1") for _ in requests]


def go[T](call: Operation[T], changed: Monitor | None = None) -> T:
    return run(Answering(), changed or Monitor(), call)


def test_responses_are_returned_and_callbacks_are_called() -> None:
    reported: list[int] = []

    def call() -> Operation[str]:
        yield from run_callback(partial(reported.append, 1))
        response = yield from send_request(ANY_BROKER, MetadataRequest([]), timeout_ms=5)
        yield RunCallback(partial(reported.append, 2))
        return response.address

    assert go(call()) == "a:1"
    assert reported == [1, 2]


def test_wait_ends_on_timeout_or_notification() -> None:
    changed = Monitor()
    is_so: list[bool] = []

    def call(until_ms: int) -> Operation[bool]:
        with changed:
            while not is_so and monotonic_ms() < until_ms:
                yield WaitUntil(until_ms)
            return bool(is_so)

    assert not go(call(monotonic_ms() + 1), changed)
    assert not go(call(0), changed)
    waiting = threading.Event()

    def change() -> None:
        waiting.wait(10)
        with changed:
            is_so.append(True)
            changed.notify_all()

    other = threading.Thread(target=change)
    other.start()
    waiting.set()
    assert go(call(monotonic_ms() + 60_000), changed)
    other.join()


@pytest.mark.parametrize("error", [KeyboardInterrupt, ValueError])
def test_exception_is_thrown_into_the_operation(
    error: type[BaseException],
) -> None:
    changed = Monitor()
    seen: list[object] = []

    def fail() -> None:
        raise error

    def call() -> Operation[None]:
        try:
            yield RunCallback(fail)
        except BaseException as caught:
            seen.append(type(caught))
            raise
        finally:
            seen.append("end")

    with pytest.raises(error):
        go(call(), changed)
    assert seen == [error, "end"]


def test_interrupted_wait_releases_the_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    changed = Monitor()

    def interrupted(_timeout: float) -> bool:
        raise KeyboardInterrupt

    monkeypatch.setattr(changed, "wait", interrupted)

    def call() -> Operation[None]:
        with changed:
            yield WaitUntil(monotonic_ms() + 60_000)

    with pytest.raises(KeyboardInterrupt) as caught:
        go(call(), changed)
    free: list[bool] = []
    other = threading.Thread(target=lambda: free.append(changed.acquire(blocking=False)))
    other.start()
    other.join()
    # The lock must be free even while the traceback is still referenced.
    assert free == [True]
    assert caught.tb is not None


def test_operation_can_catch_an_error_and_continue() -> None:
    def fail() -> None:
        raise ValueError

    def call() -> Operation[int]:
        try:
            yield RunCallback(fail)
        except ValueError:
            response = yield from send_request(ANY_BROKER, MetadataRequest([]), timeout_ms=5)
            return len(response.address)
        return 0

    assert go(call()) == 3
