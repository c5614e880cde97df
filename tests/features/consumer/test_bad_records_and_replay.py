"""Long runs of undeserializable records, and replays of topics that change during the replay."""

import ast
import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ringlog.client import Admin, AsyncConsumer, BatchProducer, Consumer, TopicPartition
from ringlog.client.consumer import poller
from ringlog.client.consumer.replays import replay
from ringlog.client.errors import DeserializationFailed
from tests.fixtures.consumer_group import TIMEOUT_S, TOPIC, broker_with_topic
from tests.fixtures.looped import looped

BAD = 50
SKIPPING: dict[str, Any] = {"auto_offset_reset": "earliest", "deserialization_errors": "skip"}


def send(address: str, partition: int, *values: bytes) -> None:
    with BatchProducer(address, linger_ms=60_000) as producer:
        for value in values:
            producer.send(TOPIC, value, partition=partition)


def number(value: bytes | None) -> int:
    return int(value or b"")


@pytest.fixture
def spoiled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield a broker with `BAD` non-numeric records followed by one number.

    The time slice for deserializing is set to zero, so that each record uses it up.
    """
    monkeypatch.setattr(poller, "DESERIALIZE_SLICE_MS", 0)
    with broker_with_topic(tmp_path, records=0) as address:
        send(address, 0, *[b"word"] * BAD, b"1")
        yield address


@pytest.mark.parametrize("group_id", [None, "g"])
def test_poll_honours_its_timeout_while_skipping_bad_records(
    spoiled: str, group_id: str | None
) -> None:
    seen: list[bytes | None] = []

    def counted(value: bytes | None) -> int:
        seen.append(value)
        return number(value)

    with Consumer(
        TOPIC, bootstrap_servers=spoiled, group_id=group_id, value_deserializer=counted, **SKIPPING
    ) as consumer:
        while len(seen) < BAD:
            before = len(seen)
            assert not consumer.poll(0)
            assert len(seen) <= before + 1
        assert [one.value for one in consumer.poll(TIMEOUT_S)] == [1]


@looped
async def test_event_loop_keeps_running_while_skipping_bad_records(spoiled: str) -> None:
    steps: list[str] = []

    def noted(value: bytes | None) -> int:
        steps.append("record")
        asyncio.get_running_loop().call_soon(steps.append, "loop")
        return number(value)

    async with AsyncConsumer(
        TOPIC, bootstrap_servers=spoiled, value_deserializer=noted, **SKIPPING
    ) as consumer:
        assert [one.value for one in await consumer.poll(TIMEOUT_S)] == [1]
    assert steps[: 2 * BAD] == ["record", "loop"] * BAD


def test_replay_counts_skipped_records_as_progress(
    spoiled: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replay gives up after 30 empty polls without progress, and 50 records are skipped here."""
    with Consumer(bootstrap_servers=spoiled, value_deserializer=number, **SKIPPING) as consumer:
        send(spoiled, 0, b"2", *[b"word"] * BAD, b"3")
        records = consumer.replay(TOPIC)
        assert [next(records).value for _ in range(2)] == [1, 2]
        monkeypatch.setattr(
            replay, "POLL_S", 0
        )  # the batch is already fetched; one poll per record
        assert [one.value for one in records] == [3]


def test_resuming_replay_as_hinted_yields_each_good_record_once(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, partitions=2, records=0) as address,
        Consumer(bootstrap_servers=address, value_deserializer=number) as consumer,
    ):
        send(address, 0, b"0", b"1", b"word", b"2")
        send(address, 1, b"3", b"word", b"4")
        start, seen = {0: 1}, list[Any]()
        for _ in range(2):
            with pytest.raises(DeserializationFailed) as raised:
                seen.extend(one.value for one in consumer.replay(TOPIC, start))
            hint = raised.value.hint
            start = ast.literal_eval(hint[hint.index("{") : hint.index("}") + 1])
        seen.extend(one.value for one in consumer.replay(TOPIC, start))
        assert sorted(seen) == [1, 2, 3, 4]


def test_replay_ignores_partitions_added_after_it_started(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=1) as address,
        Consumer(bootstrap_servers=address) as reader,
        Admin(address) as admin,
    ):
        reader._run(replay.Replay(TOPIC, None, None, timeout_ms=1).begin(reader))
        admin.add_partitions(TOPIC, 2)
        later = TopicPartition(TOPIC, 1)
        assert reader.end_offsets([later]) == {later: 0}  # the client now knows the partition
        assert later not in reader.assignment


@looped
async def test_a_new_iterator_continues_after_a_cancelled_wait(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=0) as address:
        async with AsyncConsumer(TOPIC, bootstrap_servers=address, group_id="g") as consumer:
            records = aiter(consumer)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(records), 0.05)
            await asyncio.to_thread(send, address, 0, b"1")
            assert (await anext(aiter(consumer))).value == b"1"
