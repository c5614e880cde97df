"""After an abort, the records come back, and only a bad one uses up its attempts."""

# ruff: noqa: PT012 it is the end of a block that raises

import contextlib
import itertools
import threading

import pytest

from ringlog.client import (
    InvalidArgument,
    OutcomeUnknown,
    ProducerFenced,
    TooManyDeadLetters,
    TransactionAborted,
)
from tests.features.transactions.native.pipeline import dead_letters_of, failing_at, numbers_except
from tests.fixtures.clients import read
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


def process(tx, pipeline, consumer, records, work):
    for record in records:
        tx.send(pipeline.sink, work(record))
        tx.ack(consumer, record)


def poll_inside(pipeline, producer, consumer, work):
    with producer.transaction() as tx:
        process(tx, pipeline, consumer, consumer.poll(0.05), work)


def poll_before(pipeline, producer, consumer, work):
    records = consumer.poll(0.05)
    with producer.transaction() as tx:
        process(tx, pipeline, consumer, records, work)


def ack_first(pipeline, producer, consumer, work):
    with producer.transaction() as tx:
        records = consumer.poll(0.05)
        for record in records:
            tx.ack(consumer, record)
        for value in [work(record) for record in records]:
            tx.send(pipeline.sink, value)


def one_each(pipeline, producer, consumer, work):
    for record in consumer.poll(0.05):
        with contextlib.suppress(ValueError), producer.transaction() as tx:
            process(tx, pipeline, consumer, [record], work)


def several_polls(pipeline, producer, consumer, work):
    records = [record for _ in range(3) for record in consumer.poll(0.02)]
    with producer.transaction() as tx:
        process(tx, pipeline, consumer, records, work)


@pytest.mark.parametrize(
    ("step", "partitions", "settings"),
    [
        (poll_inside, 1, {}),
        (poll_before, 2, {"group_mode": "shared"}),
        (poll_before, 3, {"group_mode": "exclusive"}),
        (poll_inside, 1, {"retry_order": "block"}),
        (poll_inside, 2, {"retry_order": "key"}),
        (poll_inside, 1, {"ack_policy": "commit"}),
        (ack_first, 1, {}),
        (one_each, 1, {}),
        (several_polls, 1, {}),
    ],
)
def test_only_bad_records_are_dead_lettered(pipeline, step, partitions, settings):
    pipeline.fill(12, partitions)
    producer, consumer = pipeline.producer(), pipeline.consumer(**settings)
    for _ in pipeline.steps():
        with contextlib.suppress(ValueError):
            step(pipeline, producer, consumer, failing_at(0, 7))
    assert sorted(pipeline.dead_letters()) == dead_letters_of(0, 7)
    is_ordered = partitions == 1 and step is not one_each
    pipeline.wait_for_output(numbers_except(12, 0, 7), list if is_ordered else sorted)


@pytest.mark.parametrize("step", [poll_inside, several_polls])
def test_record_whose_send_is_refused_is_dead_lettered_alone(pipeline, step):
    pipeline.fill(8)
    producer, consumer = pipeline.producer(), pipeline.consumer()
    for _ in pipeline.steps():
        with contextlib.suppress(TransactionAborted):
            step(
                pipeline,
                producer,
                consumer,
                lambda one: one.value * (3000 if one.offset == 5 else 1),
            )
    ((number, attempts, reason),) = pipeline.dead_letters()
    assert (number, attempts) == (5, 2)
    assert "BatchTooLarge" in reason
    pipeline.wait_for_output(numbers_except(8, 5))


def test_unusable_output_topic_costs_no_attempt(pipeline):
    pipeline.fill(1)
    producer, consumer, attempts = pipeline.producer(), pipeline.consumer(), []
    pipeline.admin.create_topic(weak := f"{pipeline.sink}-weak", config={"storage": "memory"})
    for _ in range(4):
        (record,) = read(consumer, 1)
        attempts.append(record.attempt)
        with pytest.raises(TransactionAborted, match="can lose"), producer.transaction() as tx:
            tx.send(weak, record.value)
            tx.ack(consumer, record)
    assert attempts == [1] * 4


