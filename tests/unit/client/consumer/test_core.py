"""The implementation shared by both consumers. See also `test_sync` and the asyncio tests."""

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
from ringlog.client.network.network_client import NetworkClient
from ringlog.client.protocol.group_admin import DescribeGroupRequest
from ringlog.client.protocol.messages import ApiKey, ListOffsetsPartition, ListOffsetsResult
from tests.unit.client.group.consumer_world import FAR_S, World
from tests.unit.client.scripted_broker import ScriptedBroker


def test_new_consumer_has_no_assignment_and_sends_no_request() -> None:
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


def test_group_member_cannot_call_assign() -> None:
    with (
        Consumer(group_id="g", bootstrap_servers="127.0.0.1:1") as consumer,
        pytest.raises(InvalidArgument, match="omit group_id"),
    ):
        consumer.assign([("t", 0)])  # type: ignore[list-item]  # a plain tuple is accepted


def test_a_replay_has_the_settings_of_its_consumer_but_no_group() -> None:
    consumer = Consumer(
        group_id="g", fetch_min_bytes=7, fetch_max_bytes=9, bootstrap_servers="127.0.0.1:1"
    )
    config = consumer._replay_config()
    assert (config.group, config.auto_offset_reset, config.fetch_max_bytes) == (None, "none", 9)
    assert config.fetch_min_bytes == 1, "replayed records already exist"
    consumer.close(0)


def test_on_revoke_is_called_before_on_assign() -> None:
    reported: list[str] = []
    with (
        ScriptedBroker({"t": 1, "two": 2}) as broker,
        Consumer(bootstrap_servers=broker.address) as consumer,
    ):
        consumer.subscribe("t", on_revoke=lambda gone: reported.append(f"out {len(gone)}"))
        consumer.subscribe("two", on_assign=lambda new: reported.append(f"in {len(new)}"))
    assert reported == ["out 1", "in 2"]


@pytest.fixture
def slow_to_grant(monkeypatch: pytest.MonkeyPatch) -> World:
    """Return a group that grants the partition only after the member describes the group."""
    world = World()
    coordinator, describe = world.coordinator, world.coordinator.describe
    coordinator.pinned = {("t", 0): "the previous owner"}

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


def test_lag_is_empty_only_if_the_member_will_get_no_partition() -> None:
    world = World()
    world.coordinator.pinned = {}
    with world.broker, world.consumer() as consumer:
        assert consumer.lag() == {}
        with pytest.raises(UnknownPartition, match="no partition for this member"):
            consumer.seek_to_end()
        world.coordinator.pinned = {("t", 0): "the previous owner"}
        # Each clock reading advances the time by an hour.
        for call in (consumer.lag, consumer.seek_to_beginning):
            with pytest.MonkeyPatch.context() as patch:
                hours = itertools.count(monotonic_ms() - 2 * 3_600_000, 3_600_000)
                patch.setattr("ringlog.client.consumer.core.monotonic_ms", hours.__next__)
                with pytest.raises(DeadlineExceeded, match="has not assigned its partitions"):
                    call()


@pytest.mark.parametrize(
    ("output", "raised"), [(LeaderNotAvailable, DeadlineExceeded), (PartitionDamaged,) * 2]
)
def test_lag_raises_if_a_partition_has_no_initial_offset(
    monkeypatch: pytest.MonkeyPatch, output: type[BrokerError], raised: type[Exception]
) -> None:
    world = World(partitions=2)
    honest = world.broker._list_offset

    def find(row: ListOffsetsPartition) -> ListOffsetsResult:
        return ListOffsetsResult(-1, -1, output("away").info()) if row.partition else honest(row)

    monkeypatch.setattr(world.broker, "_list_offset", find)
    with world.broker, world.consumer() as consumer:
        with contextlib.suppress(PartitionDamaged):
            consumer.poll(FAR_S)
        hours = itertools.count(monotonic_ms() - 2 * 3_600_000, 3_600_000)
        monkeypatch.setattr("ringlog.client.consumer.core.monotonic_ms", lambda: next(hours))
        with pytest.raises(raised, match="the lag of t-1 is not known: away"):
            consumer.lag()


def test_health_reports_fetch_errors_in_shared_mode() -> None:
    """Leases are read by the second fetcher. The main one has no partitions in this mode."""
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
def test_reset_hint_names_the_members_own_group(mode: str) -> None:
    world = World()
    world.coordinator.settings.group_mode = mode
    world.coordinator.ends["t", 0] = 10
    damage = PartitionDamaged("lost", hint="ringlog group reset GROUP GROUP --offset 0=9 --force")
    world.broker.script = lambda request, count: (
        damage if request.api_key == ApiKey.FETCH else world.serve(request, count)
    )
    with world.broker, world.consumer() as consumer:
        with pytest.raises(
            PartitionDamaged, match="reset g GROUP --offset 0=9 --force"
        ) as reported:
            consumer.poll(FAR_S)
        assert consumer.health().hint == reported.value.hint


def test_run_can_be_called_again_after_a_damaged_partition() -> None:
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


def test_health_reports_that_no_broker_is_connected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only the client's flag is set, since a real disconnect would also fail a heartbeat."""
    world = World()
    with world.broker, world.consumer() as consumer:
        assert consumer.poll(FAR_S)
        # Fetch health takes precedence, so a late fetch response would be reported instead.
        monkeypatch.setattr("ringlog.client.consumer.status.LEADER_CHECK_MS", 3_600_000)
        monkeypatch.setattr(NetworkClient, "unreachable_error", NoBrokerReachable("all are gone"))
        health = consumer.health()
    assert (health.state, health.why) == ("waiting", "all are gone")
