"""A group consumer, tested through its public API against a scripted broker."""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable
from functools import partial

import pytest

from ringlog.client import AsyncConsumer, Consumer, TopicPartition
from ringlog.client.errors import (
    ClientClosed,
    ClientForked,
    GroupSettingsDiffer,
    GroupTaken,
    InvalidArgument,
    OffsetOutOfRange,
    UnknownPartition,
)
from ringlog.client.network import shutdown
from ringlog.client.record import Record
from tests.fixtures.looped import looped
from tests.unit.client.group.consumer_world import FAR_S, World
from tests.unit.client.interruptions import interrupt_everywhere

ZERO = TopicPartition("t", 0)


def test_iterating_with_acks_finishes_everything_and_close_stores_it(world: World) -> None:
    with world.consumer() as consumer:
        for record in consumer:
            assert consumer.ack(record)
            if record.offset == 9:
                break
        assert consumer.assignment == {ZERO}
    assert world.coordinator.ledger().committed == 10
    assert world.coordinator.members == {}


def test_commit_acks_the_named_records_and_waits_until_stored(world: World) -> None:
    with world.consumer() as consumer:
        records = consumer.poll(FAR_S, 4)
        assert consumer.nack(records[1], delay_ms=60_000, reason="later")
        consumer.commit(records)
        ledger = world.coordinator.ledger()
        assert (ledger.committed, ledger.settled, ledger.retries) == (1, {2, 3}, {1: 2})
        assert consumer.committed("t", 0) == 1
        assert consumer.lag() == {ZERO: 9}
        consumer.commit({ZERO: 7})
        assert consumer.committed("t", 0) == 7


def test_lag_includes_acks_immediately_after_commit(world: World) -> None:
    with world.consumer() as consumer:
        for left in range(9, -1, -1):
            assert consumer.ack(consumer.poll(FAR_S, 1)[0])
            consumer.commit()
            assert consumer.lag() == {ZERO: left}


def test_commit_refused_for_one_partition_succeeds_for_the_others() -> None:
    world = World(partitions=2)
    world.coordinator.commit_errors[1] = OffsetOutOfRange("offset 50 is past the end offset, 0")
    with world.broker, world.consumer() as consumer:
        assert consumer.poll(FAR_S, 1)
        with pytest.raises(OffsetOutOfRange, match="offset 50"):
            consumer.commit({TopicPartition("t", 1): 50, ZERO: 7})
        assert consumer.committed("t", 0) == 7
        assert consumer._group is not None
        assert consumer._group.core.partitions[ZERO].committed == 7


WRONG: dict[str, Callable[[Consumer, object], object]] = {
    "ack": lambda consumer, what: consumer.ack(what),  # type: ignore[arg-type]  # wrong on purpose
    "nack": lambda consumer, what: consumer.nack(what),  # type: ignore[arg-type]  # wrong
    "reject": lambda consumer, what: consumer.reject(what),  # type: ignore[arg-type]  # wrong
    "extend": lambda consumer, what: consumer.extend(what, 5),  # type: ignore[arg-type]  # wrong
}


@pytest.mark.parametrize("call", [one for one in WRONG if one != "ack"])
def test_acknowledging_a_non_record_explains_the_expected_argument(world: World, call: str) -> None:
    with world.consumer() as consumer:
        records = consumer.poll(FAR_S, 2)
        for what, name in ((records, "a list of 2"), (None, "None"), (ZERO, "a TopicPartition")):
            with pytest.raises(
                InvalidArgument, match=rf"{call}\(\) takes one record.*{name}"
            ) as error:
                WRONG[call](consumer, what)
            assert f"for record in records: consumer.{call}(record)" in error.value.hint
        assert consumer.ack(records[0])


