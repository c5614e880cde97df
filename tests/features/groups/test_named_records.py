"""A commit finishes only the records that the program names."""

import asyncio
import contextlib
import threading

import pytest

from ringlog.client import (
    Admin,
    AsyncConsumer,
    BatchProducer,
    InvalidArgument,
    Output,
    TopicPartition,
)
from tests.fixtures.clients import make_topic, read
from tests.fixtures.consumer_group import GROUP, TOPIC, member, wait_for_group
from tests.fixtures.waiting import until

FIRST = TopicPartition(TOPIC, 0)


def fill(broker, count, keys=1):
    make_topic(broker.address, TOPIC, 0)
    with BatchProducer(broker.address) as producer:
        producer.send_many(
            TOPIC,
            [b"%d" % n for n in range(count)],
            keys=[b"%d" % (n % keys) for n in range(count)],
        )


def poll(consumer):
    return until(lambda: consumer.poll(1))


def deliveries(records):
    return [(one.offset, one.attempt) for one in records]


def interrupt_at(records, offset):
    for record in records:
        if record.offset == offset:
            raise KeyboardInterrupt


@pytest.mark.parametrize("policy", ["manual", "commit"])
def test_commit_finishes_the_named_records_and_no_others(broker, policy):
    fill(broker, 4)
    with member(broker.address, ack_policy=policy) as consumer:
        records = poll(consumer)
        assert consumer.commit(one for one in reversed(records) if one.offset != 2) == []
        assert (consumer.committed(FIRST), consumer.lag()) == (2, {FIRST: 1})
        assert (consumer.commit([]), consumer.committed(FIRST)) == ([], 2)
        assert (consumer.commit(records), consumer.committed(FIRST)) == ([], 4)


def test_ack_takes_several_records_and_checks_them_first(broker):
    fill(broker, 3)
    with member(broker.address) as consumer:
        records = poll(consumer)
        for wrong in (None, "text", [records[0], None]):
            with pytest.raises(InvalidArgument, match=r"ack\(\) takes records"):
                consumer.ack(wrong)
        assert consumer.ack(records[:2])
        assert not consumer.ack(records), "two were answered already"
        assert (consumer.commit(), consumer.committed(FIRST)) == ([], 3)


@pytest.mark.parametrize("policy", ["manual", "commit", "after"])
def test_bare_commit_stores_the_acks_and_then_refuses_an_unanswered_record(broker, policy):
    fill(broker, 3)
    with member(broker.address, ack_policy=policy) as consumer:
        consumer.ack(poll(consumer)[0])
        with pytest.raises(InvalidArgument, match=r"offset 1 of orders-0.*commit\(records\)"):
            consumer.commit()
        assert consumer.committed(FIRST) == 1


def test_commit_refuses_a_single_record(broker):
    fill(broker, 2)
    with member(broker.address) as consumer:
        with pytest.raises(InvalidArgument, match=r"commit\(\[record\]\)"):
            consumer.commit(poll(consumer)[1])
        assert (consumer.commit([]), consumer.lag()) == ([], {FIRST: 2})


@pytest.mark.parametrize("polls", [True, False])
def test_commit_does_not_pass_over_an_earlier_poll(broker, polls):
    fill(broker, 2)
    with member(broker.address) as consumer:
        records = iter(consumer)
        first, second = (read(consumer, 1)[0] if polls else next(records) for _ in range(2))
        with pytest.raises(InvalidArgument, match="offset 0 was received earlier"):
            consumer.commit([second])
        assert (consumer.commit([]), consumer.lag()) == ([], {FIRST: 2})
        assert (consumer.commit([second, first]), consumer.committed(FIRST)) == ([], 2)


def test_earlier_poll_of_another_partition_does_not_stop_a_commit(broker):
    make_topic(broker.address, TOPIC, 2, 2)
    with member(broker.address) as consumer:
        read(consumer, 1)
        assert consumer.commit(read(consumer, 1)) == []
        assert sum(consumer.lag().values()) == 1


