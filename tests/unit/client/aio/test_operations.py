"""The asyncio runner for operations that send requests, wait and invoke callbacks."""

import asyncio
from functools import partial

import pytest

from ringlog.client.aio.operations import AsyncMonitor, run
from ringlog.client.network.engine import RequestSpec, monotonic_ms
from ringlog.client.network.operations import Operation, RunCallback, WaitUntil, send_request
from ringlog.client.network.requests import ANY_BROKER, Response
from ringlog.client.protocol.messages import Done, MetadataRequest
from tests.fixtures.looped import looped


class Answering:
    async def call_all(
        self, requests: list[RequestSpec], *, timeout_ms: int, retry: bool = True
    ) -> list[Response]:
        await asyncio.sleep(0)
        return [Response(Done(), address="a:1") for _ in requests]


async def go[T](call: Operation[T], changed: AsyncMonitor | None = None) -> T:
    return await run(Answering(), changed or AsyncMonitor(), call)


@looped
async def test_responses_are_returned_and_callbacks_are_awaited() -> None:
    notified: list[int] = []

    async def slow() -> None:
        await asyncio.sleep(0)
        notified.append(2)

    def call() -> Operation[str]:
        yield RunCallback(partial(notified.append, 1))
        yield RunCallback(slow)
        response = yield from send_request(ANY_BROKER, MetadataRequest([]), timeout_ms=5)
        return response.address

    assert await go(call()) == "a:1"
    assert notified == [1, 2]


@looped
async def test_lock_is_held_during_a_call_and_released_while_it_waits() -> None:
    changed = AsyncMonitor()
    is_mine: list[bool] = []

    def call() -> Operation[None]:
        with changed:
            with changed:
                pass
            is_mine.append(changed.is_owned)
            yield WaitUntil(monotonic_ms() + 60_000)
            is_mine.append(changed.is_owned)

    task = asyncio.create_task(go(call(), changed))
    while not len(changed.waiting_tasks):
        await asyncio.sleep(0)
    is_mine.append(changed.is_owned)
    changed.notify_all()
    await task
    assert [*is_mine, changed.is_owned] == [True, False, True, False]


@looped
async def test_wait_ends_on_timeout_or_notification() -> None:
    changed = AsyncMonitor()
    is_so: list[bool] = []

    def call(until_ms: int) -> Operation[bool]:
        with changed:
            while not is_so and monotonic_ms() < until_ms:
                yield WaitUntil(until_ms)
            return bool(is_so)

    assert not await go(call(monotonic_ms() + 2), changed)
    assert not await go(call(0), changed)
    task = asyncio.create_task(go(call(monotonic_ms() + 60_000), changed))
    while not len(changed.waiting_tasks):
        await asyncio.sleep(0)
    is_so.append(True)
    changed.notify_all()
    assert await task


@looped
async def test_cancellation_is_raised_inside_the_operation() -> None:
    changed, seen = AsyncMonitor(), []

    def call() -> Operation[None]:
        try:
            with changed:
                yield WaitUntil(monotonic_ms() + 60_000)
        except BaseException as error:
            seen.append(type(error))
            raise

    task = asyncio.create_task(go(call(), changed))
    while not len(changed.waiting_tasks):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert seen == [asyncio.CancelledError]
    assert len(changed.waiting_tasks) == 0


@looped
async def test_operation_can_catch_the_error_of_an_async_callback() -> None:
    async def fail() -> None:
        raise ValueError

    def call() -> Operation[str]:
        try:
            yield RunCallback(fail)
        except ValueError:
            return "caught"
        return ""

    assert await go(call()) == "caught"


def test_operation_is_closed_when_its_loop_is_gone() -> None:
    changed, ended = AsyncMonitor(), list[bool]()

    def call() -> Operation[None]:
        try:
            with changed:
                yield WaitUntil(monotonic_ms() + 60_000)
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
    changed, ended = AsyncMonitor(), list[bool]()

    def call() -> Operation[None]:
        try:
            with changed:
                yield WaitUntil(monotonic_ms() + 60_000)
        finally:
            ended.append(True)
            yield RunCallback(print)

    going = go(call(), changed)
    going.send(None)
    with pytest.raises(RuntimeError):
        going.close()
    assert ended == [True]


def test_blocking_wait_is_rejected() -> None:
    with pytest.raises(AssertionError):
        AsyncMonitor().wait(1)


@looped
async def test_notification_right_after_the_lock_is_released_is_not_missed() -> None:
    class Overtaken(AsyncMonitor):  # type: ignore[misc]  # typeshed marks RLock as final
        def release(self) -> None:
            super().release()
            self.notify_all()

    changed = Overtaken()
    with changed:
        async with asyncio.timeout(5):
            await changed.wait_async(monotonic_ms() + 60_000)