def test_commit_too_large_for_one_request_is_split() -> None:
    world = World(300)
    with world.broker, world.consumer() as consumer:
        everything = {TopicPartition("t", partition): 0 for partition in range(300)}
        assert consumer.assignment == set(everything)
        consumer.commit({**everything, ZERO: 7}, metadata="m" * 4_096)
        assert consumer.committed("t", 0) == 7


def test_commit_with_invalid_offsets_raises_and_acks_nothing(
    world: World,
) -> None:
    with world.consumer() as consumer:
        records = consumer.poll(FAR_S, 2)
        for what in ([*records, None], records[0], {"t": 1}, {ZERO: "1"}, 5, "", ZERO):
            with pytest.raises(InvalidArgument, match=r"offset|partition|records"):
                consumer.commit(what)  # type: ignore[arg-type]  # wrong on purpose
        with pytest.raises(InvalidArgument, match="metadata"):
            consumer.commit({ZERO: 1}, metadata=b"x")  # type: ignore[arg-type]  # wrong on purpose
        with pytest.raises(InvalidArgument, match="times must be a mapping, got a list of 1"):
            consumer.offsets_for_times([ZERO])  # type: ignore[arg-type]  # wrong on purpose
        for topic in (5, "\udcff"):
            with pytest.raises(InvalidArgument, match="topic name"):
                consumer.committed(topic, 0)  # type: ignore[arg-type]  # wrong on purpose
        ledger = world.coordinator.ledger()
        assert (ledger.committed, ledger.settled) == (0, set())


def test_callbacks_report_assigned_and_revoked_partitions(world: World) -> None:
    reported: list[tuple[str, list[TopicPartition]]] = []
    with world.consumer() as consumer:
        consumer.subscribe(
            "t",
            on_assign=lambda which: reported.append(("in", which)),
            on_revoke=lambda which: reported.append(("out", which)),
        )
        assert consumer.poll(FAR_S)
    assert reported == [("in", [ZERO]), ("out", [ZERO])]


@pytest.mark.parametrize("error", [GroupTaken("in use"), GroupSettingsDiffer("4 and 9")])
def test_refused_join_raises_at_once(world: World, error: GroupTaken) -> None:
    world.coordinator.refusal = error
    with pytest.raises(type(error)):
        world.consumer()


def test_run_acks_on_return_and_nacks_on_exception(world: World) -> None:
    consumer = world.consumer()
    seen: list[int] = []

    def handler(record: object) -> None:
        offset = record.offset  # type: ignore[attr-defined]  # a record
        seen.append(offset)
        if offset == 9:
            consumer.close()
        if offset == 4:
            raise ValueError("no")

    consumer.run(handler)
    ledger = world.coordinator.ledger()
    assert seen == list(range(10))
    assert (ledger.committed, ledger.settled, ledger.retries) == (4, {5, 6, 7, 8, 9}, {4: 2})


class Ended(BaseException):
    """A BaseException like the one that `pytest.fail` raises."""


