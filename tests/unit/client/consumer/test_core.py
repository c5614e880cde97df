"""What both consumers are, without waiting; the calls that wait are in the tests of the façades."""

import contextlib
import itertools

import pytest

from ringlog.client import Record, TopicPartition
from ringlog.client.consumer.sync import Consumer
from ringlog.client.errors import (
    BrokerError,
    ClientClosed,
    DeadlineExceeded,
    InvalidArgument,
    LeaderNotAvailable,
    NoBrokerReachable,
    PartitionDamaged,
    UnknownPartition,
)
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.network_client import Session
from ringlog.client.protocol.group_admin import DescribeGroupRequest
from ringlog.client.protocol.messages import ApiKey, ListOffsetsPartition, ListOffsetsResult
from tests.unit.client.group.calls_world import FAR_S, World
from tests.unit.client.scripted_broker import ScriptedBroker


def test_nothing_is_assigned_at_first_and_nothing_is_asked() -> None:
    consumer = Consumer(bootstrap_servers="127.0.0.1:1")
    assert consumer.assignment == set()
    assert consumer.health().state == "ok"
    assert repr(consumer) == "<Consumer of 127.0.0.1:1: nothing assigned>"
    with pytest.raises(InvalidArgument, match="nothing is assigned"):
        consumer.poll()
    consumer.close()
    with pytest.raises(ClientClosed):
        consumer.poll()
    assert repr(consumer).endswith("closed>")


def test_a_member_assigns_nothing_by_itself() -> None:
    with (
        Consumer(group_id="g", bootstrap_servers="127.0.0.1:1") as consumer,
        pytest.raises(InvalidArgument, match="leave group_id out"),
    ):
        consumer.assign([("t", 0)])  # type: ignore[list-item]  # a caller's shorthand


def test_a_replay_has_the_settings_of_its_consumer_but_no_group() -> None:
    consumer = Consumer(
        group_id="g", fetch_min_bytes=7, fetch_max_bytes=9, bootstrap_servers="127.0.0.1:1"
    )
    config = consumer._reader_config()
    assert (config.group, config.auto_offset_reset, config.fetch_max_bytes) == (None, "none", 9)
    assert config.fetch_min_bytes == 1, "all that it reads is there"
    consumer.close(0)


def test_partitions_that_go_and_come_are_told_in_this_order() -> None:
    told: list[str] = []
    with (
        ScriptedBroker({"t": 1, "two": 2}) as broker,
        Consumer(bootstrap_servers=broker.address) as consumer,
    ):
        consumer.subscribe("t", on_revoke=lambda gone: told.append(f"out {len(gone)}"))
        consumer.subscribe("two", on_assign=lambda new: told.append(f"in {len(new)}"))
    assert told == ["out 1", "in 2"]


@pytest.fixture
def slow_to_grant(monkeypatch: pytest.MonkeyPatch) -> World:
    """A member gets its partition only once it has asked who has it."""
    world = World()
    coordinator, describe = world.coordinator, world.coordinator.describe
    coordinator.pinned = {("t", 0): "one that has yet to give it back"}

    def hand_over(body: DescribeGroupRequest) -> object:
        found, coordinator.pinned = describe(body), None
        return found

    monkeypatch.setattr(coordinator, "describe", hand_over)
    return world


def test_the_lag_of_a_new_member_waits_for_its_partitions(slow_to_grant: World) -> None:
    with slow_to_grant.broker, slow_to_grant.consumer() as consumer:
        assert consumer.lag() == {TopicPartition("t", 0): 10}


def test_a_seek_of_a_new_member_waits_for_its_partitions(slow_to_grant: World) -> None:
    with slow_to_grant.broker, slow_to_grant.consumer() as consumer:
        consumer.seek_to_end()
        assert (consumer.position("t", 0), consumer.committed("t", 0)) == (10, 0)


