"""The asyncio helpers for waiting on completions and notifications."""

import asyncio
import threading
from collections.abc import Callable
from unittest import mock

import pytest

from ringlog.client.aio.waiting import WaiterSet, run_in_thread, wait_for_completion
from ringlog.client.runtime.future import Completion
from tests.fixtures.looped import looped


@looped
async def test_wait_returns_on_completion() -> None:
    completion = Completion()
    waits = [
        asyncio.create_task(wait_for_completion(completion, timeout)) for timeout in (None, 60)
    ]
    while len(completion.waiters) < 2:
        await asyncio.sleep(0)
    completion.complete()
    assert await asyncio.gather(*waits) == [True, True]
    assert await wait_for_completion(completion, 0)


@looped
async def test_wait_times_out_and_removes_its_waiter() -> None:
    completion = Completion()
    assert not await wait_for_completion(completion, 0)
    assert not await wait_for_completion(completion, -1)
    assert not await wait_for_completion(completion, 0.001)
    assert completion.waiters == {}


@looped
async def test_cancelled_wait_removes_its_waiter_and_others_continue() -> None:
    completion = Completion()
    first, second = (asyncio.create_task(wait_for_completion(completion, 60)) for _ in range(2))
    while len(completion.waiters) < 2:
        await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait([first])
    assert len(completion.waiters) == 1
    completion.complete()
    assert await second


@looped
async def test_woken_task_can_be_cancelled_before_it_runs() -> None:
    completion, crowd = Completion(), WaiterSet()
    waits = [
        asyncio.create_task(wait_for_completion(completion, None)),
        asyncio.create_task(crowd.wait(None)),
    ]
    while not (completion.waiters and len(crowd)):
        await asyncio.sleep(0)
    completion.complete()
    crowd.wake()
    for wait in waits:
        wait.cancel()
    await asyncio.wait(waits)
    assert (completion.waiters, len(crowd)) == ({}, 0)


@looped
async def test_on_wait_is_called_before_waiting() -> None:
    class Announced(Completion):
        __slots__ = ()

        def on_wait(self) -> None:
            self.complete()

    assert await wait_for_completion(Announced(), 10)


@looped
async def test_error_in_on_wait_removes_the_waiter() -> None:
    class Refused(Completion):
        __slots__ = ()

        def on_wait(self) -> None:
            raise RuntimeError("closed")

    completion = Refused()
    with pytest.raises(RuntimeError):
        await wait_for_completion(completion, None)
    assert completion.waiters == {}


@looped
async def test_every_task_in_a_waiter_set_is_woken_or_times_out() -> None:
    crowd = WaiterSet()
    waits = [asyncio.create_task(crowd.wait(timeout)) for timeout in (None, 60, 60)]
    while len(crowd) < 3:
        await asyncio.sleep(0)
    waits[2].cancel()
    await asyncio.wait([waits[2]])
    assert len(crowd) == 2
    crowd.wake()
    await asyncio.gather(*waits[:2])
    assert len(crowd) == 0
    await crowd.wait(0.001)
    assert len(crowd) == 0


@looped
async def test_finished_wait_leaves_no_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    timers: list[asyncio.TimerHandle] = []
    loop = asyncio.get_running_loop()
    real = loop.call_later

    def noted(delay: float, call: Callable[..., object]) -> asyncio.TimerHandle:
        timers.append(real(delay, call))
        return timers[-1]

    monkeypatch.setattr(loop, "call_later", noted)
    completion = Completion()
    waits = [asyncio.create_task(wait_for_completion(completion, 60)) for _ in range(2)]
    while len(completion.waiters) < 2:
        await asyncio.sleep(0)
    waits[0].cancel()
    completion.complete()
    await asyncio.wait(waits)
    assert [timer.cancelled() for timer in timers] == [True, True]


@looped
async def test_blocking_call_runs_in_a_thread_or_inline_if_none_can_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop = asyncio.get_running_loop()
    assert await run_in_thread(loop, threading.get_ident, daemon=True) != threading.get_ident()
    monkeypatch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError))
    assert await run_in_thread(loop, threading.get_ident, daemon=True) == threading.get_ident()


def test_another_thread_can_wake_a_waiter_set() -> None:
    async def main() -> None:
        crowd = WaiterSet()
        waiting = asyncio.create_task(crowd.wait(None))
        await asyncio.sleep(0)
        await asyncio.to_thread(crowd.wake)
        await waiting

    asyncio.run(main(), debug=True)
