"""Implicit acknowledgements, and acknowledgements around deserialization errors and seeks."""

import asyncio
import gc
import sys
import threading
import time
import weakref
from collections.abc import Callable

import pytest
from msgspec import structs

from ringlog.client import AsyncConsumer, Consumer
from ringlog.client.errors import DeserializationFailed, InvalidArgument
from ringlog.client.network import shutdown
from ringlog.client.protocol.groups import FAILING, LEAVING, Acquired, AcquireResponse, Gap
from ringlog.client.record import Record
from tests.fixtures.looped import looped
from tests.fixtures.waiting import until
from tests.unit.client.group.consumer_world import FAR_S, World
from tests.unit.client.group.scripted_coordinator import UUID


def leave_with(world: World) -> None:
    with world.consumer() as consumer:
        fail_at_2(consumer)


def leave_finally(world: World) -> None:
    consumer = world.consumer()
    try:
        fail_at_2(consumer)
    finally:
        consumer.close()


def leave_asking_for_the_next(world: World) -> None:
    with world.consumer(ack_policy="after") as consumer:
        for record in consumer:
            if record.offset == 2:
                raise ValueError("boom")


def leave_uncaught(world: World) -> None:
    """End as a program with an uncaught error does, closing the open consumer at exit."""
    consumer = world.consumer()
    try:
        fail_at_2(consumer)
    except ValueError as error:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "last_value", error, raising=False)
            patch.setattr(shutdown, "_ended_by", None)
            patch.setattr(shutdown, "members", weakref.WeakSet([consumer]))
            patch.setattr(shutdown, "producers", weakref.WeakSet())
            ending = threading.Thread(target=shutdown.close_all)
            ending.start()
            ending.join()
        raise


def leave_a_loop(world: World) -> None:
    async def read() -> None:
        async with AsyncConsumer(
            "t", bootstrap_servers=world.broker.address, group_id="g"
        ) as consumer:
            await loop_to_2(consumer)

    asyncio.run(read())


def leave_a_loop_that_closes(world: World) -> None:
    async def read() -> None:
        consumer = AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g")
        await loop_to_2(consumer)

    asyncio.run(read())


async def loop_to_2(consumer: AsyncConsumer) -> None:
    async for record in consumer:
        if record.offset == 2:
            raise ValueError("boom")
        consumer.ack(record)


def fail_at_2(consumer: Consumer) -> None:
    for record in consumer:
        if record.offset == 2:
            raise ValueError("boom")
        consumer.ack(record)


@pytest.mark.parametrize(
    "leave",
    [
        leave_with,
        leave_finally,
        leave_asking_for_the_next,
        leave_uncaught,
        leave_a_loop,
        leave_a_loop_that_closes,
    ],
)
def test_record_being_processed_fails_when_the_application_exits_with_an_error(
    world: World, leave: Callable[[World], None]
) -> None:
    with pytest.raises(ValueError, match="boom"):
        leave(world)
    ledger = world.coordinator.ledger()
    assert (ledger.committed, ledger.retries) == (2, {2: 2})
    assert ledger.reasons == ["ValueError: boom"]
    assert not world.coordinator.members


@pytest.mark.parametrize("policy", ["manual", "after"])
@pytest.mark.parametrize("most", [1, 10])
def test_error_is_charged_to_the_oldest_record_and_a_batch_is_isolated(
    world: World, most: int, policy: str
) -> None:
    def read() -> None:
        with world.consumer(ack_policy=policy) as consumer:
            raise ValueError(len(consumer.poll(FAR_S, most)))

    with pytest.raises(ValueError, match=str(most)):
        read()
    # The coordinator charges the oldest record of a member that leaves as failing.
    assert world.leave_request() == ((LEAVING, {0: 2}) if most == 1 else (FAILING, {}))


