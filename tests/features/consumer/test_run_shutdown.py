"""However `run()` ends, only records that the application failed on count an attempt."""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ringlog.client import AsyncConsumer, Consumer, DeserializationFailed, Record
from tests.fixtures.clients import fill
from tests.fixtures.consumer_group import GROUP, TIMEOUT_S, TOPIC, broker_with_topic, member, read
from tests.fixtures.looped import looped
from tests.fixtures.waiting import until

ACK_TIMEOUT_MS = 300


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    with broker_with_topic(tmp_path, records=1) as found:
        yield found


def async_member(address: str, **settings: Any) -> AsyncConsumer:
    soon: dict[str, Any] = {"retry_backoff_ms": 1, "retry_backoff_max_ms": 1}
    return AsyncConsumer(TOPIC, group_id=GROUP, bootstrap_servers=address, **soon, **settings)


def attempts(consumer: Consumer, count: int) -> dict[int, int]:
    return {one.offset: one.attempt for one in read(consumer, lambda found: len(found) >= count)}


class FailingDeserializer:
    """A deserializer that fails once, on a second record that arrives during the first handler."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.calls = 0

    def __call__(self, value: bytes) -> bytes:
        self.calls += 1
        if self.calls == 2:
            raise ValueError("bad")
        return value

    def trigger(self, then_ms: int = 0) -> None:
        fill(self.address, TOPIC, 1)
        until(lambda: self.calls >= 2, "the second record fails to deserialize")
        time.sleep(then_ms / 1000)  # simulate handler work that outlasts the ack timeout


@pytest.mark.parametrize("acks", [True, False])
def test_ack_timeout_of_a_bad_record_starts_when_run_raises(address: str, *, acks: bool) -> None:
    deserializer = FailingDeserializer(address)
    with member(
        address, value_deserializer=deserializer, ack_timeout_ms=ACK_TIMEOUT_MS
    ) as consumer:
        with pytest.raises(DeserializationFailed) as raised:
            consumer.run(lambda _: deserializer.trigger(2 * ACK_TIMEOUT_MS), 2)
        assert consumer.ack(raised.value.record) if acks else attempts(consumer, 1) == {1: 2}


@looped
async def test_ack_timeout_of_a_bad_record_starts_when_async_run_raises(address: str) -> None:
    deserializer = FailingDeserializer(address)
    consumer = async_member(address, value_deserializer=deserializer, ack_timeout_ms=ACK_TIMEOUT_MS)
    async with consumer:
        with pytest.raises(DeserializationFailed) as raised:
            await consumer.run(
                lambda _: asyncio.to_thread(deserializer.trigger, 2 * ACK_TIMEOUT_MS), 2
            )
        assert consumer.ack(raised.value.record)


def test_bad_record_counts_no_attempt_if_run_raises_another_error(address: str) -> None:
    deserializer = FailingDeserializer(address)

    def handle(_: Record) -> None:
        deserializer.trigger()
        raise SystemExit

    with member(address, value_deserializer=deserializer) as consumer, pytest.raises(SystemExit):
        consumer.run(handle, 2)
    with member(address) as consumer:
        assert attempts(consumer, 2) == {0: 2, 1: 1}


@pytest.mark.parametrize("closes", [True, False])
@looped
async def test_bad_record_counts_no_attempt_if_run_is_stopped_before_it_raises(
    address: str, *, closes: bool
) -> None:
    deserializer, struck = FailingDeserializer(address), asyncio.Event()

    async def handle(_: Record) -> None:
        await asyncio.to_thread(deserializer.trigger)
        struck.set()
        await asyncio.Event().wait()

    async with async_member(address, value_deserializer=deserializer) as consumer:
        running = asyncio.create_task(consumer.run(handle, 2))
        await struck.wait()
        if closes:
            await consumer.close(1)
        else:
            running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        if not closes:
            assert (await consumer.poll(TIMEOUT_S))[0].offset == 0
    with member(address) as other:
        assert attempts(other, 2) == {0: 1, 1: 1}


@looped
async def test_close_cancels_handlers_once_and_does_not_wait_for_on_revoke(address: str) -> None:
    begun, cancelled, closed = asyncio.Event(), asyncio.Event(), asyncio.Event()
    seen = []

    async def handle(_: Record) -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()
            await closed.wait()
            seen.append("cleaned up")

    async def on_revoke(_: object) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(cancelled.wait(), 2)
            seen.append("revoked")
        await consumer.commit()

    async with async_member(address) as consumer:
        await consumer.subscribe(TOPIC, on_revoke=on_revoke)
        running = asyncio.create_task(consumer.run(handle))
        await begun.wait()
        await consumer.close(1)
        await asyncio.wait([running], timeout=0.05)
        closed.set()
        await running
    assert seen == ["revoked", "cleaned up"]
    with member(address) as other:
        assert attempts(other, 1) == {0: 1}