def test_no_lag_is_told_only_of_a_member_that_is_to_have_no_partition() -> None:
    world = World()
    world.coordinator.pinned = {}
    with world.broker, world.consumer() as consumer:
        assert consumer.lag() == {}
        with pytest.raises(UnknownPartition, match="no partition for this member"):
            consumer.seek_to_end()
        world.coordinator.pinned = {("t", 0): "one that has yet to give it back"}
        # Each look at the clock finds an hour gone.
        for call in (consumer.lag, consumer.seek_to_beginning):
            with pytest.MonkeyPatch.context() as patch:
                hours = itertools.count(monotonic_ms() - 2 * 3_600_000, 3_600_000)
                patch.setattr("ringlog.client.consumer.core.monotonic_ms", hours.__next__)
                with pytest.raises(DeadlineExceeded, match="has not handed out its partitions"):
                    call()


@pytest.mark.parametrize(
    ("said", "raised"), [(LeaderNotAvailable, DeadlineExceeded), (PartitionDamaged,) * 2]
)
def test_no_lag_is_told_without_a_partition_where_the_group_could_not_begin(
    monkeypatch: pytest.MonkeyPatch, said: type[BrokerError], raised: type[Exception]
) -> None:
    world = World(partitions=2)
    honest = world.broker._look

    def find(row: ListOffsetsPartition) -> ListOffsetsResult:
        return ListOffsetsResult(-1, -1, said("away").info()) if row.partition else honest(row)

    monkeypatch.setattr(world.broker, "_look", find)
    with world.broker, world.consumer() as consumer:
        with contextlib.suppress(PartitionDamaged):
            consumer.poll(FAR_S)
        hours = itertools.count(monotonic_ms() - 2 * 3_600_000, 3_600_000)
        monkeypatch.setattr("ringlog.client.consumer.core.monotonic_ms", lambda: next(hours))
        with pytest.raises(raised, match="the lag of t-1 is not known: away"):
            consumer.lag()


def test_the_health_of_a_shared_member_tells_what_it_cannot_fetch() -> None:
    """Leases are read beside the main path, which has no partition in that mode."""
    world = World()
    world.coordinator.settings.group_mode = "shared"
    world.coordinator.ends["t", 0] = 10
    damage = PartitionDamaged("a byte has changed")
    world.broker.script = lambda request, count: (
        damage if request.api_key == ApiKey.FETCH else world.serve(request, count)
    )
    with world.broker, world.consumer() as consumer:
        with pytest.raises(PartitionDamaged):
            consumer.poll(FAR_S)
        assert consumer.health().why == "t-0: a byte has changed"


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_a_member_is_told_the_reset_of_its_own_group(mode: str) -> None:
    world = World()
    world.coordinator.settings.group_mode = mode
    world.coordinator.ends["t", 0] = 10
    damage = PartitionDamaged("lost", hint="ringlog group reset GROUP GROUP --force")
    world.broker.script = lambda request, count: (
        damage if request.api_key == ApiKey.FETCH else world.serve(request, count)
    )
    with world.broker, world.consumer() as consumer:
        with pytest.raises(PartitionDamaged, match="reset g GROUP --force") as told:
            consumer.poll(FAR_S)
        assert consumer.health().hint == told.value.hint


def test_run_can_be_called_again_behind_damage() -> None:
    world, seen, is_damaged = World(), [], True
    world.broker.script = lambda request, count: (
        PartitionDamaged("lost")
        if is_damaged and request.api_key == ApiKey.FETCH
        else world.serve(request, count)
    )

    def handle(record: Record) -> None:
        seen.append((record.offset, record.attempt))
        if record.offset == 9:
            consumer.close()

    with world.broker, world.consumer() as consumer:
        with pytest.raises(PartitionDamaged):
            consumer.run(handle)
        is_damaged = False
        consumer.run(handle)
    assert seen == [(offset, 1) for offset in range(10)]


def test_the_health_of_a_member_tells_that_no_broker_is_connected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only the session says so here: a connection that ends would fail a heartbeat as well."""
    world = World()
    with world.broker, world.consumer() as consumer:
        assert consumer.poll(FAR_S)
        # What is fetched is judged first, and an answer that is late would be told instead.
        monkeypatch.setattr("ringlog.client.consumer.core.PATIENCE_MS", 3_600_000)
        monkeypatch.setattr(Session, "out_of_reach", NoBrokerReachable("all are gone"))
        health = consumer.health()
    assert (health.state, health.why) == ("waiting", "all are gone")
