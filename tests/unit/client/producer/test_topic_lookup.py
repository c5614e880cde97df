"""Tests for sharing and caching topic lookups. They use asyncio for a deterministic order."""

from collections.abc import Iterator

import pytest

from ringlog.client.aio.producer import AsyncBatchProducer
from ringlog.client.aio.waiting import wait_for_completion
from ringlog.client.errors import LeaderNotAvailable, UnknownTopic
from ringlog.client.protocol.framing import RequestHeader
from ringlog.client.protocol.messages import ApiKey
from tests.fixtures.looped import looped
from tests.unit.client.scripted_broker import ScriptedBroker


@pytest.fixture
def broker() -> Iterator[ScriptedBroker]:
    with ScriptedBroker({"t": 1}) as running:
        yield running


@looped
async def test_error_from_an_earlier_lookup_does_not_fail_a_later_send(
    broker: ScriptedBroker,
) -> None:
    def made_since(request: RequestHeader, count: int) -> None:
        if request.api_key == ApiKey.METADATA and count:
            broker.topics["new"] = 1

    broker.script = made_since
    async with AsyncBatchProducer(broker.address) as producer:
        producer._send_path.lookups.join("new")
        await (await producer.send("new", b"x"))


@looped
async def test_non_blocking_sends_share_one_lookup(broker: ScriptedBroker) -> None:
    async with AsyncBatchProducer(broker.address, max_block_ms=0) as producer:
        looks = [producer._send_path.lookups.join("t")[0] for _ in range(20)]
        assert await wait_for_completion(looks[-1], 20)
        assert len(set(looks)) == 1
        await (await producer.send("t", b"x"))
    # The request is repeated if its response takes 250 ms.
    assert broker.seen.count(ApiKey.METADATA) < 10


@looped
async def test_only_the_most_recent_unknown_topics_are_cached(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.client.producer.topic_lookup.MAX_CACHED", 2)
    monkeypatch.setattr("ringlog.client.network.routing.metadata.MAX_MISSING", 2)
    async with AsyncBatchProducer(broker.address) as producer:
        for name in "abcbd":
            with pytest.raises(UnknownTopic):
                await producer.send(name, b"x")
        assert list(producer._send_path.lookups._last) == ["b", "d"]
        metadata = producer._client.network.metadata
        assert [name for name in "abcd" if metadata.missing(name)] == ["b", "d"]


@looped
async def test_successful_lookup_is_cached_only_while_fresh(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.client.producer.topic_lookup.FRESH_MS", -1)
    broker.topics["u"] = 1
    async with AsyncBatchProducer(broker.address) as producer:
        for name in ("t", "u"):
            await (await producer.send(name, b"x"))
        assert list(producer._send_path.lookups._last) == ["u"]


@looped
async def test_topic_being_created_is_not_reported_as_a_broker_problem(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def being_made(request: RequestHeader, _count: int) -> object:
        return LeaderNotAvailable("being created") if request.api_key == ApiKey.METADATA else None

    monkeypatch.setattr("ringlog.client.producer.topic_lookup.LEADER_CHECK_MS", 0)
    broker.script = being_made
    async with AsyncBatchProducer(broker.address) as producer:
        lookup, _ = producer._send_path.lookups.join("t")
        while lookup.request is None or lookup.request.last_error is None:
            await wait_for_completion(lookup, 0.005)
        assert producer.health().why == "being created"