def test_thread_that_ends_without_closing_its_consumer_counts_as_failed(world: World) -> None:
    """The exception is gone with the thread, so the thread's end is the only evidence."""

    def read() -> None:
        consumer = world.consumer()
        for record in consumer:
            if record.offset == 2:
                return  # like an uncaught exception
            consumer.ack(record)

    def leave() -> None:
        reading = threading.Thread(target=read)
        reading.start()
        reading.join()
        until(is_collected)

    def is_collected() -> bool:
        gc.collect()  # does nothing while another thread is collecting
        return len(caught) > 0

    with pytest.warns(ResourceWarning, match="was not closed") as caught:
        leave()
    deadline = time.monotonic() + FAR_S
    while world.coordinator.members:
        assert time.monotonic() < deadline
        time.sleep(0.005)
    assert world.leave_request() == (LEAVING, {2: 2})


def test_sys_exit_while_handling_an_error_counts_as_a_failure(world: World) -> None:
    """The program catches the error, reports it and calls `sys.exit`."""

    def read() -> None:
        with world.consumer() as consumer:
            try:
                raise ValueError(len(consumer.poll(FAR_S, 1)))
            except ValueError:
                sys.exit(1)

    with pytest.raises(SystemExit):
        read()
    assert world.leave_request() == (LEAVING, {0: 2})


def test_clean_exit_fails_no_record(world: World) -> None:
    """This covers returning, `sys.exit`, and an error raised before the consumer was created."""
    with pytest.raises(SystemExit), world.consumer() as consumer:
        sys.exit(len(consumer.poll(FAR_S)))
    assert world.leave_request() == (LEAVING, {})
    with world.consumer() as consumer:
        assert consumer.poll(FAR_S)
    assert world.leave_request() == (LEAVING, {})
    try:
        raise ValueError("before")
    except ValueError:
        with world.consumer() as consumer:
            assert consumer.poll(FAR_S)
    assert world.leave_request() == (LEAVING, {})


def test_undeserializable_record_fails_even_if_the_error_is_caught(
    world: World,
) -> None:
    def strict(value: bytes | None) -> bytes | None:
        if value == b"0:3":
            raise ValueError("no")
        return value

    with world.consumer(value_deserializer=strict) as consumer:
        with pytest.raises(DeserializationFailed):
            consumer.run(lambda _: None)
        assert len(consumer.poll(FAR_S, 2)) == 2
    ledger = world.coordinator.ledger()
    assert (ledger.committed, ledger.retries) == (3, {3: 2})
    with pytest.raises(DeserializationFailed), world.consumer(value_deserializer=strict) as one:
        one.run(lambda _: None)
    assert ledger.retries == {3: 3}
    assert world.leave_request()[0] == LEAVING


def test_ack_policy_after_gives_a_batch_the_time_of_all_its_records(world: World) -> None:
    """The first record is acked only together with the last."""
    world.coordinator.settings.ack_timeout_ms = 250
    with world.consumer(ack_policy="after") as consumer:
        assert len(consumer.poll(FAR_S)) == 10
        time.sleep(0.6)
        assert consumer.poll(0) == []
        consumer.commit()
    ledger = world.coordinator.ledger()
    assert (ledger.committed, ledger.retries) == (10, {})


def test_committing_batches_gives_them_the_time_of_all_their_records(world: World) -> None:
    world.coordinator.settings.ack_timeout_ms = 250
    with world.consumer() as consumer:
        consumer.commit(consumer.poll(FAR_S, 2))
        records = consumer.poll(FAR_S)
        assert len(records) == 8
        time.sleep(0.6)
        consumer.commit(records)
    ledger = world.coordinator.ledger()
    assert (ledger.committed, ledger.retries) == (10, {})


