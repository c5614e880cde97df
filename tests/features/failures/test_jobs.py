"""A run with `until_end` returns only if the job has worked."""

import asyncio
import copy
import threading

import pytest

from ringlog.client import (
    Admin,
    AsyncConsumer,
    EndNotReached,
    RejectRecord,
    TooManyDeadLetters,
)
from tests.fixtures.clients import make_topic
from tests.fixtures.consumer_group import GROUP, TOPIC, member

BOTH_FORMS = pytest.mark.parametrize("form", ["run", "run_batches"])
SLOW_RETRIES = {"retry_backoff_ms": 20_000, "retry_backoff_max_ms": 20_000}


def run(consumer, form, error_of):
    def handle(given):
        for record in given if form == "run_batches" else [given]:
            if error := error_of(record.offset):
                raise error

    getattr(consumer, form)(handle, until_end=True)


def dead_letters(broker):
    with Admin(broker.address) as admin:
        return sum(row.parked for row in admin.describe_group(GROUP).partitions)


@BOTH_FORMS
def test_an_outage_that_outlasts_the_limit_leaves_the_records(broker, form):
    make_topic(broker.address, TOPIC, 40)
    with member(broker.address, max_pause_ms=300) as consumer:
        with pytest.raises(
            EndNotReached, match=r"as long as a bounded run waits.*database is down"
        ):
            run(consumer, form, lambda _: ConnectionError("the database is down"))
        assert not consumer.reached_end
        stored = set()
        run(consumer, form, stored.add)
    assert (stored, dead_letters(broker)) == (set(range(40)), 0)


@BOTH_FORMS
@pytest.mark.parametrize("error", [NameError, RuntimeError])
def test_a_job_whose_records_mostly_fail_raises_with_the_counts(broker, form, error):
    make_topic(broker.address, TOPIC, 19)
    errors = [None] * 5 + [RejectRecord] * 4 + [error] * 10
    with member(broker.address, retry_backoff_ms=1) as consumer:
        with pytest.raises(TooManyDeadLetters, match="10 of 19 records") as raised:
            run(consumer, form, errors.__getitem__)
        run(consumer, form, errors.__getitem__)  # each run has its own counts
    counts = copy.copy(raised.value)  # as in another process
    assert (counts.dead_letters, counts.acked, counts.rejected) == (10, 5, 4)


@pytest.mark.parametrize(
    "errors",
    [[ValueError] * 9 + [None], [ValueError, None] * 10, [RejectRecord] * 20],
    ids=["few", "half", "rejected"],
)
def test_other_dead_letters_fail_no_job(broker, errors):
    make_topic(broker.address, TOPIC, len(errors))
    with member(broker.address, max_attempts=1) as consumer:
        run(consumer, "run", errors.__getitem__)
    assert dead_letters(broker) == len(list(filter(None, errors)))


def test_a_job_that_skips_events_raises_if_an_outage_has_cost_ten_records(broker):
    make_topic(broker.address, TOPIC, 30)
    with (
        member(broker.address, max_attempts=1) as consumer,
        pytest.raises(TooManyDeadLetters, match=r"10 of 30 .* 10 of them with an outage error"),
    ):
        run(consumer, "run", lambda offset: None if offset % 3 else ConnectionError())


@BOTH_FORMS
def test_a_job_in_which_nothing_succeeds_fails_however_small_it_is(broker, form):
    make_topic(broker.address, TOPIC, 1)
    with (
        member(broker.address, max_attempts=1) as consumer,
        pytest.raises(TooManyDeadLetters, match="1 of 1 records"),
    ):
        run(consumer, form, lambda _: NameError())


def test_values_that_cannot_be_deserialized_count(broker):
    make_topic(broker.address, TOPIC, 10)
    settings = {"value_deserializer": lambda _: 1 / 0, "deserialization_errors": "dead-letter"}
    with member(broker.address, **settings) as consumer, pytest.raises(TooManyDeadLetters):
        consumer.run(print, until_end=True)


@BOTH_FORMS
def test_a_job_that_is_stopped_raises(broker, form):
    make_topic(broker.address, TOPIC, 1)
    with member(broker.address, **SLOW_RETRIES) as consumer:
        closer = threading.Thread(target=consumer.close)
        with pytest.raises(EndNotReached, match="closed before"):
            run(consumer, form, lambda _: closer.start() or ValueError)
        closer.join()


def test_an_asyncio_job_that_is_stopped_raises(broker):
    async def main():
        has_begun = asyncio.Event()
        settings = {"bootstrap_servers": broker.address, **SLOW_RETRIES}
        async with AsyncConsumer(TOPIC, group_id=GROUP, **settings) as consumer:
            job = consumer.run(lambda _: has_begun.set() or 1 / 0, until_end=True)
            running = asyncio.create_task(job)
            await has_begun.wait()
        await running

    make_topic(broker.address, TOPIC, 1)
    with pytest.raises(EndNotReached, match="closed before"):
        asyncio.run(main())