@pytest.mark.parametrize("size", [pytest.param(1, marks=pytest.mark.long), 4])
def test_iteration_finds_the_bad_record(pipeline, size):
    pipeline.fill(20)
    producer, consumer, work = pipeline.producer(), pipeline.consumer(), failing_at(2)
    records = iter(consumer)
    while len(pipeline.output()) < 8:
        with contextlib.suppress(ValueError), producer.transaction() as tx:
            process(tx, pipeline, consumer, itertools.islice(records, size), work)
    found = pipeline.output()
    assert found == numbers_except(len(found) + 1, 2)


def test_application_can_answer_the_records_itself_after_an_abort(pipeline):
    pipeline.fill(3)
    producer, consumer = pipeline.producer(), pipeline.consumer()
    records = read(consumer, 3)
    with pytest.raises(ValueError, match="bill"), producer.transaction() as tx:
        process(tx, pipeline, consumer, records, failing_at(1))
    assert consumer.reject(records[1], "mine")
    with producer.transaction() as tx:
        process(tx, pipeline, consumer, records[:1], failing_at())
    consumer.commit()
    assert [(one.offset, one.attempt) for one in read(consumer, 1)] == [(2, 1)]
    assert until(pipeline.dead_letters) == [(1, 1, "mine")]


def test_abort_leaves_the_records_of_other_threads_alone(pipeline):
    pipeline.fill(2)
    producer, consumer, theirs = pipeline.producer(), pipeline.consumer(), []
    other = threading.Thread(target=lambda: theirs.extend(read(consumer, 1)))
    other.start()
    other.join()
    with pytest.raises(ValueError, match="bill"), producer.transaction() as tx:
        process(tx, pipeline, consumer, read(consumer, 1), failing_at(1))
    assert [(one.offset, one.attempt) for one in read(consumer, 1)] == [(1, 2)]
    assert consumer.ack(*theirs)


def test_timeouts_shrink_the_transaction_and_blame_only_a_record_that_is_slow_twice(pipeline):
    pipeline.fill(4)
    producer, consumer = pipeline.producer(transaction_timeout_ms=600), pipeline.consumer()
    seen = []
    for _ in pipeline.steps():
        with contextlib.suppress(TransactionAborted), producer.transaction() as tx:
            records = consumer.poll(0.05)
            process(tx, pipeline, consumer, records, lambda record: record.value)
            if any(record.offset == 1 for record in records):
                seen.append([(record.offset, record.attempt) for record in records])
                until(lambda: tx.send(pipeline.sink, b"-1").exception(WAIT_TIMEOUT_S))
    assert seen[-2:] == [[(1, 1)], [(1, 2)]]
    assert [letter[:2] for letter in pipeline.dead_letters()] == [(1, 2)]
    pipeline.wait_for_output([0, 2, 3])


@pytest.mark.parametrize(
    "settings", [{}, {"group_mode": "shared"}, {"retry_order": "key"}, {"retry_order": "block"}]
)
def test_aborts_by_an_operator_count_no_attempt_and_keep_the_order(pipeline, settings):
    pipeline.fill(9)
    producer, consumer = pipeline.producer(), pipeline.consumer(**settings)
    for _ in range(3):
        with pytest.raises(TransactionAborted), producer.transaction() as tx:
            process(tx, pipeline, consumer, read(consumer, 3), failing_at())
            producer.flush()
            assert pipeline.admin.abort_transaction(pipeline.name)
    for _ in pipeline.steps():
        poll_inside(pipeline, producer, consumer, failing_at())
    pipeline.wait_for_output(range(9), sorted if "group_mode" in settings else list)


@pytest.mark.long
def test_bad_records_are_found_in_large_polls_of_a_shared_group(pipeline):
    pipeline.fill(3000, 2)
    producer, consumer = pipeline.producer(), pipeline.consumer(group_mode="shared")
    for _ in pipeline.steps():
        with contextlib.suppress(ValueError):
            poll_inside(pipeline, producer, consumer, failing_at(0, 333))
    pipeline.wait_for_output(numbers_except(3000, 0, 333), sorted)


def test_acked_records_do_not_time_out_while_their_transaction_runs(pipeline):
    pipeline.fill(1)
    producer, consumer = pipeline.producer(), pipeline.consumer(ack_timeout_ms=500)
    with producer.transaction() as tx:
        process(tx, pipeline, consumer, read(consumer, 1), lambda record: record.value)
        assert not consumer.poll(1.2)
    pipeline.wait_for_output([0])


