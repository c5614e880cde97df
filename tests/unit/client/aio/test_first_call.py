"""The initial subscription of an `AsyncConsumer` completes even if its calls are cancelled."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress

import pytest

from ringlog.client import AsyncConsumer, Record, TopicPartition
from ringlog.client.errors import ClientClosed, UnknownTopic
from tests.fixtures.looped import looped
from tests.unit.client.scripted_broker import ScriptedBroker

TIMEOUT_S = 10


@pytest.fixture
def broker() -> Iterator[ScriptedBroker]:
    with ScriptedBroker({"t": 1, "other": 1}) as running:
        running.fill("t", 0, 3)
        yield running


@asynccontextmanager
async def not_entered(broker: ScriptedBroker, topic: str) -> AsyncIterator[AsyncConsumer]:
    """Yield a consumer without entering `async with`, which would already subscribe."""
    consumer = AsyncConsumer(topic, bootstrap_servers=broker.address, auto_offset_reset="earliest")
    try:
        yield consumer
    finally:
        await consumer.close()


async def poll_briefly(consumer: AsyncConsumer) -> list[Record]:
    """Poll, and cancel after two event-loop iterations, before any response can arrive."""
    task = asyncio.create_task(consumer.poll(TIMEOUT_S))
    for _ in range(2):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    return [] if task.cancelled() else task.result()


async def first_records(consumer: AsyncConsumer) -> list[Record]:
    until_s = time.monotonic() + TIMEOUT_S
    while not (records := await poll_briefly(consumer)) and time.monotonic() < until_s:
        await asyncio.sleep(0.001)
    return records


@looped
async def test_repeatedly_cancelled_polls_eventually_return_records(broker: ScriptedBroker) -> None:
    async with not_entered(broker, "t") as consumer:
        assert [one.offset for one in await first_records(consumer)] == [0, 1, 2]


@looped
async def test_repeatedly_cancelled_polls_raise_the_error_and_a_later_poll_retries(
    broker: ScriptedBroker,
) -> None:
    async with not_entered(broker, "late") as consumer:
        with pytest.raises(UnknownTopic):
            await first_records(consumer)
        broker.topics["late"] = 1
        await consumer.poll()
        assert consumer.assignment == {TopicPartition("late", 0)}


@looped
async def test_subscribe_replaces_an_initial_subscription_in_progress(
    broker: ScriptedBroker,
) -> None:
    async with not_entered(broker, "t") as consumer:
        await poll_briefly(consumer)
        first = consumer._subscribing
        await consumer.subscribe("other")
        assert first is not None
        assert first.cancelled()
        assert consumer.assignment == {TopicPartition("other", 0)}


@looped
async def test_stale_subscription_error_is_only_logged(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("ringlog.client.aio.consumer.FRESH_MS", -1)
    async with not_entered(broker, "late") as consumer:
        await poll_briefly(consumer)
        assert consumer._subscribing is not None
        await asyncio.wait([consumer._subscribing])
        broker.topics["late"] = 1
        await consumer.poll()
        assert "retrying its subscription" in caplog.text


@looped
async def test_failed_subscribe_keeps_the_constructor_topics(broker: ScriptedBroker) -> None:
    async with not_entered(broker, "t") as consumer:
        with pytest.raises(UnknownTopic):
            await consumer.subscribe("none")
        assert len(await consumer.poll(TIMEOUT_S)) == 3


@looped
async def test_cancelled_subscribe_keeps_the_constructor_topics(broker: ScriptedBroker) -> None:
    async with not_entered(broker, "t") as consumer:
        task = asyncio.create_task(consumer.subscribe("other"))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert len(await consumer.poll(TIMEOUT_S)) == 3


@looped
async def test_health_reports_the_error_until_the_subscription_succeeds(
    broker: ScriptedBroker,
) -> None:
    async with not_entered(broker, "late") as consumer:
        await poll_briefly(consumer)
        assert consumer._subscribing is not None
        await asyncio.wait([consumer._subscribing])
        unasked = consumer.health()
        with pytest.raises(UnknownTopic) as notified:
            await consumer.poll()
        for health in (unasked, consumer.health()):
            assert (health.state, health.why) == (
                "stuck",
                f"not subscribed: {notified.value.cause}",
            )
        broker.topics["late"] = 1
        await consumer.poll()
        assert consumer.health().state == "ok"


@pytest.mark.parametrize("is_poll_first", [True, False])
@pytest.mark.parametrize(("topic", "read"), [("other", "other"), ("none", "t")])
@looped
async def test_poll_during_subscribe_reads_the_resulting_subscription(
    broker: ScriptedBroker, topic: str, read: str, *, is_poll_first: bool
) -> None:
    broker.fill("other", 0, 3)
    async with not_entered(broker, "t") as consumer:
        poll = asyncio.create_task(consumer.poll(TIMEOUT_S))
        for _ in range(2 if is_poll_first else 0):
            await asyncio.sleep(0)
        with suppress(UnknownTopic):
            await consumer.subscribe(topic)
        assert {one.topic for one in await poll} == {read}


@looped
async def test_failed_subscribe_does_not_undo_a_concurrent_one(broker: ScriptedBroker) -> None:
    async with not_entered(broker, "t") as consumer:
        calls = map(consumer.subscribe, ("none", "other"))
        await asyncio.gather(*calls, return_exceptions=True)
        await consumer.poll()
        assert consumer.assignment == {TopicPartition("other", 0)}


@pytest.mark.parametrize("kind", [ValueError, UnknownTopic])
@looped
async def test_subscription_is_kept_when_on_assign_raises(
    broker: ScriptedBroker, kind: type[Exception]
) -> None:
    async def on_assign(partitions: list[TopicPartition]) -> None:
        await asyncio.wait_for(consumer.position(partitions[0]), TIMEOUT_S)  # must not block
        raise kind("its own")

    broker.fill("other", 0, 3)
    async with not_entered(broker, "t") as consumer:
        with pytest.raises(kind, match="its own"):
            await consumer.subscribe("other", on_assign)
        assert {one.topic for one in await consumer.poll(TIMEOUT_S)} == {"other"}


@looped
async def test_calls_waiting_for_a_subscribe_fail_on_close(broker: ScriptedBroker) -> None:
    async with not_entered(broker, "t") as consumer:
        calls = consumer.subscribe("other"), consumer.lag(), consumer.subscribe("t")
        tasks = [asyncio.create_task(one) for one in calls]
        await asyncio.sleep(0)
    ends = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), TIMEOUT_S)
    assert [type(one) for one in ends] == [ClientClosed] * 3
