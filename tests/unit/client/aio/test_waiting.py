"""Tasks among the waiters of a completion, and in a crowd."""

import asyncio
import threading
from collections.abc import Callable
from unittest import mock

import pytest

from ringlog.client.aio.waiting import Crowd, aside, ended
from ringlog.client.runtime.future import Completion
from tests.looped import looped


@looped
async def test_a_wait_ends_with_the_end() -> None:
    completion = Completion()
    waits = [asyncio.create_task(ended(completion, timeout)) for timeout in (None, 60)]
    while len(completion.waiters) < 2:
        await asyncio.sleep(0)
    completion.complete()
    assert await asyncio.gather(*waits) == [True, True]
    assert await ended(completion, 0)


@looped
async def test_a_wait_gives_up_at_its_time_and_leaves_nothing_behind() -> None:
    completion = Completion()
    assert not await ended(completion, 0)
    assert not await ended(completion, -1)
    assert not await ended(completion, 0.001)
    assert completion.waiters == {}


@looped
async def test_a_wait_that_is_cancelled_leaves_nothing_behind_and_the_others_go_on() -> None:
    completion = Completion()
    first, second = (asyncio.create_task(ended(completion, 60)) for _ in range(2))
    while len(completion.waiters) < 2:
        await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait([first])
    assert len(completion.waiters) == 1
    completion.complete()
    assert await second


@looped
async def test_one_that_was_woken_may_be_cancelled_before_it_runs() -> None:
    completion, crowd = Completion(), Crowd()
    waits = [asyncio.create_task(ended(completion, None)), asyncio.create_task(crowd.wait(None))]
    while not (completion.waiters and len(crowd)):
        await asyncio.sleep(0)
    completion.complete()
    crowd.wake()
    for wait in waits:
        wait.cancel()
    await asyncio.wait(waits)
    assert (completion.waiters, len(crowd)) == ({}, 0)


@looped
async def test_whoever_is_about_to_wait_is_announced() -> None:
    class Announced(Completion):
        __slots__ = ()

        def on_wait(self) -> None:
            self.complete()

    assert await ended(Announced(), 10)


@looped
async def test_an_announcement_that_fails_leaves_nothing_behind() -> None:
    class Refused(Completion):
        __slots__ = ()

        def on_wait(self) -> None:
            raise RuntimeError("closed")

    completion = Refused()
    with pytest.raises(RuntimeError):
        await ended(completion, None)
    assert completion.waiters == {}


@looped
async def test_everybody_in_a_crowd_is_woken_or_gives_up() -> None:
    crowd = Crowd()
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
async def test_a_wait_that_ended_leaves_no_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    timers: list[asyncio.TimerHandle] = []
    loop = asyncio.get_running_loop()
    real = loop.call_later

    def noted(delay: float, call: Callable[..., object]) -> asyncio.TimerHandle:
        timers.append(real(delay, call))
        return timers[-1]

    monkeypatch.setattr(loop, "call_later", noted)
    completion = Completion()
    waits = [asyncio.create_task(ended(completion, 60)) for _ in range(2)]
    while len(completion.waiters) < 2:
        await asyncio.sleep(0)
    waits[0].cancel()
    completion.complete()
    await asyncio.wait(waits)
    assert [timer.cancelled() for timer in timers] == [True, True]


@looped
async def test_what_may_block_runs_on_a_thread_as_long_as_there_are_any(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop = asyncio.get_running_loop()
    assert await aside(loop, threading.get_ident, daemon=True) != threading.get_ident()
    monkeypatch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError))
    assert await aside(loop, threading.get_ident, daemon=True) == threading.get_ident()


def test_another_thread_may_wake_a_crowd() -> None:
    async def main() -> None:
        crowd = Crowd()
        waiting = asyncio.create_task(crowd.wait(None))
        await asyncio.sleep(0)
        await asyncio.to_thread(crowd.wake)
        await waiting

    asyncio.run(main(), debug=True)
