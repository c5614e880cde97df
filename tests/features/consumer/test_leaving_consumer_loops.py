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
from ringlog.client.group.failures.delays import left_loop_delay_ms
from ringlog.client.group.failures.failed_call import GROUP_BACKOFF
from tests.fixtures.consumer_group import (
    GROUP,
    TIMEOUT_S,
    TOPIC,
    broker_with_topic,
    member,
    read,
    wait_for_group,
)
from tests.fixtures.waiting import until

IN_ORDER = [(0, 1), (1, 2), (2, 1), (3, 1)]


def loop(records: Iterable[Record], done: list[tuple[int, int]]) -> None:
    for record in records:
        if (record.offset, record.attempt) == (1, 1):
            raise LookupError
        done.append((record.offset, record.attempt))
        if record.offset == 3:
            return


@pytest.mark.parametrize("in_thread", [False, True])
def test_abandoned_record_is_retried_before_later_records(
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


def test_abandoned_record_is_retried_before_later_records_in_asyncio(tmp_path: Path) -> None:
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
def test_record_that_may_still_be_in_use_is_not_nacked(tmp_path: Path, policy: str) -> None:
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


def test_run_retries_the_abandoned_record_before_later_records(tmp_path: Path) -> None:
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
def test_commit_while_handling_an_exception_does_not_ack_the_current_record(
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
        if fails:
            with pytest.raises(InvalidArgument, match="LookupError was being handled"):
                consumer.close()


def test_commit_in_on_revoke_acks_nothing_after_an_application_error(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=4) as address:
        with contextlib.suppress(LookupError), member(address) as consumer:
            consumer.subscribe(TOPIC, on_revoke=lambda _partitions: consumer.commit())
            consumer.ack(read(consumer, lambda found: len(found) == 4)[0])
            raise LookupError
        assert wait_for_group(address, lambda group: not group.members).lag == 3


def test_commit_after_later_records_does_not_ack_the_abandoned_record(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=2) as address,
        member(address, ack_policy="after") as consumer,
    ):
        next(iter(consumer))
        assert consumer.poll(TIMEOUT_S)[0].offset == 1
        consumer.commit()
        assert consumer.committed(TOPIC, 0) == 0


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
def test_error_counts_an_attempt_even_if_close_runs_outside_its_handler(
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


def test_commit_ignores_an_exception_raised_before_the_member_was_created(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=1) as address:
        try:
            raise UniquelySizedError
        except UniquelySizedError:
            with member(address, ack_policy="after") as consumer:
                consumer.poll(TIMEOUT_S)
                consumer.commit()
                assert consumer.committed(TOPIC, 0) == 1


@pytest.mark.parametrize("policy", ["manual", "commit", "after"])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_commit_after_a_swallowed_exception_spares_the_failed_record(
    tmp_path: Path, policy: str, *, is_wrapped: bool
) -> None:
    with (
        broker_with_topic(tmp_path, records=4) as address,
        member(address, ack_policy=policy, retry_order="block") as consumer,
    ):
        with contextlib.suppress(LookupError):
            for record in islice(consumer, 4) if is_wrapped else consumer:
                if record.offset == 1:
                    raise LookupError
        assert consumer.commit() == [(TOPIC, 0)]
        assert consumer.committed(TOPIC, 0) == 1
        assert [record.offset for record in islice(consumer, 3)] == [1, 2, 3]
        assert consumer.commit() == []
        assert consumer.committed(TOPIC, 0) == 4


def rows_of(record: Record) -> Iterable[int]:
    yield 0
    if record.offset == 1:
        raise LookupError


def test_commit_spares_a_record_whose_inner_loop_has_raised(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=3) as address, member(address) as consumer:
        with contextlib.suppress(LookupError):
            for record in consumer:
                for _ in rows_of(record):
                    pass
        assert (consumer.commit(), consumer.committed(TOPIC, 0)) == ([(TOPIC, 0)], 1)


@pytest.mark.parametrize("polls", [False, True])
def test_a_loop_that_restarts_in_an_outage_waits_long_for_each_retry(
    tmp_path: Path, *, polls: bool
) -> None:
    calls = []
    with broker_with_topic(tmp_path, records=5) as address, Admin(address) as admin:
        with Consumer(TOPIC, bootstrap_servers=address, group_id=GROUP) as consumer:
            while len(calls) < 14:
                with contextlib.suppress(ConnectionError):
                    for record in consumer.poll(1) if polls else consumer:
                        calls.append((record.offset, record.attempt))
                        raise ConnectionError
            assert not consumer.poll(2), "a quick retry would have come by now"
            settings = consumer._group.core.member.group_settings
        assert not admin.list_dead_letters(TOPIC, GROUP)
    assert set(calls) == {(0, 2), (1, 2), *((offset, 1) for offset in range(5))}
    assert left_loop_delay_ms(3, settings) == 30_000


def test_scattered_bad_records_that_end_loops_get_the_quick_retries(tmp_path: Path) -> None:
    delays_ms = []
    done = []
    with (
        broker_with_topic(tmp_path, records=9) as address,
        member(address, max_attempts=2, retry_order="block") as consumer,
    ):
        fail = consumer._group.core.fail
        consumer._group.core.fail = lambda *given: (delays_ms.append(given[2]), fail(*given))
        while 8 not in done:
            with contextlib.suppress(LookupError):
                for record in consumer:
                    if record.offset % 2:
                        raise LookupError
                    done.append(record.offset)
                    consumer.ack(record)
                    break
    assert (done, delays_ms) == ([0, 2, 4, 6, 8], [GROUP_BACKOFF] * 8)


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
                    consumer.commit({(TOPIC, 0): record.offset + 1} if is_explicit else None)
                    break
    assert calls == [0, 1, 1, 2]


def test_commit_acks_the_last_record_of_a_loop_that_did_not_fail(tmp_path: Path) -> None:
    def with_break() -> None:
        for _ in consumer:
            break

    def with_return() -> Record | None:
        for record in consumer:
            return record
        return None

    def with_variable() -> None:
        records = iter(consumer)
        for _ in records:
            break
        records = iter(())

    def passing_on() -> Iterable[Record]:
        with contextlib.nullcontext():
            for record in consumer:  # noqa: UP028 the loop is under test
                yield record

    forms = [
        with_break,
        with_return,
        with_variable,
        lambda: next(iter(consumer)),
        lambda: next(iter(passing_on())),
        lambda: next(record for record in consumer),
        lambda: list(islice(consumer, 1)),
        lambda: [record.offset for record in islice(consumer, 1)],
        lambda: [pair[0] for pair in zip(range(1), consumer, strict=False)],
    ]
    with broker_with_topic(tmp_path, records=len(forms)) as address, member(address) as consumer:
        for count, form in enumerate(forms, 1):
            form()
            assert (consumer.commit(), consumer.committed(TOPIC, 0)) == ([], count)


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
                    break
            consumer.commit()
        with Admin(address) as admin:
            until(lambda: [one.offset for one in admin.list_dead_letters(TOPIC, GROUP)] == [1])
    assert done == [0, 2]


@pytest.mark.parametrize(
    ("ending", "committed"), [("raise", 1), ("inner", 1), ("slow", 1), ("break", 2), ("idle", 2)]
)
def test_commit_after_a_loop_in_asyncio(tmp_path: Path, ending: str, committed: int) -> None:
    async def rows_later(record: Record) -> AsyncIterator[int]:
        for row in rows_of(record):
            yield row

    async def work(address: str) -> int | None:
        async with AsyncConsumer(TOPIC, bootstrap_servers=address, group_id=GROUP) as consumer:
            with contextlib.suppress(LookupError, TimeoutError):
                async with asyncio.timeout(None) as timeout:
                    async for record in consumer:
                        if record.offset == 0:
                            continue
                        if ending == "raise":
                            raise LookupError
                        if ending == "inner":
                            async for _ in rows_later(record):
                                pass
                        if ending == "break":
                            break
                        timeout.reschedule(asyncio.get_running_loop().time() + 0.05)
                        if ending == "slow":
                            await asyncio.Event().wait()
            await consumer.commit()
            return await consumer.committed(TOPIC, 0)

    with broker_with_topic(tmp_path, records=2) as address:
        assert asyncio.run(work(address)) == committed