def test_outage_counts_no_attempt(pipeline):
    pipeline.fill(1)
    proxy = pipeline.enter_context(CuttingProxy(pipeline.address))
    producer = pipeline.producer(proxy.address, request_timeout_ms=200)
    consumer = pipeline.consumer()
    proxy.pause()
    for _ in range(3):
        (record,) = read(consumer, 1)
        with pytest.raises(TransactionAborted), producer.transaction():
            pytest.fail("the transaction has begun")
        assert record.attempt == 1
    proxy.restore()
    for _ in pipeline.steps():
        with contextlib.suppress(TransactionAborted, OutcomeUnknown):
            poll_before(pipeline, producer, consumer, failing_at())
    pipeline.wait_for_output([0])


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_records_that_went_to_another_member_abort_the_transaction(pipeline, mode):
    pipeline.fill(3)
    producer, first = pipeline.producer(), pipeline.consumer(group_mode=mode)
    with pytest.raises(TransactionAborted, match="in flight"), producer.transaction() as tx:
        process(tx, pipeline, first, read(first, 3), failing_at())
        first.close()
    second = pipeline.consumer()
    for _ in pipeline.steps():
        poll_inside(pipeline, producer, second, failing_at())
    pipeline.wait_for_output(range(3), sorted)


def test_program_that_the_exception_ends_still_finds_the_bad_record(pipeline):
    pipeline.fill(4)
    producer = pipeline.producer()
    pipeline.consumer().close()
    for _ in pipeline.steps():
        with contextlib.suppress(ValueError), pipeline.consumer() as consumer:
            for _ in pipeline.steps():
                poll_inside(
                    pipeline,
                    producer,
                    consumer,
                    lambda one: int("x") if one.offset == 2 else one.value,
                )
    assert [letter[0] for letter in pipeline.dead_letters()] == [2]
    pipeline.wait_for_output([0, 1, 3], sorted)


@pytest.mark.parametrize(("catches", "mode"), [(True, "ordered"), (False, "shared")])
def test_run_does_not_finish_a_record_whose_transaction_aborted(pipeline, catches, mode):
    pipeline.fill(6)
    producer, consumer = pipeline.producer(), pipeline.consumer(group_mode=mode)
    blameless = [4, 4, 4]

    def handle(record):
        with contextlib.suppress(Exception if catches else ()), producer.transaction() as tx:
            process(tx, pipeline, consumer, [record], failing_at(1))
            if record.offset in blameless:
                blameless.pop()
                raise TransactionAborted("as in an outage")

    consumer.run(handle, concurrency=3, until_end=True)
    assert pipeline.dead_letters() == dead_letters_of(1)
    pipeline.wait_for_output(numbers_except(6, 1), sorted)


def test_later_transaction_of_a_handler_does_not_make_up_for_aborted_acks(pipeline):
    pipeline.fill(3)
    producer, consumer = pipeline.producer(), pipeline.consumer()

    def handle(record):
        with contextlib.suppress(ValueError), producer.transaction() as tx:
            tx.ack(consumer, record)
            tx.send(pipeline.sink, failing_at(1)(record))
        with producer.transaction() as tx:
            tx.send(pipeline.sink, b"9")

    consumer.run(handle, until_end=True)
    assert pipeline.dead_letters() == dead_letters_of(1)


def test_run_ends_when_the_producer_is_fenced(pipeline):
    pipeline.fill(1)
    old, consumer = pipeline.producer(), pipeline.consumer()
    for producer in (old, pipeline.producer()):
        with producer.transaction():
            pass

    def handle(record):
        with old.transaction() as tx:
            process(tx, pipeline, consumer, [record], failing_at())

    with pytest.raises(ProducerFenced):
        consumer.run(handle)
    assert [record.attempt for record in read(consumer, 1)] == [1]


def test_handler_cannot_ack_in_a_transaction_that_outlasts_it(pipeline):
    pipeline.fill(1)
    consumer = pipeline.consumer()
    with pipeline.producer().transaction() as tx, pytest.raises(TooManyDeadLetters):
        consumer.run(lambda record: tx.ack(consumer, record), until_end=True)
    assert InvalidArgument.__name__ in pipeline.dead_letters()[0][2]
