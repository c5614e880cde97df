"""A commit finishes only what the program has received and got past, and says what it left."""

import contextlib
import threading

import pytest

from ringlog.client import BatchProducer, InvalidArgument, TopicPartition
from tests.fixtures.clients import make_topic, read
from tests.fixtures.consumer_group import TOPIC, member, wait_for_group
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


@pytest.mark.parametrize("policy", ["manual", "commit", "after"])
@pytest.mark.parametrize("stop", [0, 3, 5])
def test_commit_after_a_loop_was_left_stops_at_its_current_record(broker, policy, stop):
    fill(broker, 6)
    with member(broker.address, ack_policy=policy) as consumer:
        with contextlib.suppress(KeyboardInterrupt):
            interrupt_at(poll(consumer), stop)
        assert (consumer.commit(), consumer.committed(FIRST)) == ([FIRST], stop)
        assert deliveries(read(consumer, 6 - stop)) == [(at, 1) for at in range(stop, 6)]
        assert (consumer.commit(), consumer.committed(FIRST)) == ([], 6)


def test_commit_inside_a_loop_finishes_its_current_record_and_no_later_one(broker):
    fill(broker, 3)
    with member(broker.address, ack_policy="commit") as consumer:
        for record in poll(consumer):
            assert (consumer.commit(), consumer.committed(FIRST)) == ([], record.offset + 1)


def test_only_the_latest_loop_over_a_list_counts(broker):
    fill(broker, 3)
    with member(broker.address, ack_policy="commit") as consumer:
        records = poll(consumer)
        assert any(one.offset == 1 for one in records)
        assert len(deliveries(records)) == 3
        assert (consumer.commit(), consumer.committed(FIRST)) == ([], 3)


def test_record_that_always_stops_the_loop_becomes_a_dead_letter(broker):
    fill(broker, 4)
    done = []
    with member(broker.address, ack_policy="commit") as consumer:

        def step():
            for record in consumer.poll(0.1):
                if record.offset == 1:
                    break
                done.append(record.offset)
            consumer.commit()
            return consumer.committed(FIRST) == 4

        until(step)
    assert done == [0, 2, 3]
    assert wait_for_group(broker.address, lambda group: not group.lag).partitions[0].parked == 1


def test_zip_that_never_ends_the_list_is_refused_with_its_remedy(broker):
    fill(broker, 3)
    with member(broker.address, ack_policy="commit") as consumer:
        for _ in range(2):
            records = poll(consumer)
            list(zip([one.value for one in records], records, strict=False))
            assert consumer.commit() == [FIRST]
        with pytest.raises(InvalidArgument, match="strict=True"):
            consumer.poll(0)


def commit_while_handling(consumer):
    try:
        raise TimeoutError
    except TimeoutError:
        return consumer.commit()


def test_commit_in_an_except_block_names_its_partitions_and_the_next_poll_raises(broker):
    fill(broker, 3)
    with member(broker.address, ack_policy="commit") as consumer:
        read(consumer, 3)
        assert commit_while_handling(consumer) == [FIRST]
        with pytest.raises(InvalidArgument, match=r"TimeoutError .* after the except block"):
            consumer.poll(0)
        assert (consumer.commit(), consumer.committed(FIRST)) == ([], 0)
        assert deliveries(read(consumer, 3)) == [(0, 1), (1, 1), (2, 1)]


def test_clean_close_after_a_commit_in_an_except_block_raises(broker):
    fill(broker, 3)
    consumer = member(broker.address, ack_policy="commit")
    read(consumer, 3)
    commit_while_handling(consumer)
    with pytest.raises(InvalidArgument, match="finished no record of orders-0"):
        consumer.close()
    assert wait_for_group(broker.address, lambda group: not group.members).lag == 3


@pytest.mark.parametrize("offsets", [None, {FIRST: 3}])
def test_later_commit_settles_a_commit_in_an_except_block(broker, offsets):
    fill(broker, 3)
    with member(broker.address, ack_policy="commit") as consumer:
        read(consumer, 3)
        commit_while_handling(consumer)
        assert (consumer.commit(offsets), consumer.poll(0)) == ([], [])


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt, SystemExit])
def test_exception_that_passes_a_commit_in_finally_is_the_one_that_the_program_sees(broker, error):
    fill(broker, 3)

    def job():
        with member(broker.address, ack_policy="commit") as consumer:
            try:
                read(consumer, 3)
                raise error
            finally:
                consumer.commit()

    with pytest.raises(error):
        job()
    assert wait_for_group(broker.address, lambda group: not group.members).lag == 3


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
            assert (first.commit(), first.committed(moved)) == ([], 0)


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
        return [one.value for one in records]

    with member(broker.address) as consumer:
        consumer.run_batches(store, until_end=True, output=output)
    assert done == [1, 2, 3, 4, 5, 0, 2, 4]
    if output:
        with clients.consumer(broker.address, output, auto_offset_reset="earliest") as reader:
            assert [int(one.value) for one in read(reader, 6)] == [1, 3, 5, 0, 2, 4]
