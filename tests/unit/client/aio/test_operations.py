"""The asyncio runner for operations that send requests, wait and invoke callbacks."""

import asyncio
from functools import partial

import pytest

from ringlog.client.aio.operations import LoopChanged, run
from ringlog.client.network.engine import Question, monotonic_ms
from ringlog.client.network.operations import T, Told, Until, Waits, ask
from ringlog.client.network.requests import ANY_BROKER, Answer
from ringlog.client.protocol.messages import Done, MetadataRequest
from tests.looped import looped


class Answering:
    async def call_all(
        self, questions: list[Question], *, timeout_ms: int, retry: bool = True
    ) -> list[Answer]:
        await asyncio.sleep(0)
        return [Answer(Done(), address="a:1") for _ in questions]


async def go(call: Waits[T], changed: LoopChanged | None = None) -> T:
    return await run(Answering(), changed or LoopChanged(), call)


@looped
async def test_responses_are_returned_and_callbacks_are_awaited() -> None:
    told: list[int] = []

    async def slow() -> None:
        await asyncio.sleep(0)
        told.append(2)

    def call() -> Waits[str]:
        yield Told(partial(told.append, 1))
        yield Told(slow)
        answer = yield from ask(ANY_BROKER, MetadataRequest([]), timeout_ms=5)
        return answer.address

    assert await go(call()) == "a:1"
    assert told == [1, 2]


@looped
async def test_lock_is_held_during_a_call_and_released_while_it_waits() -> None:
    changed = LoopChanged()
    is_mine: list[bool] = []

    def call() -> Waits[None]:
        with changed:
            with changed:
                pass
            is_mine.append(changed.is_mine)
            yield Until(monotonic_ms() + 60_000)
            is_mine.append(changed.is_mine)

    task = asyncio.create_task(go(call(), changed))
    while not len(changed.crowd):
        await asyncio.sleep(0)
    is_mine.append(changed.is_mine)
    changed.notify_all()
    await task
    assert [*is_mine, changed.is_mine] == [True, False, True, False]


@looped
async def test_wait_ends_on_timeout_or_notification() -> None:
    changed = LoopChanged()
    is_so: list[bool] = []

    def call(until_ms: int) -> Waits[bool]:
        with changed:
            while not is_so and monotonic_ms() < until_ms:
                yield Until(until_ms)
            return bool(is_so)

    assert not await go(call(monotonic_ms() + 2), changed)
    assert not await go(call(0), changed)
    task = asyncio.create_task(go(call(monotonic_ms() + 60_000), changed))
    while not len(changed.crowd):
        await asyncio.sleep(0)
    is_so.append(True)
    changed.notify_all()
    assert await task


@looped
async def test_cancellation_is_raised_inside_the_operation() -> None:
    changed, seen = LoopChanged(), []

    def call() -> Waits[None]:
        try:
            with changed:
                yield Until(monotonic_ms() + 60_000)
        except BaseException as error:
            seen.append(type(error))
            raise

    task = asyncio.create_task(go(call(), changed))
    while not len(changed.crowd):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert seen == [asyncio.CancelledError]
    assert len(changed.crowd) == 0


@looped
async def test_operation_can_catch_the_error_of_an_async_callback() -> None:
    async def fail() -> None:
        raise ValueError

    def call() -> Waits[str]:
        try:
            yield Told(fail)
        except ValueError:
            return "caught"
        return ""

    assert await go(call()) == "caught"


def test_operation_is_closed_when_its_loop_is_gone() -> None:
    changed, ended = LoopChanged(), list[bool]()

    def call() -> Waits[None]:
        try:
            with changed:
                yield Until(monotonic_ms() + 60_000)
        finally:
            ended.append(True)

    loop = asyncio.new_event_loop()

    async def begin() -> None:
        task = go(call(), changed)
        running = asyncio.ensure_future(task)
        await asyncio.sleep(0)
        running.cancel()
        await asyncio.wait([running])

    loop.run_until_complete(begin())
    loop.close()
    assert ended == [True]


@looped
async def test_closing_the_coroutine_closes_the_operation() -> None:
    changed, ended = LoopChanged(), list[bool]()

    def call() -> Waits[None]:
        try:
            with changed:
                yield Until(monotonic_ms() + 60_000)
        finally:
            ended.append(True)
            yield Told(print)

    going = go(call(), changed)
    going.send(None)
    with pytest.raises(RuntimeError):
        going.close()
    assert ended == [True]


def test_blocking_wait_is_rejected() -> None:
    with pytest.raises(AssertionError):
        LoopChanged().wait(1)


@looped
async def test_notification_right_after_the_lock_is_released_is_not_missed() -> None:
    class Overtaken(LoopChanged):  # type: ignore[misc]  # typeshed marks RLock as final
        def release(self) -> None:
            super().release()
            self.notify_all()

    changed = Overtaken()
    with changed:
        async with asyncio.timeout(5):
            await changed.word(monotonic_ms() + 60_000)
