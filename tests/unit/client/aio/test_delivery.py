"""`AsyncDelivery`: awaiting, timeouts and callbacks."""

import asyncio
from contextvars import ContextVar

import pytest

from ringlog.client.aio.delivery import AsyncDelivery
from ringlog.client.errors import DeadlineExceeded, DeliveryUnknown
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.callback_watch import CallbackWatch
from ringlog.client.producer.delivery import RecordMetadata
from tests.fixtures.looped import looped


class Hurried:
    watch = CallbackWatch(1000)
    forked = False

    def __init__(self) -> None:
        self.batches: list[Batch] = []

    def expedite(self, batch: Batch) -> None:
        self.batches.append(batch)

    def send_now(self, *_):
        yield from ()


def opened(count: int = 3, owner: Hurried | None = None) -> tuple[Batch, list[AsyncDelivery]]:
    batch = Batch("t", 4, count, 0, owner)
    deliveries = []
    for index in batch.slots:
        batch.values[index] = b"x"
        deliveries.append(AsyncDelivery(batch, index))
    batch.take_columns(1000)
    return batch, deliveries


@looped
async def test_delivery_can_be_awaited_repeatedly() -> None:
    owner = Hurried()
    batch, deliveries = opened(owner=owner)
    tasks = [asyncio.ensure_future(one) for one in (deliveries[2], deliveries[2], deliveries[0])]
    while len(batch.waiters) < 3:
        await asyncio.sleep(0)
    assert owner.batches == [batch] * 3
    assert not deliveries[0].done()
    batch.finish(10, None)
    assert deliveries[0].done()
    metas = await asyncio.gather(*tasks)
    assert [meta.offset for meta in metas] == [12, 12, 10]
    assert await deliveries[1] == RecordMetadata("t", 4, 11, 1000)
    assert await deliveries[1].result() == RecordMetadata("t", 4, 11, 1000)
    assert await deliveries[1].exception() is None


@looped
async def test_wait_times_out_while_the_delivery_continues() -> None:
    batch, deliveries = opened()
    with pytest.raises(DeadlineExceeded, match="still pending"):
        await deliveries[0].result(timeout=0)
    with pytest.raises(TimeoutError):
        await deliveries[0].exception(timeout=0)
    batch.finish(1, None)
    assert (await deliveries[0].result(timeout=0)).offset == 1


@looped
async def test_cancelled_wait_does_not_affect_the_delivery() -> None:
    batch, deliveries = opened()
    one, other = asyncio.ensure_future(deliveries[0]), asyncio.ensure_future(deliveries[0])
    while len(batch.waiters) < 2:
        await asyncio.sleep(0)
    one.cancel()
    await asyncio.wait([one])
    batch.finish(3, None)
    assert (await other).offset == 3


@looped
async def test_traceback_does_not_grow_when_the_error_is_raised_repeatedly() -> None:
    batch, deliveries = opened()
    batch.finish(-1, DeliveryUnknown("no response"))
    depths = set()
    for _ in range(5):
        with pytest.raises(DeliveryUnknown) as caught:
            await deliveries[1]
        depths.add(len(caught.traceback))
    assert len(depths) == 1
    assert isinstance(await deliveries[1].exception(), DeliveryUnknown)
    with pytest.raises(DeliveryUnknown):
        await deliveries[1].result()


def test_callbacks_receive_the_delivery() -> None:
    batch, deliveries = opened()
    got: list[AsyncDelivery] = []
    deliveries[1].add_done_callback(got.append)
    batch.finish(1, None)
    deliveries[2].add_done_callback(got.append)
    assert got == [deliveries[1], deliveries[2]]


def test_repr_shows_the_delivery_state() -> None:
    batch, deliveries = opened()
    assert repr(deliveries[0]) == "<AsyncDelivery to t-4: open>"
    batch.finish(5, None)
    assert repr(deliveries[1]) == "<AsyncDelivery to t-4: stored at offset 6>"


@looped
async def test_callback_sees_the_context_variables_of_its_caller() -> None:
    request: ContextVar[int] = ContextVar("request")
    batch, deliveries = opened()
    seen: list[int] = []
    for number, delivery in enumerate(deliveries):
        request.set(number)
        delivery.add_done_callback(lambda _: seen.append(request.get()))
    batch.finish(10, None)
    assert seen == [0, 1, 2]