def test_async_consumer_commits_named_records(broker):
    fill(broker, 4)

    async def work():
        async with AsyncConsumer(TOPIC, bootstrap_servers=broker.address, group_id=GROUP) as one:
            first, second = await one.poll(30, 2), await one.poll(30, 2)
            for wrong in (None, second, first[0]):
                with pytest.raises(InvalidArgument):
                    await one.commit(wrong)
            assert await one.committed(FIRST) == 0
            assert (await one.commit(first + second), await one.committed(FIRST)) == ([], 4)

    asyncio.run(work())


@pytest.mark.parametrize("named", [None, [], {TopicPartition(TOPIC, 1): 1}])
def test_any_commit_stores_a_forward_seek(broker, named):
    make_topic(broker.address, TOPIC, 8, 2)
    with member(broker.address) as consumer:
        until(lambda: len(consumer.lag()) == 2)
        consumer.seek(FIRST, 3)
        until(lambda: consumer.commit(named) == [] and consumer.committed(FIRST) == 3)


@pytest.mark.parametrize("policy", ["manual", "commit", "after"])
@pytest.mark.parametrize("stop", [0, 3, 5])
def test_next_poll_delivers_the_rest_of_a_left_loop_before_later_records(broker, policy, stop):
    fill(broker, 8)
    with member(broker.address, ack_policy=policy) as consumer:
        records = until(lambda: consumer.poll(1, 6))
        with contextlib.suppress(KeyboardInterrupt):
            interrupt_at(records, stop)
        consumer.commit(records[:stop])
        assert consumer.committed(FIRST) == stop
        assert deliveries(read(consumer, 8 - stop)) == [(at, 1) for at in range(stop, 8)]


def test_rest_comes_again_although_another_loop_has_filtered_the_list(broker):
    fill(broker, 4)
    with member(broker.address, ack_policy="commit") as consumer:
        records = until(lambda: consumer.poll(1, 3))
        assert any(one.offset == 1 for one in records)
        consumer.commit([one for one in records if one.offset < 1])
        assert deliveries(read(consumer, 3)) == [(1, 1), (2, 1), (3, 1)]


def leave_twice_at(consumer, offset):
    """Return the first poll's records, after the next poll has failed the one at `offset`."""
    records = poll(consumer)
    assert any(one.offset == offset for one in records)
    assert any(one.offset == offset for one in poll(consumer))
    return records, consumer.poll(0.2).copy()


@pytest.mark.parametrize("order", ["key", "block", "continue"])
def test_commit_acks_a_record_that_has_failed_because_it_was_left(broker, order):
    fill(broker, 4, keys=2)
    settings = {"retry_order": order, "retry_backoff_ms": 500, "retry_backoff_max_ms": 30_000}
    with member(broker.address, ack_policy="commit", **settings) as consumer:
        records, _ = leave_twice_at(consumer, 1)
        assert consumer.commit(records) == []
        assert consumer.committed(FIRST) >= 2

        def is_done():
            later = consumer.poll(0.05).copy()
            assert 1 not in [one.offset for one in later]
            consumer.commit(later)
            return consumer.committed(FIRST) == 4

        until(is_done)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_commit_of_a_left_record_acks_its_retry(broker, mode):
    fill(broker, 2)
    settings = {"ack_policy": "commit", "retry_backoff_ms": 1, "group_mode": mode}
    with member(broker.address, **settings) as consumer:
        records, retries = leave_twice_at(consumer, 1)
        assert deliveries(retries or poll(consumer).copy()) == [(1, 2)]
        assert (consumer.commit(records), consumer.committed(FIRST)) == ([], 2)


