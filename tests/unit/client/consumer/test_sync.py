"""The public API of `Consumer` without a group, against a scripted broker."""

import itertools
import os
import signal
import threading
from collections.abc import Callable, Iterator

import pytest

from ringlog.client import Consumer, Record, TopicPartition
from ringlog.client.errors import (
    Busy,
    ClientClosed,
    ClientForked,
    DeadlineExceeded,
    InvalidArgument,
    NoBrokerReachable,
    OffsetOutOfRange,
    PartitionDamaged,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.fetch.gaps import Lost
from ringlog.client.protocol.framing import RequestHeader
from ringlog.client.protocol.messages import ApiKey, ListOffsetsResponse, ListOffsetsResult
from ringlog.client.runtime.units import unambiguous_time
from tests.fixtures.interrupts import seconds_to_interrupt
from tests.unit.client.scripted_broker import CONNECT_MS, ScriptedBroker

FAR_S = 20
ZERO, ONE = TopicPartition("two", 0), TopicPartition("two", 1)


@pytest.fixture
def broker() -> Iterator[ScriptedBroker]:
    """Topic `t` has one partition of ten records, and `two` has two partitions of five."""
    with ScriptedBroker({"t": 1, "two": 2, "empty": 1}) as running:
        running.fill("t", 0, 10)
        running.fill("two", 0, 5)
        running.fill("two", 1, 5)
        yield running


@pytest.fixture
def idle(broker: ScriptedBroker) -> Iterator[Consumer]:
    """A consumer with nothing assigned."""
    with reading(broker) as running:
        yield running


def reading(broker: ScriptedBroker, *topics: str, **settings: object) -> Consumer:
    values = {"auto_offset_reset": "earliest", "request_timeout_ms": 5_000, **settings}
    return Consumer(topics, bootstrap_servers=broker.address, **values)  # type: ignore[arg-type]  # keyword settings


def take(consumer: Consumer, count: int) -> list[Record]:
    records: list[Record] = []
    while len(records) < count:
        got = consumer.poll(FAR_S, count - len(records))
        assert got, f"{len(records)} of {count} records within {FAR_S} s"
        records += got
    return records


def places(records: list[Record]) -> list[tuple[int, int]]:
    return sorted((one.partition, one.offset) for one in records)


BOTH = [(partition, offset) for partition in (0, 1) for offset in range(5)]


# -- Subscribing -----------------------------------------------------------------------------


def test_subscribe_takes_one_or_several_topics_and_resolves_positions(
    broker: ScriptedBroker,
) -> None:
    with Consumer("t", bootstrap_servers=broker.address) as consumer:
        assert consumer.position("t", 0) == 10
    with reading(broker, "two", "t") as consumer:
        assert consumer.assignment == {ZERO, ONE, TopicPartition("t", 0)}
        assert consumer.position("t", 0) == 0
        assert len(take(consumer, 20)) == 20


def test_an_unknown_topic_changes_nothing(broker: ScriptedBroker, idle: Consumer) -> None:
    idle.subscribe("t")
    with pytest.raises(UnknownTopic):
        idle.subscribe(["two", "nope"])
    with pytest.raises(UnknownTopic):
        idle.assign([TopicPartition("nope", 0)])
    assert idle.assignment == {TopicPartition("t", 0)}
    with pytest.raises(UnknownTopic):
        reading(broker, "nope")


def test_unknown_partition_raises_at_once(idle: Consumer) -> None:
    with pytest.raises(UnknownPartition, match="2 partitions"):
        idle.assign([TopicPartition("two", 7)])


def test_new_on_assign_gets_added_partitions_and_old_on_revoke_gets_removed_ones(
    idle: Consumer,
) -> None:
    reported: list[tuple[str, list[TopicPartition]]] = []

    def note(name: str) -> Callable[[list[TopicPartition]], object]:
        return lambda partitions: reported.append((name, partitions))

    idle.subscribe(["two", "two"], note("in 1"), note("out 1"))
    idle.subscribe(["two", "t"], note("in 2"), note("out 2"))
    idle.subscribe("t", note("in 3"), note("out 3"))
    idle.assign([ZERO])
    idle.assign([])
    assert reported == [
        ("in 1", [ZERO, ONE]),
        ("in 2", [TopicPartition("t", 0)]),
        ("out 2", [ZERO, ONE]),
        ("out 3", [TopicPartition("t", 0)]),
    ]
    assert idle.assignment == set()


def test_reassigned_partition_keeps_its_position(idle: Consumer) -> None:
    idle.assign([("two", 0)])  # type: ignore[list-item]  # a plain tuple will do
    assert places(take(idle, 3)) == [(0, 0), (0, 1), (0, 2)]
    idle.subscribe("two")
    assert places(take(idle, 7)) == [*((0, o) for o in (3, 4)), *((1, o) for o in range(5))]


def test_first_call_lists_every_address_when_no_broker_is_reachable() -> None:
    calls: list[Callable[[Consumer], object]] = [
        lambda consumer: consumer.subscribe("t"),
        lambda consumer: consumer.assign([ZERO]),
        lambda consumer: consumer.end_offsets([ZERO]),
    ]
    for call in calls:
        with (
            Consumer(bootstrap_servers="127.0.0.1:1", bootstrap_timeout_ms=200) as consumer,
            pytest.raises(NoBrokerReachable, match=r"127\.0\.0\.1:1"),
        ):
            call(consumer)
    with pytest.raises(NoBrokerReachable):
        Consumer("t", bootstrap_servers="127.0.0.1:1", bootstrap_timeout_ms=200)


def test_unresolved_position_times_out(broker: ScriptedBroker) -> None:
    def busy(request: RequestHeader, _count: int) -> object:
        return Busy("full") if request.api_key == ApiKey.LIST_OFFSETS else None

    broker.script = busy
    unknown = f"position in t-0 is not known after {CONNECT_MS} ms: full"
    with pytest.raises(DeadlineExceeded, match=unknown):
        reading(broker, "t", request_timeout_ms=CONNECT_MS)


# -- Reading ---------------------------------------------------------------------------------


def test_poll_returns_available_records_and_respects_its_timeout(broker: ScriptedBroker) -> None:
    with reading(broker, "t") as consumer:
        assert [one.offset for one in take(consumer, 4)] == [0, 1, 2, 3]
        assert [one.offset for one in take(consumer, 6)] == [4, 5, 6, 7, 8, 9]
        for timeout in (0, 0.0, 0.01):
            assert consumer.poll(timeout) == []
        assert consumer.position("t", 0) == 10


def test_iteration_and_poll_continue_from_each_other(broker: ScriptedBroker) -> None:
    with reading(broker, "t") as consumer:
        assert len(take(consumer, 2)) == 2
        assert [one.offset for one in itertools.islice(consumer, 3)] == [2, 3, 4]
        assert consumer.position("t", 0) == 5
        assert [one.offset for one in consumer.poll(0, 2)] == [5, 6]
        assert [one.offset for one in itertools.islice(consumer, 3)] == [7, 8, 9]


def test_seeks_and_pauses_apply_to_prefetched_records(broker: ScriptedBroker) -> None:
    with reading(broker, "two") as consumer:
        records = iter(consumer)
        first = next(records)
        other = ONE if first.partition == 0 else ZERO
        consumer.pause(TopicPartition("two", first.partition))
        assert {next(records).partition for _ in range(5)} == {other.partition}
        consumer.seek(*other, 3)
        assert [next(records).offset for _ in range(2)] == [3, 4]
        consumer.resume()
        assert [next(records).offset for _ in range(4)] == [1, 2, 3, 4]
        consumer.seek_to_beginning()
        assert places([next(records) for _ in range(10)]) == BOTH


def test_an_iteration_ends_when_the_consumer_is_closed(broker: ScriptedBroker) -> None:
    consumer = reading(broker, "t")
    seen = []
    for record in consumer:
        seen.append(record.offset)
        if record.offset == 3:
            consumer.close()
    assert seen == [0, 1, 2, 3]
    assert list(consumer) == []
    with pytest.raises(ClientClosed):
        consumer.poll()


def test_close_ends_waits_in_other_threads(broker: ScriptedBroker) -> None:
    consumer = reading(broker, "empty")
    ended: list[object] = []

    def poll() -> None:
        try:
            consumer.poll(FAR_S)
        except ClientClosed as error:
            ended.append(error)

    threads = [threading.Thread(target=poll)]
    threads.append(threading.Thread(target=lambda: ended.append(list(consumer))))
    for thread in threads:
        thread.start()
    consumer.close()
    for thread in threads:
        thread.join(FAR_S)
    assert len(ended) == 2
    consumer.close()


def test_ctrl_c_ends_poll_and_iteration_within_100_ms(broker: ScriptedBroker) -> None:
    with reading(broker, "empty") as consumer:
        for call in (lambda: consumer.poll(30), lambda: next(iter(consumer))):
            # Take the best of several runs, because a busy machine can stall any one of them.
            assert min(seconds_to_interrupt(call) for _ in range(3)) < 0.1


def test_lost_range_is_reported_before_the_records_after_it(broker: ScriptedBroker) -> None:
    reported: list[Lost] = []
    with reading(broker, on_lost=reported.append) as consumer:
        consumer.assign([ZERO])
        broker.log_starts["two", 0] = 3
        consumer.seek(*ZERO, 1)
        assert places(take(consumer, 2)) == [(0, 3), (0, 4)]
        assert reported == [Lost(ZERO, 1, 3)]
    with reading(broker, auto_offset_reset="none") as consumer:
        consumer.assign([ZERO])
        consumer.seek(*ZERO, 1)
        with pytest.raises(OffsetOutOfRange):
            consumer.poll(FAR_S)
        assert consumer.health().state == "stuck"
        assert consumer.position(*ZERO) == 1


# -- Positions -------------------------------------------------------------------------------


def test_seeks_by_offset_time_and_end(broker: ScriptedBroker) -> None:
    with reading(broker, "two") as consumer:
        consumer.seek_to_timestamp(unambiguous_time(3_000), ZERO)
        assert (consumer.position(*ZERO), consumer.position(*ONE)) == (3, 0)
        consumer.seek_to_end()
        assert (consumer.position(*ZERO), consumer.position(*ONE)) == (5, 5)
        consumer.seek_to_timestamp(unambiguous_time(99_000))
        assert (consumer.position(*ZERO), consumer.position(*ONE)) == (5, 5)
        consumer.seek_to_beginning(ONE)
        consumer.seek(*ZERO, 4)
        assert places(take(consumer, 6)) == [(0, 4), *((1, offset) for offset in range(5))]


def test_offsets_can_be_looked_up_for_unassigned_partitions(broker: ScriptedBroker) -> None:
    broker.log_starts["two", 1] = 2
    with reading(broker) as consumer:
        assert consumer.end_offsets([ZERO, TopicPartition("t", 0)]) == {
            ZERO: 5,
            TopicPartition("t", 0): 10,
        }
        assert consumer.beginning_offsets([ZERO, ONE]) == {ZERO: 0, ONE: 2}
        assert consumer.offsets_for_times(
            {ZERO: unambiguous_time(2_500), ONE: unambiguous_time(90_000)}
        ) == {ZERO: 3, ONE: None}
        assert consumer.end_offsets([]) == {}
        with pytest.raises(UnknownTopic):
            consumer.end_offsets([TopicPartition("nope", 0)])
        with pytest.raises(UnknownPartition):
            consumer.end_offsets([TopicPartition("two", 2)])


def test_offset_lookup_retries_a_transient_error(broker: ScriptedBroker) -> None:
    full = ListOffsetsResult(-1, -1, Busy("full").info())

    def busy_once(request: RequestHeader, count: int) -> object:
        if request.api_key == ApiKey.LIST_OFFSETS and count == 0:
            return ListOffsetsResponse([full, full])
        return None

    broker.script = busy_once
    with reading(broker) as consumer:
        assert consumer.end_offsets([ZERO]) == {ZERO: 5}
    assert broker.seen.count(ApiKey.LIST_OFFSETS) == 2


def test_many_offsets_take_one_request(broker: ScriptedBroker) -> None:
    broker.topics["wide"] = 200
    with reading(broker) as consumer:
        consumer.end_offsets([TopicPartition("wide", number) for number in range(200)])
    assert broker.seen.count(ApiKey.LIST_OFFSETS) == 1


def test_lag_is_measured_from_the_delivered_position(broker: ScriptedBroker) -> None:
    with reading(broker, "two") as consumer:
        assert consumer.lag() == {ZERO: 5, ONE: 5}
        record = next(iter(consumer))
        place = TopicPartition("two", record.partition)
        assert consumer.lag()[place] == 4
        assert consumer.poll(FAR_S)
        consumer.seek_to_end()
        assert consumer.lag() == {ZERO: 0, ONE: 0}


def test_lag_does_not_omit_a_partition_without_a_position(broker: ScriptedBroker) -> None:
    with reading(broker, "two") as consumer:
        with consumer._changed:
            fetch_state = consumer._fetcher.states[ONE]
            consumer._fetcher.seek_to_target(fetch_state, 0)
            fetch_state.halt(PartitionDamaged("bad"))
        with pytest.raises(PartitionDamaged, match="the lag of two-1 is not known: bad"):
            consumer.lag()
        with pytest.raises(PartitionDamaged):
            take(consumer, 6)  # the other one has five
        with pytest.raises(PartitionDamaged):
            consumer.position(*ONE)


def test_only_assigned_partitions_have_a_position(idle: Consumer) -> None:
    calls: list[Callable[[], object]] = [
        lambda: idle.seek("t", 0, 0),
        lambda: idle.position("t", 0),
        lambda: idle.pause(ZERO),
        lambda: idle.seek_to_end(ZERO),
    ]
    for call in calls:
        with pytest.raises(UnknownPartition, match=r"assign\(\) or subscribe"):
            call()


def test_arguments_out_of_range_are_refused(broker: ScriptedBroker) -> None:
    with reading(broker, "t") as consumer:
        calls: list[Callable[[], object]] = [
            lambda: consumer.seek("t", 0, -1),
            lambda: consumer.seek("t", 0, 2**63),
            lambda: consumer.seek_to_timestamp(-5),
            lambda: consumer.seek_to_timestamp(2**48),
            lambda: consumer.poll(0, 0),
            lambda: Consumer(bootstrap_servers="nonsense"),
            lambda: Consumer(bootstrap_servers=broker.address, group_id=""),
            lambda: Consumer(bootstrap_servers=broker.address, retry_backoff_ms=500),
            lambda: Consumer(bootstrap_servers=broker.address, reconnect_backoff_ms=0),
        ]
        for call in calls:
            with pytest.raises(InvalidArgument):
                call()
        assert consumer.position("t", 0) == 0


# -- Pausing, callbacks and replay -----------------------------------------------------------


def test_a_paused_partition_waits_and_loses_nothing(broker: ScriptedBroker) -> None:
    with reading(broker, "two") as consumer:
        consumer.pause(ONE)
        assert consumer.paused == {ONE}
        assert {one.partition for one in take(consumer, 5)} == {0}
        assert consumer.poll(0.01) == []
        consumer.resume(ONE)
        assert consumer.paused == set()
        assert places(take(consumer, 5)) == BOTH[5:]


def test_callbacks_may_call_the_consumer(broker: ScriptedBroker) -> None:
    positions: list[int] = []

    def on_lost(event: Lost) -> None:
        positions.append(consumer.position(*event.partition))
        consumer.seek(*event.partition, 4)
        positions.extend(consumer.end_offsets([event.partition]).values())

    def on_assign(partitions: list[TopicPartition]) -> None:
        consumer.seek(*partitions[0], 1)

    broker.log_starts["two", 0] = 3
    with reading(broker, on_lost=on_lost) as consumer:
        consumer.subscribe("two", on_assign=on_assign)
        consumer.pause(ONE)
        assert places(take(consumer, 1)) == [(0, 4)]
        assert positions == [3, 5]


def test_a_deserializer_may_call_the_consumer(broker: ScriptedBroker) -> None:
    positions: list[int] = []

    def deserialize(value: bytes | None) -> bytes | None:
        positions.append(consumer.position("t", 0))
        return value

    with reading(broker, "t", value_deserializer=deserialize) as consumer:
        assert len(take(consumer, 10)) == 10
    assert positions == [0] * 10


def test_replay_does_not_change_positions(broker: ScriptedBroker) -> None:
    with Consumer("two", bootstrap_servers=broker.address) as consumer:
        assert places(list(consumer.replay("two", {0: 3}, {1: 1}))) == [(0, 3), (0, 4), (1, 0)]
        assert consumer.position(*ZERO) == 5
        with pytest.raises(InvalidArgument):
            consumer.replay("two", "soon")  # type: ignore[arg-type]  # wrong on purpose


def test_a_replay_reads_with_the_settings_of_its_consumer(broker: ScriptedBroker) -> None:
    with Consumer(
        bootstrap_servers=broker.address,
        value_deserializer=lambda value: ("made", value),
        request_timeout_ms=1_234,
    ) as consumer:
        assert next(consumer.replay("t")).value == ("made", b"0:0")
        reader = consumer._reader()
        assert reader._client.config is consumer._client.config
        assert reader._config.auto_offset_reset == "none"
        reader.close()


def test_health_names_the_problem(broker: ScriptedBroker) -> None:
    with reading(broker, "t") as consumer:
        assert consumer.health().state == "ok"
        take(consumer, 10)
        assert consumer.health().since_ms > 0
        consumer.close()
        assert consumer.health().state == "stuck"


# -- Forking ---------------------------------------------------------------------------------


def test_forked_child_is_refused_and_the_parent_continues(broker: ScriptedBroker) -> None:
    with reading(broker, "t") as consumer:
        take(consumer, 1)
        in_flight, done = threading.Event(), threading.Event()

        def hold() -> None:
            with consumer._changed, consumer._poller._taking:
                in_flight.set()
                done.wait(FAR_S)

        # In the child, these locks are held by a thread that does not exist.
        holder = threading.Thread(target=hold)
        holder.start()
        in_flight.wait(FAR_S)
        child = os.fork()
        if child == 0:
            signal.alarm(10)
            calls: list[Callable[[], object]] = [
                lambda: consumer.poll(5),
                lambda: next(iter(consumer)),
                lambda: consumer.seek("t", 0, 0),
                lambda: consumer.position("t", 0),
                lambda: consumer.end_offsets([ZERO]),
                lambda: consumer.subscribe("t"),
                lambda: consumer.assign([ZERO]),
            ]
            refused = 0
            for call in calls:
                try:
                    call()
                except ClientForked:
                    refused += 1
            consumer.close()
            os._exit(0 if refused == len(calls) else 1)
        _, status = os.waitpid(child, 0)
        done.set()
        holder.join()
        assert os.waitstatus_to_exitcode(status) == 0
        assert len(take(consumer, 9)) == 9


def test_a_child_may_use_a_consumer_that_was_not_used_before(broker: ScriptedBroker) -> None:
    consumer = reading(broker)
    child = os.fork()
    if child == 0:
        signal.alarm(10)
        consumer.assign([ZERO])
        os._exit(0 if len(take(consumer, 5)) == 5 else 1)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    consumer.close()
