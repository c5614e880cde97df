"""Going through a call that waits, asks and tells, by awaiting."""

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
async def test_answers_come_back_and_functions_are_awaited() -> None:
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
async def test_who_comes_amid_a_call_can_tell_and_whoever_comes_while_it_waits_is_not_amid() -> (
    None
):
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
async def test_a_wait_ends_with_its_time_and_with_a_change() -> None:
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
async def test_a_cancellation_is_raised_where_it_waits() -> None:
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
async def test_an_error_of_a_told_coroutine_may_be_caught() -> None:
    async def fail() -> None:
        raise ValueError

    def call() -> Waits[str]:
        try:
            yield Told(fail)
        except ValueError:
            return "caught"
        return ""

    assert await go(call()) == "caught"


def test_a_loop_that_is_gone_ends_the_call() -> None:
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
async def test_closing_the_awaiting_coroutine_closes_the_call() -> None:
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


def test_nobody_blocks_a_loop() -> None:
    with pytest.raises(AssertionError):
        LoopChanged().wait(1)


@looped
async def test_a_word_of_another_thread_right_behind_the_lock_is_heard() -> None:
    class Overtaken(LoopChanged):  # type: ignore[misc]  # see `Monitor`
        def release(self) -> None:
            super().release()
            self.notify_all()

    changed = Overtaken()
    with changed:
        async with asyncio.timeout(5):
            await changed.word(monotonic_ms() + 60_000)
