"""The application leaves a consumer loop in the middle of a record and keeps the consumer.

With `ack_policy="after"`, the abandoned record must never be acked automatically.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path

import pytest

from ringlog.client import Admin, AsyncConsumer, Consumer, InvalidArgument, Record
from ringlog.client.consumer.loops import RETRY_BACKOFFS
from tests.fixtures.consumer_group import (
    GROUP,
    TIMEOUT_S,
    TOPIC,
    broker_with_topic,
    member,
)
from tests.fixtures.waiting import until

IN_ORDER = [(0, 1), (1, 1), (2, 1), (3, 1)]


def loop(records: Iterable[Record], done: list[tuple[int, int]], *, fails: bool = True) -> None:
    for record in records:
        if fails and record.offset == 1:
            raise LookupError
        done.append((record.offset, record.attempt))
        if record.offset == 3:
            return


@pytest.mark.parametrize("in_thread", [False, True])
def test_abandoned_record_comes_again_before_later_records(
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
        loop(consumer, done, fails=False)
    assert done == IN_ORDER


def test_abandoned_record_comes_again_before_later_records_in_asyncio(tmp_path: Path) -> None:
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
            for fails in (True, False):
                with contextlib.suppress(LookupError):
                    async for record in wrapped(consumer):
                        if fails and record.offset == 1:
                            raise LookupError
                        done.append((record.offset, record.attempt))
                        if record.offset == 3:
                            return

    with broker_with_topic(tmp_path, records=4) as address:
        asyncio.run(work(address))
    assert done == IN_ORDER


@pytest.mark.parametrize("policy", ["after", "manual"])
def test_record_that_may_still_be_in_use_is_not_repeated(tmp_path: Path, policy: str) -> None:
    with (
        broker_with_topic(tmp_path, records=2) as address,
        member(address, ack_policy=policy) as consumer,
    ):
        first = next(iter(consumer))
        with ThreadPoolExecutor(1) as pool:
            second = pool.submit(next, iter(consumer)).result()
        assert second.offset == 1
        assert consumer.ack(first)


def test_run_gets_the_abandoned_record_before_later_records(tmp_path: Path) -> None:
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


def test_record_polled_again_after_a_seek_is_not_treated_as_abandoned(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=2) as address,
        member(address, ack_policy="after", retry_order="block") as consumer,
    ):
        next(iter(consumer))
        consumer.seek(TOPIC, 0, 0)
        assert consumer.poll(TIMEOUT_S, 1)[0].offset == 0
        assert next(iter(consumer)).offset == 1


def test_next_iteration_acks_records_polled_in_the_loop_body(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, ack_policy="after") as consumer,
    ):
        records = iter(consumer)
        next(records)
        (polled,) = consumer.poll(TIMEOUT_S, 1)
        next(records)
        assert not consumer.ack(polled)


def test_next_async_iteration_acks_records_polled_in_the_loop_body(tmp_path: Path) -> None:
    async def work(address: str) -> None:
        async with AsyncConsumer(
            TOPIC, bootstrap_servers=address, group_id=GROUP, ack_policy="after"
        ) as consumer:
            records = aiter(consumer)
            await anext(records)
            (polled,) = await consumer.poll(TIMEOUT_S, 1)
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


async def fail_and_close_in_finally(address: str) -> None:
    consumer = AsyncConsumer(TOPIC, bootstrap_servers=address, group_id=GROUP)
    try:
        async for _ in consumer:
            raise LookupError
    finally:
        await consumer.close()


@pytest.mark.parametrize(
    "fail", [fail_in_a_generator, lambda address: asyncio.run(fail_and_close_in_finally(address))]
)
def test_error_counts_an_attempt_even_without_a_with_block_around_the_loop(
    tmp_path: Path, fail: Callable[[str], None]
) -> None:
    with broker_with_topic(tmp_path, records=1) as address:
        member(address).close()
        with pytest.raises(LookupError):
            fail(address)
        with member(address) as consumer:
            assert consumer.poll(TIMEOUT_S)[0].attempt == 2


def test_error_counts_an_attempt_for_a_member_created_during_an_earlier_error(
    tmp_path: Path,
) -> None:
    """The earlier exception has been freed by then, so the new one may have the same `id()`."""
    attempts = []
    with broker_with_topic(tmp_path, records=1) as address:
        consumer = member(address, retry_backoff_ms=1)
        for _ in range(4):
            try:
                (record,) = consumer.poll(TIMEOUT_S)
                attempts.append(record.attempt)
                raise UniquelySizedError
            except UniquelySizedError:
                consumer.close()
                consumer = member(address, retry_backoff_ms=1)
        consumer.close()
    assert attempts == [1, 2, 3, 4]


class UniquelySizedError(Exception):
    """An exception of an unusual size, so that each instance reuses the previous one's memory."""

    __slots__ = tuple(f"field_{number}" for number in range(41))