@pytest.mark.parametrize("is_nacked", [False, True])
def test_commit_acks_a_record_whose_ack_has_timed_out_unless_it_is_nacked(broker, is_nacked):
    fill(broker, 2)
    settings = {"ack_timeout_ms": 200, "retry_backoff_ms": 30_000, "retry_backoff_max_ms": 30_000}
    with member(broker.address, **settings) as consumer, Admin(broker.address) as admin:
        records = poll(consumer).copy()
        consumer.ack(records[0])

        def is_retrying():
            assert consumer.poll(0.05) == []
            return admin.describe_group(GROUP).partitions[0].retrying

        until(is_retrying)
        if is_nacked:
            assert not consumer.nack(records[1])
        consumer.commit(records)
        assert consumer.committed(FIRST) == (1 if is_nacked else 2)


def test_left_loop_repeats_nothing_that_is_answered_afterwards(broker):
    fill(broker, 3)
    with member(broker.address, ack_policy="commit") as consumer:
        records = poll(consumer)
        list(zip([one.value for one in records], records, strict=False))
        assert (consumer.commit(records), consumer.poll(0.2)) == ([], [])


def test_next_poll_with_after_acks_a_list_as_far_as_its_latest_loop_came(broker):
    fill(broker, 3)
    with member(broker.address, ack_policy="after") as consumer:
        records = poll(consumer)
        assert any(one.offset == 1 for one in records)
        assert len(deliveries(records)) == 3, "this loop replaces the one that was left"
        assert consumer.poll(0.2) == []
        assert (consumer.commit(), consumer.committed(FIRST)) == ([], 3)


@pytest.mark.parametrize("error", [ConnectionError, KeyboardInterrupt])
@pytest.mark.parametrize("place", ["finally", "on_revoke"])
def test_bare_commit_with_after_does_not_ack_a_list_whose_write_failed(broker, place, error):
    fill(broker, 3)

    def write(_rows):
        raise error

    def job():
        with member(broker.address, ack_policy="after") as consumer:
            if place == "on_revoke":
                consumer.subscribe([TOPIC], on_revoke=lambda _partitions: consumer.commit())
            try:
                write([one.value for one in poll(consumer)])
            finally:
                if place == "finally":
                    consumer.commit()

    with pytest.raises(InvalidArgument, match=r"commit\(records\)"):
        job()
    assert wait_for_group(broker.address, lambda group: not group.members).lag == 3


def test_record_that_always_stops_the_loop_becomes_a_dead_letter(broker):
    fill(broker, 4)
    done = []
    with member(broker.address, ack_policy="commit") as consumer:

        def step():
            for record in consumer.poll(0.1):
                if record.offset == 1:
                    break
                done.append(record)
            consumer.commit(done)
            return consumer.committed(FIRST) == 4

        until(step)
    assert deliveries(done) == [(0, 1), (2, 1), (3, 1)]
    assert wait_for_group(broker.address, lambda group: not group.lag).partitions[0].parked == 1


def attempts_of_the_next_member(broker):
    with member(broker.address) as consumer:
        return dict(deliveries(read(consumer, 3)))


@pytest.mark.parametrize(
    ("error", "attempt"), [(ValueError, 2), (KeyboardInterrupt, 1), (SystemExit, 1), (None, 1)]
)
def test_bare_commit_in_finally_acks_nothing_and_the_exception_under_it_counts(
    broker, error, attempt
):
    fill(broker, 3, keys=3)

    def job():
        with member(broker.address, ack_policy="commit") as consumer:
            try:
                for record in poll(consumer):
                    if error and record.offset == 1:
                        raise error
            finally:
                consumer.commit()

    with pytest.raises(InvalidArgument):
        job()
    assert attempts_of_the_next_member(broker) == {0: 1, 1: attempt, 2: 1}


def test_an_exception_over_a_batch_costs_its_oldest_record_one_attempt(broker):
    fill(broker, 3, keys=3)
    with contextlib.suppress(LookupError), member(broker.address) as consumer:
        poll(consumer)
        raise LookupError
    assert attempts_of_the_next_member(broker) == {0: 2, 1: 1, 2: 1}