def test_deserialization_error_is_raised_once_per_delivery_and_needs_an_ack(
    world: World,
) -> None:
    def strict(value: bytes | None) -> bytes | None:
        if value == b"0:3":
            raise ValueError("no")
        return value

    world.coordinator.settings.ack_timeout_ms = 250
    undecodable: list[Record] = []
    with world.consumer(value_deserializer=strict) as consumer:
        while len(undecodable) < 3:
            try:
                for record in consumer.poll(FAR_S):
                    assert consumer.ack(record)
            except DeserializationFailed as error:
                undecodable.append(error.record)
                if len(undecodable) == 1:
                    consumer.nack(error.record, delay_ms=0)
        assert consumer.reject(undecodable[-1])
        assert not consumer.ack(undecodable[-1])
        consumer.commit()
    assert [one.attempt for one in undecodable] == [1, 2, 3]
    ledger = world.coordinator.ledger()
    assert (ledger.committed, ledger.parked) == (10, [3])
    assert set(ledger.acks.values()) == {1}


@pytest.mark.parametrize("call", ["nack", "reject"])
def test_reason_must_be_a_string_or_an_exception(world: World, call: str) -> None:
    with world.consumer() as consumer:
        (record,) = consumer.poll(FAR_S, 1)
        with pytest.raises(InvalidArgument, match="pass a string or an exception"):
            getattr(consumer, call)(record, reason=b"bytes")
        assert getattr(consumer, call)(record, reason=KeyError("id"))
    assert world.coordinator.ledger().reasons == ["KeyError: 'id'"]


@looped
async def test_reentrant_acknowledgements_of_an_async_consumer_are_deferred(world: World) -> None:
    """This is the situation of a signal handler that was not registered with the event loop."""
    async with AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g") as consumer:
        records = await consumer.poll(FAR_S, 4)
        with consumer._condition:
            assert consumer.nack(records[1], delay_ms=60_000, reason="later")
            assert consumer.ack(records[2])
            assert consumer.extend(records[3], 60_000)
            assert {
                block.marks.count(0)
                for block in next(iter(consumer._in_flight.partitions.values())).blocks
            } == {4}
        await consumer.commit(records)
        ledger = world.coordinator.ledger()
        assert (ledger.committed, ledger.settled, ledger.retries) == (1, {2, 3}, {1: 2})


def test_slow_polled_record_times_out_alone_even_after_an_iteration(world: World) -> None:
    world.coordinator.settings.ack_timeout_ms = 250
    with world.consumer() as consumer:
        consumer.ack(next(iter(consumer)))
        slow, *others = consumer.poll(FAR_S)
        (again,) = consumer.poll(FAR_S)
        assert (again.offset, again.attempt) == (slow.offset, 2)
        assert [consumer.ack(one) for one in others] == [True] * 8


def test_backward_seek_makes_records_unfinished_again(world: World) -> None:
    """A failure of such a record counts, and the record is retried."""
    with world.consumer() as consumer:
        assert [consumer.ack(one) for one in consumer.poll(FAR_S)] == [True] * 10
        consumer.seek("t", 0, 3)
        records = consumer.poll(FAR_S)
        assert [one.offset for one in records] == list(range(3, 10))
        assert world.coordinator.ledger().committed == 3
        assert consumer.nack(records[2], delay_ms=0)
        assert [consumer.ack(one) for one in records if one.offset != 5] == [True] * 6
        (again,) = consumer.poll(FAR_S)
        assert (again.offset, again.attempt) == (5, 2)
        assert consumer.reject(again)
        consumer.commit()
        consumer.seek_to_beginning()
        assert consumer.poll(FAR_S, 1)[0].offset == 0
    ledger = world.coordinator.ledger()
    assert (ledger.committed, ledger.parked) == (0, [5])


@looped
async def test_repeated_backward_seek_of_an_async_consumer_makes_records_unfinished_again(
    world: World,
) -> None:
    async with AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g") as consumer:
        for record in await consumer.poll(FAR_S):
            consumer.ack(record)
        consumer.seek("t", 0, 3)
        consumer.seek("t", 0, 6)
        await consumer.seek_to_beginning()
        consumer.seek("t", 0, 5)
        records = await consumer.poll(FAR_S)
        assert [one.offset for one in records] == list(range(5, 10))
        assert consumer.nack(records[0])
        await consumer.commit([])
        ledger = world.coordinator.ledger()
        assert (ledger.committed, ledger.retries) == (5, {5: 2})


