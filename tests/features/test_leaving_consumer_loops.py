"""A loop over a member is left at a record, and the program goes on with the same member."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from ringlog.client import AsyncConsumer, Record
from tests.features.consumer_group import (
    GROUP,
    PATIENCE_S,
    TOPIC,
    broker_with_topic,
    group_when,
    member,
    read,
)

IN_ORDER = [(0, 1), (1, 2), (2, 1), (3, 1)]


def loop(records: Iterable[Record], done: list[tuple[int, int]]) -> None:
    for record in records:
        if (record.offset, record.attempt) == (1, 1):
            raise LookupError
        done.append((record.offset, record.attempt))
        if record.offset == 3:
            return


@pytest.mark.parametrize("in_thread", [False, True])
def test_with_after_it_has_failed_before_any_other_comes(
    tmp_path: Path, *, in_thread: bool
) -> None:
    done: list[tuple[int, int]] = []
    with (
        broker_with_topic(tmp_path, records=4) as address,
        member(address, ack_policy="after", retry_order="block") as consumer,
    ):
        kept = iter(consumer)
        with ThreadPoolExecutor(1) as pool, pytest.raises(LookupError):
            pool.submit(loop, kept, done).result() if in_thread else loop(kept, done)
        loop(consumer, done)
    assert done == IN_ORDER


def test_so_it_has_in_asyncio(tmp_path: Path) -> None:
    done: list[tuple[int, int]] = []

    async def wrapped(consumer: AsyncConsumer) -> AsyncIterator[Record]:
        async for record in consumer:
            yield record

    async def work(address: str) -> None:
        async with AsyncConsumer(
            TOPIC,
            bootstrap_servers=address,
            group_id=GROUP,
            ack_policy="after",
            retry_order="block",
            retry_backoff_ms=1,
        ) as consumer:
            while True:
                with contextlib.suppress(LookupError):
                    async for record in wrapped(consumer):
                        if (record.offset, record.attempt) == (1, 1):
                            raise LookupError
                        done.append((record.offset, record.attempt))
                        if record.offset == 3:
                            return

    with broker_with_topic(tmp_path, records=4) as address:
        asyncio.run(work(address))
    assert done == IN_ORDER


@pytest.mark.parametrize("policy", ["after", "manual"])
def test_a_record_that_somebody_may_still_work_on_is_left_alone(
    tmp_path: Path, policy: str
) -> None:
    with (
        broker_with_topic(tmp_path, records=2) as address,
        member(address, ack_policy=policy) as consumer,
    ):
        first = next(iter(consumer))
        with ThreadPoolExecutor(1) as pool:
            records = iter(consumer)
            second = pool.submit(next, records).result() if policy == "after" else next(records)
        assert second.offset == 1
        assert consumer.ack(first)


def test_no_handler_of_run_begins_before_it(tmp_path: Path) -> None:
    done: list[tuple[int, int]] = []

    def handle(record: Record) -> None:
        done.append((record.offset, record.attempt))
        if len(done) == len(IN_ORDER):
            consumer.close()

    with (
        broker_with_topic(tmp_path, records=4) as address,
        member(address, ack_policy="after", retry_order="block") as consumer,
    ):
        with pytest.raises(LookupError):
            loop(consumer, done)
        consumer.run(handle)
    assert done == IN_ORDER


@pytest.mark.parametrize(("fails", "committed"), [(True, 1), (False, 2)])
def test_a_commit_amid_an_exception_spares_it(
    tmp_path: Path, *, fails: bool, committed: int
) -> None:
    with (
        broker_with_topic(tmp_path, records=4) as address,
        member(address, ack_policy="after") as consumer,
    ):
        records = iter(consumer)
        try:
            loop(records, [])
        except LookupError:
            if fails:
                consumer.commit()
        if not fails:
            consumer.commit()
        assert consumer.committed(TOPIC, 0) == committed


def test_a_commit_in_on_revoke_acknowledges_nothing_for_who_has_failed(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=4) as address:
        with contextlib.suppress(LookupError), member(address) as consumer:
            consumer.subscribe(TOPIC, on_revoke=lambda _partitions: consumer.commit())
            consumer.ack(read(consumer, lambda found: len(found) == 4)[0])
            raise LookupError
        assert group_when(address, lambda group: not group.members).lag == 3


def test_a_commit_behind_later_records_spares_it(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=2) as address,
        member(address, ack_policy="after") as consumer,
    ):
        next(iter(consumer))
        assert consumer.poll(PATIENCE_S)[0].offset == 1
        consumer.commit()
        assert consumer.committed(TOPIC, 0) == 0


def test_what_a_list_has_at_its_offset_is_another_delivery(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=2) as address,
        member(address, ack_policy="after", retry_order="block") as consumer,
    ):
        next(iter(consumer))
        consumer.seek(TOPIC, 0, 0)
        assert consumer.poll(PATIENCE_S, 1)[0].offset == 0
        assert next(iter(consumer)).offset == 1


def test_the_next_step_of_a_loop_acknowledges_what_its_body_has_polled(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, ack_policy="after") as consumer,
    ):
        records = iter(consumer)
        next(records)
        (polled,) = consumer.poll(PATIENCE_S, 1)
        next(records)
        assert not consumer.ack(polled)


def test_so_does_that_of_an_async_loop(tmp_path: Path) -> None:
    async def work(address: str) -> None:
        async with AsyncConsumer(
            TOPIC, bootstrap_servers=address, group_id=GROUP, ack_policy="after"
        ) as consumer:
            records = aiter(consumer)
            await anext(records)
            (polled,) = await consumer.poll(PATIENCE_S, 1)
            await anext(records)
            assert not consumer.ack(polled)

    with broker_with_topic(tmp_path, records=3) as address:
        asyncio.run(work(address))


def fail_in_a_generator(address: str) -> None:
    def records() -> Iterable[Record]:
        with member(address) as consumer:
            yield from consumer

    for _ in records():
        raise LookupError


async def fail_and_close_in_a_task(address: str) -> None:
    consumer = AsyncConsumer(TOPIC, bootstrap_servers=address, group_id=GROUP)
    try:
        async for _ in consumer:
            raise LookupError
    finally:
        await asyncio.gather(consumer.close())


@pytest.mark.parametrize(
    "fail", [fail_in_a_generator, lambda address: asyncio.run(fail_and_close_in_a_task(address))]
)
def test_an_error_counts_though_close_does_not_run_amid_it(
    tmp_path: Path, fail: Callable[[str], None]
) -> None:
    with broker_with_topic(tmp_path, records=1) as address:
        member(address).close()
        with pytest.raises(LookupError):
            fail(address)
        with member(address) as consumer:
            assert consumer.poll(PATIENCE_S)[0].attempt == 2


def test_an_error_counts_for_a_member_that_was_made_amid_the_one_before(tmp_path: Path) -> None:
    """That is gone by then, and the next one may well have its address."""
    attempts = []
    with broker_with_topic(tmp_path, records=1) as address:
        consumer = member(address, retry_backoff_ms=1)
        for _ in range(4):
            try:
                (record,) = consumer.poll(PATIENCE_S)
                attempts.append(record.attempt)
                raise OwnError
            except OwnError:
                consumer.close()
                consumer = member(address, retry_backoff_ms=1)
        consumer.close()
    assert attempts == [1, 2, 3, 4]


class OwnError(Exception):
    """Of a size that nothing else has: each takes the place of the one before."""

    __slots__ = tuple(f"field_{number}" for number in range(41))


def test_a_commit_heeds_no_error_that_is_older_than_its_member(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=1) as address:
        try:
            raise OwnError
        except OwnError:
            with member(address, ack_policy="after") as consumer:
                consumer.poll(PATIENCE_S)
                consumer.commit()
                assert consumer.committed(TOPIC, 0) == 1
