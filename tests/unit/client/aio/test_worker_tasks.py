"""The worker tasks of `AsyncConsumer.run`, with a fake that records acks and nacks."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from ringlog.client.aio.operations import AsyncMonitor
from ringlog.client.aio.worker_tasks import AsyncWorkers
from ringlog.client.errors import DeserializationFailed, InvalidArgument
from ringlog.client.group.failure_reasons import Reason, reason_of, text_of
from ringlog.client.record import Record
from tests.fixtures.looped import looped
from tests.unit.client.group.scheduler_world import PrefetchedRecords, record


class Notes:
    def __init__(self) -> None:
        self.acked: list[int] = []
        self.nacked: dict[int, str] = {}

    def ack(self, record: Record) -> bool:
        self.acked.append(record.offset)
        return True

    def nack(self, record: Record, delay_ms: int | None = None, reason: Reason = "") -> bool:
        self.nacked[record.offset] = text_of(reason)
        return True


class World:
    """`count` records from offset 0, optionally all with one key, and workers to handle them."""

    def __init__(self, count: int, key: bytes | None = None) -> None:
        self.changed = AsyncMonitor()
        self.ready = PrefetchedRecords(
            *(record(offset, key) for offset in range(count)), changed=self.changed
        )
        self.notes = Notes()

    def workers(self, handler: Callable[[Record], object], concurrency: int = 1) -> AsyncWorkers:
        return AsyncWorkers(self.notes, handler, concurrency, self.ready.scheduler)

    async def handle(self, handler: Callable[[Record], object], concurrency: int = 1) -> None:
        """Run the workers until every record has been started or the workers stop."""
        async with self.workers(handler, concurrency) as scheduler:
            while self.ready.prefetched and not scheduler.is_over:
                await self.changed.waiting_tasks.wait(20)


@looped
async def test_record_is_acked_on_return_and_nacked_on_exception() -> None:
    world = World(3)

    async def handle(record: Record) -> None:
        await asyncio.sleep(0)
        if record.offset == 1:
            raise ValueError("bad")

    await world.handle(handle)
    assert world.notes.acked == [0, 2]
    assert world.notes.nacked == {1: "ValueError: bad"}


@looped
async def test_a_handler_may_be_a_plain_function() -> None:
    world, seen = World(1), []
    await world.handle(lambda record: seen.append(record.offset))
    assert (seen, world.notes.acked) == ([0], [0])


@looped
async def test_records_with_one_key_stay_in_order_without_blocking_others() -> None:
    world = World(2, b"a")
    world.ready.prefetched.extend([record(5, b"b"), record(6)])
    busy = asyncio.Event()

    async def handle(record: Record) -> None:
        if record.key == b"a":
            await busy.wait()

    async with world.workers(handle, 2):
        while len(world.notes.acked) < 2:
            await asyncio.sleep(0)
        assert world.notes.acked == [5, 6]
        busy.set()
        while len(world.notes.acked) < 4:
            await asyncio.sleep(0)
    assert world.notes.acked == [5, 6, 0, 1]


@looped
async def test_worker_yields_between_records_even_if_the_handler_never_awaits() -> None:
    world, seen = World(3), []
    async with world.workers(lambda record: seen.append(record.offset)):
        for count in range(3):
            await asyncio.sleep(0)
            assert len(seen) == count + 1


@pytest.mark.parametrize("swallows", [False, True])
@looped
async def test_records_of_cancelled_workers_are_neither_acked_nor_nacked(*, swallows: bool) -> None:
    world = World(5)
    begun = asyncio.Event()

    async def handle(_record: Record) -> None:
        begun.set()
        with contextlib.suppress(*[asyncio.CancelledError] * swallows):
            await asyncio.Event().wait()

    task = asyncio.create_task(world.handle(handle))
    await begun.wait()
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert (world.notes.acked, world.notes.nacked) == ([], {})
    assert [one.offset for one in world.ready.back] == [0, 1, 2, 3, 4]
    assert world.ready.prefetched.running == 0


@looped
async def test_cancelling_one_handler_fails_its_record_and_the_worker_continues() -> None:
    world = World(3)

    async def handle(record: Record) -> None:
        if record.offset == 0:
            raise asyncio.CancelledError

    await world.handle(handle)
    assert world.notes.acked == [1, 2]
    assert "cancelled" in world.notes.nacked[0]


@looped
async def test_error_in_the_block_finishes_running_handlers_and_starts_no_more() -> None:
    world = World(3)
    begun = asyncio.Event()

    async def handle(_record: Record) -> None:
        begun.set()
        await world.changed.waiting_tasks.wait(20)

    async def work() -> None:
        async with world.workers(handle):
            await begun.wait()
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await work()
    assert world.notes.acked == [0]
    assert world.ready.left() == [1, 2]


class Silent(Exception):
    def __str__(self) -> str:
        raise RuntimeError("nothing to show")


@looped
async def test_unprintable_error_is_reported_by_its_type() -> None:
    world = World(3)

    async def handle(_record: Record) -> None:
        raise Silent

    await world.handle(handle)
    assert world.notes.nacked == dict.fromkeys(range(3), f"{__name__}.Silent")


class Ended(BaseException):
    """A BaseException that is not an Exception, like the one that `pytest.fail` raises."""


@pytest.mark.parametrize("error", [SystemExit(3), Ended(), GeneratorExit()])
@pytest.mark.parametrize("concurrency", [1, 3])
def test_base_exception_stops_all_workers(error: BaseException, concurrency: int) -> None:
    world = World(9, b"k")

    async def handle(record: Record) -> None:
        if record.offset == 1:
            raise error

    with pytest.raises(type(error)) as raised:
        asyncio.run(asyncio.wait_for(world.handle(handle, concurrency), 20))
    assert raised.value is error
    assert (world.notes.acked, world.notes.nacked) == ([0], {1: reason_of(error)})
    assert world.ready.left() == list(range(2, 9))


@looped
async def test_undeserializable_record_is_redelivered_if_cancellation_hides_the_error() -> None:
    world, begun = World(1), asyncio.Event()

    async def handle(_record: Record) -> None:
        begun.set()
        await asyncio.Event().wait()

    async def run() -> None:
        async with world.workers(handle):
            await begun.wait()
            asyncio.get_running_loop().call_soon(running.cancel)
            raise DeserializationFailed("no number", record=record(1))

    running = asyncio.create_task(run())
    await asyncio.wait([running])
    assert running.cancelled()
    assert sorted(one.offset for one in world.ready.back) == [0, 1]


@looped
async def test_generator_handler_does_not_count_as_success() -> None:
    world = World(2)

    async def handle(one: Record) -> AsyncIterator[Record]:
        yield one

    with pytest.raises(InvalidArgument, match="without `yield`"):
        await world.handle(handle)
    assert (world.notes.acked, list(world.notes.nacked)) == ([], [0])


@pytest.mark.parametrize("catches", [True, False])
@looped
async def test_task_group_with_a_failed_child_does_not_stop_the_worker(*, catches: bool) -> None:
    world = World(3)

    async def child(one: Record) -> float:
        await asyncio.sleep(0)
        return 1 / one.offset

    async def handle(one: Record) -> None:
        with contextlib.suppress(*[ExceptionGroup] * catches):
            async with asyncio.TaskGroup() as group:
                group.create_task(child(one))

    async with asyncio.timeout(5):
        await world.handle(handle)
    assert world.notes.acked == [0, 1, 2][not catches :]


@looped
async def test_plain_function_that_cancels_its_task_fails_and_the_worker_continues() -> None:
    world = World(3)

    def handle(one: Record) -> None:
        if one.offset == 1:
            own_task().cancel()

    await asyncio.wait([asyncio.create_task(world.handle(handle))], timeout=5)
    assert (world.notes.acked, list(world.notes.nacked)) == ([0, 2], [1])


def own_task() -> asyncio.Task[object]:
    task = asyncio.current_task()
    assert task is not None
    return task


@looped
async def test_cancellation_that_arrives_as_the_handler_returns_is_ignored() -> None:
    world, counts = World(3), []

    async def handle(_record: Record) -> None:
        counts.append(own_task().cancelling())
        await asyncio.sleep(0)
        asyncio.get_running_loop().call_soon(own_task().cancel)

    running = asyncio.create_task(world.handle(handle))
    await asyncio.wait([running], timeout=5)
    assert not running.cancelled()
    assert (world.notes.acked, world.notes.nacked, counts) == ([0, 1, 2], {}, [0, 0, 0])


@pytest.mark.parametrize("is_woken", [False, True])
@looped
async def test_worker_cancelled_while_idle_handles_the_next_record(*, is_woken: bool) -> None:
    world, tasks = World(1), []
    async with world.workers(lambda _record: tasks.append(own_task())) as scheduler:
        for _ in range(5):
            await asyncio.sleep(0)
        world.ready.prefetched.extend([record(1)])
        if is_woken:
            scheduler.wake_one()
        tasks[0].cancel()
        for _ in range(5):
            await asyncio.sleep(0)
            if not is_woken:
                scheduler.wake_one()
        assert world.notes.acked == [0, 1]


@looped
async def test_cancelling_all_tasks_stops_workers_that_are_idle_busy_or_between_records() -> None:
    world, begun = World(50), []

    async def handle(one: Record) -> None:
        begun.append(one.offset)
        if one.offset == 0:
            await asyncio.Event().wait()

    async def run(world: World) -> None:
        async with world.workers(handle, 2):
            await asyncio.Event().wait()

    others = asyncio.all_tasks()
    runs = [asyncio.create_task(run(one)) for one in (world, World(0))]
    while len(begun) < 4:
        await asyncio.sleep(0)
    tasks = asyncio.all_tasks() - others
    for task in sorted(tasks, key=runs.__contains__):
        task.cancel()  # as `asyncio.run` does at its end, in any order
    _, left = await asyncio.wait(tasks, timeout=5)
    assert (left, [one.cancelled() for one in runs]) == (set(), [True, True])
    assert begun == [0, 1, 2, 3]
    assert (world.notes.acked, world.notes.nacked) == (begun[1:], {})


async def fan_out() -> None:
    """Run a `TaskGroup` whose child fails while the group is exiting."""

    async def child() -> None:
        await asyncio.sleep(0)
        raise ConnectionError

    with contextlib.suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(child())


async def fan_out_and_wait() -> None:
    """Run a `TaskGroup` whose child fails while the body is still running."""
    with contextlib.suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.wait_for(asyncio.Event().wait(), 0))
            await asyncio.Event().wait()


async def time_out() -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0):
            await asyncio.Event().wait()


async def swallow() -> None:
    task = asyncio.current_task()
    assert task is not None
    task.get_loop().call_soon(task.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Event().wait()


async def take_back() -> None:
    await swallow()
    task = asyncio.current_task()
    assert task is not None
    task.uncancel()


@pytest.mark.parametrize("harmless", [fan_out, fan_out_and_wait, time_out, take_back])
@looped
async def test_handler_that_swallows_its_cancellation_fails_its_record(
    harmless: Callable[[], Awaitable[None]],
) -> None:
    steps = ((swallow,), (harmless,), (harmless, swallow), (), (swallow, harmless), (harmless,))
    world = World(len(steps))

    async def handle(one: Record) -> None:
        for step in steps[one.offset]:
            await step()

    await world.handle(handle)
    assert world.notes.acked == [1, 3, 5]
    reason = "asyncio.exceptions.CancelledError: the handler was cancelled, and returned"
    assert world.notes.nacked == dict.fromkeys((0, 2, 4), reason)


@pytest.mark.parametrize("earlier", [swallow, fan_out, fan_out_and_wait])
@looped
async def test_handler_inherits_no_cancellation_count_from_an_earlier_record(earlier):
    world = World(6)
    counts = []

    async def handle(_record):
        counts.append(asyncio.current_task().cancelling())
        await earlier()

    await world.handle(handle)
    assert counts == [0] * 6


@looped
async def test_handlers_are_cancelled_when_close_stops_waiting() -> None:
    world, begun = World(1), asyncio.Event()

    async def handle(_: Record) -> None:
        begun.set()
        await asyncio.Event().wait()

    def close() -> None:
        world.ready.core.in_flight.is_over = True

    async with asyncio.timeout(20), world.workers(handle):
        await begun.wait()
        asyncio.get_running_loop().call_soon(close)
    assert (world.notes.acked, world.notes.nacked) == ([], {})


@looped
async def test_records_are_taken_and_returned_with_the_lock_held() -> None:
    """Another thread may call `pause` at the same time."""
    world, begun, held = World(1), asyncio.Event(), []

    def note(_: object) -> bool:
        held.append(world.changed.is_owned)
        return True

    async def handle(_: Record) -> None:
        begun.set()
        await asyncio.Event().wait()

    world.ready.core.may_begin = world.ready.core.take_backs.take_back = note
    running = asyncio.create_task(world.handle(handle))
    await begun.wait()
    running.cancel()
    await asyncio.wait([running])
    assert held == [True, True]


@pytest.mark.parametrize("kind", [ConnectionError, Ended])
@looped
async def test_cleanup_error_during_cancellation_does_not_nack_the_record(
    kind: type[BaseException], caplog: pytest.LogCaptureFixture
) -> None:
    world, begun = World(2), asyncio.Event()

    async def handle(_: Record) -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            raise kind("no rollback")

    running = asyncio.create_task(world.handle(handle))
    await begun.wait()
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled()
    assert (world.notes.acked, world.notes.nacked) == ([], {})
    assert [one.offset for one in world.ready.back] == [0, 1]
    assert "no rollback" in caplog.text