@pytest.mark.parametrize(("taken", "to", "committed"), [(0, 5, 5), (0, 12, 10), (1, 5, 0)])
def test_last_of_consecutive_seeks_wins(world: World, taken: int, to: int, committed: int) -> None:
    """This holds even if the first is already stored, or timing would decide the offset."""
    with world.consumer() as consumer:
        assert [consumer.ack(one) for one in consumer.poll(FAR_S)] == [True] * 10
        world.broker.fill("t", 0, 5)
        consumer.seek("t", 0, 0)
        consumer.commit()
        assert world.coordinator.ledger().committed == 0
        for _ in range(taken):
            consumer.poll(FAR_S, 1)
        consumer.seek("t", 0, to)
        assert consumer.poll(FAR_S, 1)[0].offset == to
        assert world.coordinator.ledger().committed == committed


@pytest.mark.parametrize("make", [lambda _: object(), lambda _: (object(),), lambda _: None, list])
def test_handlers_are_ordered_by_the_raw_key(world: World, make: Callable[[bytes], object]) -> None:
    log = world.broker.logs["t", 0]
    log[:] = [structs.replace(one, key=b"%d" % (one.offset // 5)) for one in log]
    with world.consumer(key_deserializer=make) as consumer:
        consumer._run(consumer._do_fill())
        with consumer._changed:
            turns = [consumer._prefetched.begin_unsorted(bool, 0) for _ in range(3)]
            for job in filter(None, turns):
                consumer._prefetched.done(job)
    assert [job.record.offset for job in filter(None, turns)] == [0, 5]


def test_shared_mode_rejects_every_seek_and_suggests_a_reset(world: World) -> None:
    world.coordinator.settings.group_mode = "shared"
    with world.consumer() as consumer:
        seeks: list[Callable[[], object]] = [
            consumer.seek_to_beginning,
            consumer.seek_to_end,
            lambda: consumer.seek_to_timestamp(0),
            lambda: consumer.seek("t", 0, 0),
            lambda: consumer.position("t", 0),
        ]
        for seek in seeks:
            with pytest.raises(InvalidArgument, match="ringlog group reset"):
                seek()


def test_gap_reported_by_the_coordinator_reaches_on_lost(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.coordinator.settings.group_mode = "shared"
    answers = iter([AcquireResponse([Acquired("t", UUID, 0, 8, 9, 1)], (Gap("t", 0, 3, 8),))])
    monkeypatch.setattr(world.coordinator, "acquire", lambda _: next(answers, None))
    lost: list[object] = []
    with world.consumer(on_lost=lost.append) as consumer:
        assert [one.offset for one in consumer.poll(FAR_S) + consumer.poll(0)] == [8]
    assert lost == [(("t", 0), 3, 8)]


@pytest.mark.usefixtures("no_turn_by_time")
@looped
async def test_iteration_yields_prefetched_records_without_a_loop_iteration(
    world: World,
) -> None:
    """A loop iteration per record would cost many times more than the record itself."""
    turns: list[int] = []
    async with AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g") as consumer:
        async for record in consumer:
            consumer.ack(record)
            if record.offset == 9:
                assert len(turns) < 9
                break
            asyncio.get_running_loop().call_soon(turns.append, record.offset)


def test_ack_of_a_retry_from_before_a_reset_does_not_apply_to_the_new_delivery(
    world: World,
) -> None:
    """The handler's nack may have been ignored, and `run` acks whenever a handler returns."""
    with world.consumer() as consumer:
        first, second = consumer.poll(FAR_S, 2)
        assert consumer.ack(first)
        assert not consumer.ack(structs.replace(second, attempt=2))
        assert consumer.ack(second)
