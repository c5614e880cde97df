"""An application error never dead-letters a record that may not have caused it."""

import asyncio
import contextlib
import sys
import threading
import weakref
from collections.abc import Callable

import pytest

from ringlog.client import AsyncConsumer, Consumer
from ringlog.client.consumer.poller import Poller
from ringlog.client.network import shutdown
from ringlog.client.protocol.groups import FAILING, LEAVING
from ringlog.client.record import Record
from tests.fixtures.looped import looped
from tests.unit.client.group.consumer_world import FAR_S, World


def fail_with_the_first_of_two(consumer: Consumer) -> None:
    first, _ = consumer.poll(FAR_S, 2)
    consumer.nack(first, reason="bad")


def fail_after_the_first_of_two(consumer: Consumer) -> None:
    first, _ = consumer.poll(FAR_S, 2)
    consumer.ack(first)


@pytest.mark.parametrize(
    ("work", "failed"),
    [
        (fail_with_the_first_of_two, {0: 2}),
        (fail_after_the_first_of_two, {}),
    ],
)
def test_oldest_unanswered_record_of_a_batch_is_left_to_the_coordinator(
    world: World, work: Callable[[Consumer], None], failed: dict[int, int]
) -> None:
    def read() -> None:
        with world.consumer() as consumer:
            work(consumer)
            raise ValueError("boom")

    with pytest.raises(ValueError, match="boom"):
        read()
    assert world.leave_request() == (FAILING, failed)


def test_guess_does_not_use_a_last_attempt(world: World) -> None:
    """That would dead-letter the record, so the coordinator isolates it first."""
    world.coordinator.settings.max_attempts = 1
    with contextlib.suppress(ValueError), world.consumer() as consumer:
        fail_after_the_first_of_two(consumer)
        raise ValueError("boom")
    assert world.leave_request() == (FAILING, {})
    assert world.coordinator.ledger().reasons == []


def end_program(consumer: Consumer, error: BaseException) -> None:
    """Run the exit hook as if the main thread had ended with an uncaught error."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "last_value", error, raising=False)
        patch.setattr(shutdown, "_ended_by", None)
        patch.setattr(shutdown, "members", weakref.WeakSet([consumer]))
        patch.setattr(shutdown, "producers", weakref.WeakSet())
        shutdown.close_all()


def test_main_thread_error_is_not_charged_to_another_threads_record(world: World) -> None:
    consumer = world.consumer()
    polling = threading.Thread(target=consumer.poll, args=(FAR_S, 1))
    polling.start()
    polling.join()
    end_program(consumer, ValueError("of the main thread"))
    assert world.leave_request() == (LEAVING, {})


def test_error_outside_run_is_not_charged_to_its_handlers(world: World) -> None:
    begun, goes_on = threading.Event(), threading.Event()

    def handle(_record: Record) -> None:
        begun.set()
        goes_on.wait(FAR_S)

    consumer = world.consumer()
    running = threading.Thread(target=consumer.run, args=(handle,))
    try:
        running.start()
        assert begun.wait(FAR_S)
        raise ValueError("beside it")
    except ValueError:
        consumer.close(0.2)
    finally:
        goes_on.set()
        running.join()
    assert world.leave_request() == (LEAVING, {})


@looped
async def test_error_outside_run_is_not_charged_to_the_handlers_it_cancels(world: World) -> None:
    begun = asyncio.Event()

    async def handle(_record: Record) -> None:
        begun.set()
        await asyncio.Event().wait()

    async def work() -> None:
        address = world.broker.address
        async with (
            AsyncConsumer("t", bootstrap_servers=address, group_id="g") as consumer,
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(consumer.run(handle))
            await begun.wait()
            raise ValueError("beside it")

    with pytest.raises(ExceptionGroup):
        await work()
    assert world.leave_request() == (LEAVING, {})


@looped
async def test_records_of_a_cancelled_run_are_redelivered_at_once(world: World) -> None:
    """They must not be dead-lettered like those of a hung handler, or overtaken by later ones."""
    begun = asyncio.Event()

    async def handle(record: Record) -> None:
        if record.offset == 3:
            begun.set()
        if record.offset != 1:
            await asyncio.Event().wait()

    address = world.broker.address
    async with AsyncConsumer("t", bootstrap_servers=address, group_id="g") as consumer:
        running = asyncio.create_task(consumer.run(handle, concurrency=3))
        await begun.wait()
        running.cancel()
        await asyncio.wait([running])
        records: list[Record] = []
        while len(records) < 9:
            records += await consumer.poll(FAR_S)
        again = [(one.offset, one.attempt) for one in records]
        assert again == [(at, 1) for at in range(10) if at != 1]


@pytest.mark.parametrize("group_id", ["g", None])
@pytest.mark.parametrize("is_async", [False, True])
def test_exception_that_ends_a_waiting_iteration_has_no_context(
    world: World, monkeypatch: pytest.MonkeyPatch, group_id: str | None, *, is_async: bool
) -> None:
    """Otherwise `sys.exit` in a signal handler would look like a failure in an `except` block."""

    async def iterate() -> None:
        servers = world.broker.address
        async with AsyncConsumer("t", group_id=group_id, bootstrap_servers=servers) as consumer:
            with pytest.raises(SystemExit) as ended:
                await anext(aiter(consumer))
        assert ended.value.__context__ is None

    monkeypatch.setattr(Poller, "fill", lambda *_: sys.exit(0))
    if is_async:
        asyncio.run(iterate())
        return
    with world.consumer(group_id=group_id) as consumer, pytest.raises(SystemExit) as ended:
        next(iter(consumer))
    assert ended.value.__context__ is None
