"""Poll batches that are built by slow deserializers."""

from collections.abc import Callable

import pytest

from ringlog.client import TopicPartition
from ringlog.client.consumer.group_operations import NEVER_MS
from ringlog.client.network.engine import monotonic_ms
from tests.fixtures.waiting import until
from tests.unit.client.group.consumer_world import FAR_S, World

ZERO, ONE = TopicPartition("t", 0), TopicPartition("t", 1)


def test_poll_returns_when_deserialization_time_is_up_and_the_rest_follows(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.client.consumer.poller.DESERIALIZE_SLICE_MS", 0)
    with world.consumer(value_deserializer=bytes) as consumer:
        lists = [[one.offset for one in consumer.poll(FAR_S)] for _ in range(10)]
    assert lists == [[offset] for offset in range(10)]


def test_ack_timeout_does_not_run_while_a_batch_is_built_after_a_wait(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    begins: list[int] = []

    def parse(value: bytes | None) -> bytes | None:
        assert consumer._in_flight.poll_batch is not None
        begins.append(consumer._in_flight.poll_batch.since_ms)
        return value

    with world.consumer(value_deserializer=parse) as consumer:
        take, unsuccessful = consumer._poller._take, [0]

        def second_take(most: int, sink: Callable[..., object]) -> int:
            return unsuccessful.pop() if unsuccessful else take(most, sink)

        monkeypatch.setattr(consumer._poller, "_take", second_take)
        assert consumer.poll(FAR_S)
    assert set(begins) == {NEVER_MS}


@pytest.mark.parametrize("change", ["revoked", "paused"])
def test_partition_revoked_or_paused_during_deserialization_is_left_out(
    monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    """Partition 1 is revoked or paused while a record of partition 0 is being deserialized."""
    world, has_waited = World(2), list[bool]()
    world.broker.fill("t", 1, 2)
    monkeypatch.setattr("ringlog.client.consumer.poller.DESERIALIZE_SLICE_MS", 5_000)
    for module in ("consumer.poller", "consumer.record_decoder"):
        name = f"ringlog.client.{module}.monotonic_ms"
        monkeypatch.setattr(name, lambda: monotonic_ms() + 5_000 * len(has_waited))

    def parse(value: bytes | None) -> bytes | None:
        if core.partitions[ONE].deliveries.has_open and not has_waited:
            has_waited.append(True)
            if change == "paused":
                consumer.pause(ONE)
            else:
                with consumer._changed:
                    core.grants.on_revoked(core.partitions[ONE].key, 2**60)
        return value

    with world.broker, world.consumer(value_deserializer=parse) as consumer:
        assert consumer._group is not None
        core, fetch_states = consumer._group.core, consumer._fetcher.states
        until(
            lambda: (
                sum(bool(one.chunks) and not one.is_blocked for one in [*fetch_states.values()])
                == 2
            ),
            "both have records to hand out",
        )
        fetch_states[ZERO].delivered = 1  # so that the other partition goes first
        records = consumer.poll(FAR_S)
        assert (has_waited, {one.partition for one in records}) == ([True], {0})
        assert all(map(consumer.ack, records))
