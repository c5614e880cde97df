"""Callbacks cancelled along with their task, and calls in progress when the consumer closes."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from ringlog.client import Admin, AsyncConsumer, Consumer
from ringlog.client.consumer.poller import MAX_INTERRUPTIONS
from ringlog.client.errors import ClientClosed, InvalidArgument
from tests.fixtures.consumer_group import TIMEOUT_S, TOPIC, broker_with_topic, member, read
from tests.fixtures.looped import looped


class CancellingCallback:
    """An async callback that cancels its own task during its first `cuts` calls."""

    def __init__(self, cuts: int, then: Callable[[], object] = int) -> None:
        self.calls = 0
        self._cuts = cuts
        self._then = then

    async def __call__(self, _event: object) -> None:
        self.calls += 1
        if self.calls <= self._cuts and (task := asyncio.current_task()):
            task.cancel()
            await asyncio.sleep(TIMEOUT_S)
        self._then()


async def is_cancelled(call: Awaitable[object]) -> bool:
    task = asyncio.ensure_future(call)
    await asyncio.wait([task])
    return task.cancelled()


@pytest.mark.parametrize("group_id", [None, "g"])
@looped
async def test_no_record_is_delivered_until_cancelled_on_assign_completes(
    tmp_path: Path, group_id: str | None
) -> None:
    with broker_with_topic(tmp_path, records=10) as address:
        async with AsyncConsumer(
            bootstrap_servers=address, group_id=group_id, auto_offset_reset="earliest"
        ) as consumer:
            on_assign = CancellingCallback(2, partial(consumer.seek, TOPIC, 0, 8))
            await is_cancelled(consumer.subscribe(TOPIC, on_assign))
            while on_assign.calls < 2:
                assert await is_cancelled(consumer.poll(TIMEOUT_S))
            assert (await consumer.poll(TIMEOUT_S))[0].offset == 8
            assert on_assign.calls == 3


@pytest.mark.parametrize("name", ["on_lost", "on_revoke"])
@looped
async def test_repeatedly_cancelled_callback_is_dropped_with_an_error(
    tmp_path: Path, name: str
) -> None:
    callback = CancellingCallback(MAX_INTERRUPTIONS)
    with broker_with_topic(tmp_path, records=10) as address, Admin(address) as admin:
        admin.delete_records(TOPIC, 0, 5)
        admin.create_topic("empty")
        async with AsyncConsumer(
            bootstrap_servers=address,
            group_id="g" if name == "on_revoke" else None,
            auto_offset_reset="earliest",
            on_lost=callback,
        ) as consumer:
            if name == "on_revoke":
                await consumer.subscribe("empty")
                await consumer.lag()
            await consumer.subscribe(TOPIC, on_revoke=callback)
            if name == "on_lost":
                consumer.seek(TOPIC, 0, 0)
            for _ in range(MAX_INTERRUPTIONS):
                assert await is_cancelled(consumer.poll(TIMEOUT_S))
            with pytest.raises(InvalidArgument, match="cancelled 3 times"):
                await consumer.poll()
            assert (await consumer.poll(TIMEOUT_S))[0].offset == 5
            assert callback.calls == MAX_INTERRUPTIONS


def test_replay_raises_after_its_consumer_is_closed(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=1_000) as address:
        with Consumer(bootstrap_servers=address) as consumer:
            begun, not_begun = consumer.replay(TOPIC), consumer.replay(TOPIC)
            next(begun)
        for records in (begun, not_begun):
            with pytest.raises(ClientClosed):
                list(records)


@looped
async def test_async_replay_raises_after_its_consumer_is_closed(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=1_000) as address:
        async with AsyncConsumer(bootstrap_servers=address) as consumer:
            records = consumer.replay(TOPIC)
            await anext(records)
        with pytest.raises(ClientClosed):
            _ = [one async for one in records]


def test_commit_interrupted_by_close_reports_unconfirmed_acks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with broker_with_topic(tmp_path, records=1) as address:
        consumer = member(address)
        records = read(consumer, bool)
    waits = threading.Event()
    monkeypatch.setattr(consumer._in_group("").core, "is_flushed", lambda _: waits.set())
    with ThreadPoolExecutor() as pool, consumer:
        commit = pool.submit(consumer.commit, records)
        assert waits.wait(TIMEOUT_S)
        consumer.close(0)
        with pytest.raises(ClientClosed, match="some acknowledgements are not confirmed"):
            commit.result()