@pytest.mark.parametrize("concurrency", [1, 3])
def test_a_handler_that_exits_ends_the_run_while_it_waits_for_records(
    world: World, concurrency: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    consumer = world.consumer()
    waits, wait = threading.Event(), consumer._changed.wait
    others = threading.Semaphore(0)

    def noted(timeout: float | None = None) -> bool:
        waits.set()
        try:
            return wait(timeout)
        finally:
            waits.clear()

    monkeypatch.setattr(consumer._changed, "wait", noted)

    def handler(record: Record) -> None:
        if record.offset == 9:
            assert all(others.acquire(timeout=FAR_S) for _ in range(9))
            assert waits.wait(FAR_S), "every record has been prefetched"
            # Otherwise the redelivery would wake the polling thread.
            consumer.ack(record)
            sys.exit("enough")
        others.release()

    def work() -> None:
        with consumer:
            consumer.run(handler, concurrency)

    with pytest.raises(SystemExit, match="enough"):
        work()
    assert world.coordinator.ledger().committed == 10


@looped
async def test_a_handler_that_exits_ends_the_run_of_an_async_consumer(world: World) -> None:
    consumer = AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g")

    async def handler(record: Record) -> None:
        if record.offset == 9:
            while not consumer._condition.waiting_tasks:
                await asyncio.sleep(0)
            consumer.ack(record)
            raise Ended

    async with consumer:
        with pytest.raises(Ended):
            await asyncio.wait_for(consumer.run(handler), FAR_S)
    assert world.coordinator.ledger().committed == 10


@pytest.mark.parametrize("concurrency", [1, 3])
def test_close_starts_no_new_records_and_waits_for_running_handlers(
    world: World, concurrency: int
) -> None:
    consumer = world.consumer()
    begun, stopped = threading.Barrier(concurrency + 1), threading.Event()
    seen: list[int] = []

    def handler(record: Record) -> None:
        seen.append(record.offset)
        begun.wait(FAR_S)
        assert stopped.wait(FAR_S)

    running = threading.Thread(target=consumer.run, args=(handler, concurrency))
    running.start()
    begun.wait(FAR_S)
    assert consumer._group is not None
    stop = consumer._group.core.stop

    def noted() -> None:
        stop()
        stopped.set()

    consumer._group.core.stop = noted  # type: ignore[method-assign]  # spy on the call
    consumer.close(FAR_S)
    running.join(FAR_S)
    assert sorted(seen) == list(range(concurrency))
    assert world.coordinator.ledger().committed == concurrency
    assert world.coordinator.ledger().retries == {}


@looped
async def test_async_close_starts_no_new_records_and_waits_for_running_handlers(
    world: World,
) -> None:
    consumer = AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g")
    begun, seen = asyncio.Event(), list[int]()

    async def handler(record: Record) -> None:
        seen.append(record.offset)
        begun.set()
        assert consumer._group is not None
        while not consumer._group.core._stopped:
            await asyncio.sleep(0)

    running = asyncio.create_task(consumer.run(handler))
    await asyncio.wait_for(begun.wait(), FAR_S)
    await consumer.close(FAR_S)
    await running
    assert seen == [0]
    assert world.coordinator.ledger().committed == 1


def test_a_handler_that_runs_its_own_consumer_is_refused(world: World) -> None:
    with world.consumer() as consumer:

        def handler(record: Record) -> None:
            if record.offset == 9:
                consumer.close()
            if record.offset == 4:
                consumer.run(handler)

        consumer.run(handler)
    assert "called by a handler of the same consumer" in world.coordinator.ledger().reasons[0]


def test_seek_in_an_unassigned_partition_suggests_on_assign(world: World) -> None:
    with world.consumer() as consumer, pytest.raises(UnknownPartition) as error:
        consumer.seek("t", 7, 0)
    assert "on_assign" in error.value.hint


def test_ended_run_leaves_unstarted_records_available(world: World) -> None:
    with world.consumer() as consumer:

        def handler(record: Record) -> None:
            if record.offset == 2:
                sys.exit("enough")

        with pytest.raises(SystemExit):
            consumer.run(handler)
        assert [one.offset for one in consumer.poll(FAR_S)] == list(range(3, 10))


def test_run_with_ack_policy_after_acks_only_when_the_handler_returns(world: World) -> None:
    consumer = world.consumer(ack_policy="after")

    def handler(record: Record) -> None:
        if record.offset == 9:
            consumer.close()
        if record.offset == 4:
            raise ValueError("no")

    consumer.run(handler)
    assert world.coordinator.ledger().retries == {4: 2}


@pytest.mark.parametrize("call", ["nack", "reject"])
def test_reason_with_invalid_unicode_is_escaped(world: World, call: str) -> None:
    with world.consumer() as consumer:
        records = consumer.poll(FAR_S, 3)
        assert getattr(consumer, call)(records[0], reason="cannot open \udcff.txt")
        consumer.commit([records[1]])
    assert world.coordinator.ledger().reasons == ["cannot open \\udcff.txt"]


ACKNOWLEDGEMENTS: dict[str, Callable[[Consumer | AsyncConsumer, Record], bool]] = {
    "ack": lambda consumer, record: consumer.ack(record),
    "nack": lambda consumer, record: consumer.nack(record),
    "reject": lambda consumer, record: consumer.reject(record),
    "extend": lambda consumer, record: consumer.extend(record, 5),
}


def test_acknowledgement_after_close_returns_false(world: World) -> None:
    consumer = world.consumer()
    records = consumer.poll(FAR_S, 6)
    assert consumer.ack(records[0])
    consumer.close()
    output = {call: say(consumer, records[1]) for call, say in ACKNOWLEDGEMENTS.items()}
    assert output == dict.fromkeys(ACKNOWLEDGEMENTS, False)
    with pytest.raises(ClientClosed):
        consumer.commit()
    assert world.coordinator.ledger().committed == 1


def test_close_with_zero_timeout_still_leaves_the_group(world: World) -> None:
    """Otherwise the group would wait for the session to expire."""
    consumer = world.consumer()
    assert consumer.ack(consumer.poll(FAR_S, 6)[0])
    consumer.close(0)
    assert not world.coordinator.members
    assert world.coordinator.ledger().committed == 1


@looped
async def test_acknowledgement_after_async_close_returns_false(world: World) -> None:
    async with AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g") as consumer:
        records = await consumer.poll(FAR_S, 6)
        assert consumer.ack(records[0])
    output = {call: say(consumer, records[1]) for call, say in ACKNOWLEDGEMENTS.items()}
    assert output == dict.fromkeys(ACKNOWLEDGEMENTS, False)
    with pytest.raises(ClientClosed):
        await consumer.commit()
    assert world.coordinator.ledger().committed == 1


def test_acknowledgement_during_a_concurrent_close_is_stored_or_refused(world: World) -> None:
    consumer = world.consumer()
    records = consumer.poll(FAR_S, 10)
    closing = threading.Thread(target=consumer.close)
    output = [consumer.ack(records[0])]
    closing.start()
    output += [consumer.ack(one) for one in records[1:]]
    closing.join()
    assert world.coordinator.ledger().committed == sum(output)


def refusals(consumer: Consumer | AsyncConsumer, record: Record) -> int:
    """Count the acknowledgement calls that raise ClientForked, plus 1 if health reports it."""
    count = int(consumer.health().state == "stuck" and "fork" in consumer.health().why)
    for say in ACKNOWLEDGEMENTS.values():
        try:
            say(consumer, record)
        except ClientForked:
            count += 1
    return count


def exit_code_in_child(work: Callable[[], int]) -> int:
    child = os.fork()
    if child == 0:
        signal.alarm(10)
        os._exit(work())
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def test_forked_child_cannot_acknowledge_and_health_says_why(world: World) -> None:
    with world.consumer() as consumer:
        records = consumer.poll(FAR_S, 2)
        assert consumer.ack(records[0])
        assert exit_code_in_child(lambda: refusals(consumer, records[1])) == 5
        assert consumer.ack(records[1])


@looped
async def test_forked_child_of_an_async_consumer_cannot_acknowledge(world: World) -> None:
    async with AsyncConsumer("t", bootstrap_servers=world.broker.address, group_id="g") as consumer:
        records = await consumer.poll(FAR_S, 2)
        assert consumer.ack(records[0])
        assert exit_code_in_child(lambda: refusals(consumer, records[1])) == 5
        assert consumer.ack(records[1])


class Silent(Exception):
    def __str__(self) -> str:
        raise RuntimeError("nothing to say")

    __repr__ = __str__


def test_unprintable_deserializer_error_blocks_nothing(world: World) -> None:
    def spoiled(_value: bytes | None) -> object:
        raise Silent

    with world.consumer(value_deserializer=spoiled, deserialization_errors="skip") as consumer:
        while consumer.committed("t", 0) != 10:
            assert consumer.poll(0.05) == []


def test_acknowledgements_require_a_group_and_assign_forbids_one(world: World) -> None:
    with Consumer("t", bootstrap_servers=world.broker.address) as alone:
        calls: list[Callable[[], object]] = [alone.commit, partial(alone.committed, "t", 0)]
        for call in calls:
            with pytest.raises(InvalidArgument, match="group_id"):
                call()
    with (
        world.consumer() as consumer,
        pytest.raises(InvalidArgument, match="the group assigns the partitions"),
    ):
        consumer.assign([ZERO])


def test_reentrant_acknowledgements_are_deferred_and_reentrant_waits_are_rejected(
    world: World,
) -> None:
    """This is the situation of a signal handler that interrupts a consumer call."""
    with world.consumer() as consumer:
        records = consumer.poll(FAR_S, 4)
        with consumer._changed:
            assert consumer.nack(records[1], delay_ms=60_000, reason="later")
            assert consumer.ack(records[2])
            assert consumer.extend(records[3], 60_000)
            assert consumer.health().state == "ok"
            assert {
                block.marks.count(0) for block in consumer._in_flight.partitions[ZERO].blocks
            } == {4}
            with pytest.raises(InvalidArgument, match="interrupted another call"):
                consumer.commit()
        consumer.commit(records)
        ledger = world.coordinator.ledger()
        assert (ledger.committed, ledger.settled, ledger.retries) == (1, {2, 3}, {1: 2})


def test_a_commit_does_not_overtake_a_deferred_nack_that_another_thread_has_taken(world):
    is_taken = threading.Event()
    may_go_on = threading.Event()
    with world.consumer() as consumer:
        records = consumer.poll(FAR_S, 4)

        def nack():
            if not is_taken.is_set():
                is_taken.set()
                may_go_on.wait(FAR_S)
            return consumer.nack(records[1], delay_ms=60_000, reason="later")

        consumer._group._queued_acks.append(nack)
        other = threading.Thread(target=consumer._group.apply_queued_acks)
        other.start()
        assert is_taken.wait(FAR_S)
        consumer.commit(records)
        may_go_on.set()
        other.join()
        consumer.commit([])
        ledger = world.coordinator.ledger()
        assert (ledger.committed, ledger.settled, ledger.retries) == (1, {2, 3}, {1: 2})


def test_close_from_an_interrupting_signal_handler_does_not_wait(
    world: World,
) -> None:
    consumer = world.consumer()
    (record,) = consumer.poll(FAR_S, 1)
    assert consumer.ack(record)
    with consumer._changed:
        consumer.close()
        (leaving,) = shutdown._background_closes
        assert not leaving.is_set()
    assert leaving.wait(FAR_S)
    with pytest.raises(ClientClosed):
        consumer.poll()
    assert world.coordinator.ledger().committed == 1
    assert world.coordinator.members == {}


def test_poll_can_be_interrupted_anywhere_by_an_acknowledgement(world: World) -> None:
    world.broker.fill("t", 0, 1_000)
    got: list[Record] = []
    with world.consumer() as consumer:

        def poll() -> None:
            got.extend(consumer.poll(FAR_S, 1))

        def settle() -> None:
            assert consumer.ack(next(record for record in reversed(got) if record.offset % 2 == 0))
            assert consumer.health().state == "ok"

        assert interrupt_everywhere(poll, settle, begin=poll) > 50
        consumer.commit(got)
        assert [record.offset for record in got] == list(range(len(got)))
        assert world.coordinator.ledger().committed == len(got)


def test_reason_passed_as_the_delay_suggests_the_keyword(world: World) -> None:
    with world.consumer() as consumer, pytest.raises(InvalidArgument, match="reason="):
        consumer.nack(consumer.poll(FAR_S)[0], "boom")  # type: ignore[arg-type]  # wrong on purpose