@pytest.mark.parametrize("max_attempts", [1, 4])
def test_only_the_poison_record_of_a_batch_becomes_a_dead_letter(broker, max_attempts):
    fill(broker, 40, keys=40)
    written = set()
    with Admin(broker.address) as admin:

        def job():
            with (
                contextlib.suppress(LookupError),
                member(broker.address, max_attempts=max_attempts) as consumer,
            ):
                while records := consumer.poll(1):
                    if 25 in (offsets := {one.offset for one in records}):
                        raise LookupError
                    written.update(offsets)
                    consumer.commit(records)
            return not admin.describe_group(GROUP).lag

        until(job)
        assert [one.offset for one in admin.list_dead_letters(TOPIC, GROUP)] == [25]
    assert written == set(range(40)) - {25}


def test_explicit_commit_keeps_a_failed_record_and_those_that_wait_for_it(broker):
    fill(broker, 6, keys=2)
    with member(broker.address, ack_policy="commit") as consumer:
        for record in poll(consumer):
            if record.offset == 0:
                consumer.nack(record)
        assert (consumer.commit({FIRST: 6}), consumer.committed(FIRST)) == ([], 0)
        again = []

        def step():
            again.extend(consumer.poll(0.1))
            consumer.commit({FIRST: 6})
            return consumer.committed(FIRST) == 6

        until(step)
    assert deliveries(again) == [(0, 2), (2, 1), (4, 1)]


def test_explicit_commit_keeps_a_dead_letter(broker):
    fill(broker, 3)
    with member(broker.address, ack_policy="commit") as consumer:
        consumer.reject(read(consumer, 3)[1])
        consumer.commit({FIRST: 3})
        assert wait_for_group(broker.address, lambda group: not group.lag).partitions[0].parked == 1


def test_explicit_commit_of_a_seek_skips_a_failed_record(broker):
    fill(broker, 6)
    with member(broker.address, ack_policy="commit") as consumer:
        consumer.nack(until(lambda: consumer.poll(1, 1))[0], delay_ms=60_000)
        consumer.seek(FIRST, 4)
        assert (consumer.commit({FIRST: 4}), consumer.committed(FIRST)) == ([], 4)


def test_revoked_partition_goes_to_the_next_owner_when_on_revoke_returns(broker):
    make_topic(broker.address, TOPIC, 8, 2)
    revoked = []
    with member(broker.address, ack_policy="commit") as first:
        first.subscribe([TOPIC], on_revoke=revoked.extend)
        read(first, 8)
        with member(broker.address, ack_policy="commit") as second:
            until(lambda: first.poll(0.05) or revoked)
            (moved,) = revoked
            assert deliveries(read(second, 4)) == [(at, 1) for at in range(4)]
            assert first.commit({moved: 4}) == [moved]
            assert (first.commit([]), first.committed(moved)) == ([], 0)


@pytest.mark.parametrize("index", [0, -1])
def test_reading_the_first_or_last_record_keeps_the_order_of_a_key(broker, index):
    fill(broker, 3)
    with member(broker.address) as consumer:
        records = poll(consumer)
        assert records[index].key == b"0"
        assert [consumer.nack(one) and one.offset for one in records] == [0]


@pytest.mark.parametrize("output", [None, "results"])
def test_nack_in_a_batch_takes_back_the_later_records_of_its_key(broker, clients, output):
    fill(broker, 6, keys=2)
    make_topic(broker.address, "results", 0)
    done, has_failed = [], threading.Event()

    def store(records):
        for record in records:
            if record.offset == 0 and not has_failed.is_set():
                has_failed.set()
                consumer.nack(record)
            else:
                done.append(record.offset)
        return [Output(one.value, key=one.key) for one in records]

    with member(broker.address) as consumer:
        consumer.run_batches(store, until_end=True, output=output)
    repeated = [1, 3, 5] if output else []  # the list has results for records that have failed
    assert done == [1, 2, 3, 4, 5, *repeated, 0, 2, 4]
    if output:
        with clients.consumer(broker.address, output, auto_offset_reset="earliest") as reader:
            assert [int(one.value) for one in read(reader, 6)] == [1, 3, 5, 0, 2, 4]