@pytest.mark.parametrize("policy", ["manual", "commit", "after"])
def test_record_at_which_a_loop_ended_comes_again_whatever_ended_it(
    tmp_path: Path, policy: str
) -> None:
    def with_break() -> None:
        for _ in consumer:
            break

    def with_exception() -> None:
        with contextlib.suppress(LookupError):
            for _ in consumer:
                raise LookupError

    def with_close() -> object:
        records = iter(consumer)
        next(records)
        records.close()
        return records

    forms = [
        with_break,
        with_exception,
        with_close,
        lambda: next(iter(consumer)),
        lambda: next(record for record in consumer),
        lambda: list(islice(consumer, 1)),
    ]
    with (
        broker_with_topic(tmp_path, records=len(forms) + 1) as address,
        member(address, ack_policy=policy) as consumer,
    ):
        for offset, form in enumerate(forms):
            _kept = form()
            consumer.commit([])
            assert consumer.committed(TOPIC, 0) == offset
            (record,) = consumer.poll(TIMEOUT_S, 1)
            assert (record.offset, record.attempt) == (offset, 1)
            consumer.ack(record)


def test_bare_commit_with_after_refuses_the_current_record_of_a_loop(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, ack_policy="after") as consumer,
    ):
        for record in islice(consumer, 2):
            with pytest.raises(InvalidArgument, match=f"offset {record.offset} "):
                consumer.commit()
            assert consumer.committed(TOPIC, 0) == record.offset


@pytest.mark.parametrize("polls", [False, True])
def test_a_loop_that_restarts_in_an_outage_waits_long_for_each_retry(
    tmp_path: Path, *, polls: bool
) -> None:
    calls = []
    with broker_with_topic(tmp_path, records=5) as address, Admin(address) as admin:
        with Consumer(TOPIC, bootstrap_servers=address, group_id=GROUP) as consumer:
            while len(calls) < 10:
                with contextlib.suppress(ConnectionError):
                    for record in consumer.poll(1) if polls else consumer:
                        calls.append((record.offset, record.attempt))
                        raise ConnectionError
            assert not consumer.poll(2), "a quick retry would have come by now"
            settings = consumer._group.core.member.group_settings
        assert not admin.list_dead_letters(TOPIC, GROUP)
    assert calls == [(offset, 1) for offset in range(5) for _ in range(2)]
    assert RETRY_BACKOFFS * settings.retry_backoff_ms == 30_000


@pytest.mark.parametrize("is_explicit", [False, True])
def test_a_loop_that_restarts_without_a_commit_keeps_the_order(
    tmp_path: Path, *, is_explicit: bool
) -> None:
    calls = []
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, ack_policy="commit") as consumer,
    ):
        while 2 not in calls:
            with contextlib.suppress(LookupError):
                for record in consumer:
                    calls.append(record.offset)
                    if calls == [0, 1]:
                        raise LookupError
                    consumer.commit({(TOPIC, 0): record.offset + 1} if is_explicit else [record])
                    break
    assert calls == [0, 1, 1, 2]


def test_a_record_that_ends_every_loop_becomes_a_dead_letter(tmp_path: Path) -> None:
    done: list[int] = []
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, max_attempts=2, retry_order="block") as consumer,
    ):
        while 2 not in done:
            with contextlib.suppress(LookupError):
                for record in consumer:
                    if record.offset == 1:
                        raise LookupError
                    done.append(record.offset)
                    consumer.commit([record])
                    break
        with Admin(address) as admin:
            until(lambda: [one.offset for one in admin.list_dead_letters(TOPIC, GROUP)] == [1])
    assert done == [0, 2]


@pytest.mark.parametrize("ending", ["raise", "slow", "break", "idle"])
def test_only_the_record_at_which_an_async_loop_ended_comes_again(
    tmp_path: Path, ending: str
) -> None:
    async def work(address: str) -> list[int]:
        async with AsyncConsumer(TOPIC, bootstrap_servers=address, group_id=GROUP) as consumer:
            with contextlib.suppress(LookupError, TimeoutError):
                async with asyncio.timeout(None) as timeout:
                    async for record in consumer:
                        if record.offset == 0:
                            continue
                        if ending == "raise":
                            raise LookupError
                        if ending == "break":
                            break
                        timeout.reschedule(asyncio.get_running_loop().time() + 0.05)
                        if ending == "slow":
                            await asyncio.Event().wait()
            return [one.offset for one in await consumer.poll(0.3 if ending == "idle" else 30)]

    with broker_with_topic(tmp_path, records=2) as address:
        assert asyncio.run(work(address)) == ([] if ending == "idle" else [1])
