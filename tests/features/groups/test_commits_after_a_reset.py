"""A commit of offsets that were polled before a forced reset does not undo that reset."""

import asyncio

import pytest

from ringlog.client import Admin, AsyncConsumer, BatchProducer, TopicPartition
from ringlog.client.errors import FencedMember, TransactionAborted
from tests.fixtures.consumer_group import GROUP, TIMEOUT_S, TOPIC, broker_with_topic, member
from tests.fixtures.waiting import until

ZERO = TopicPartition(TOPIC, 0)


@pytest.fixture
def address(tmp_path):
    with broker_with_topic(tmp_path, records=100) as address:
        yield address


@pytest.fixture
def worker(address):
    """A member that has committed offset 10, and holds the records up to offset 20."""
    with member(address, ack_policy="commit") as consumer:
        take(consumer, 10)
        consumer.commit({ZERO: 10})
        take(consumer, 10)
        yield consumer


def take(consumer, count):
    return [consumer.poll(TIMEOUT_S, 1)[0].offset for _ in range(count)]


def force_reset(address, offset):
    with Admin(address) as admin:
        admin.reset_group(GROUP, TOPIC, {0: offset}, force=True)


def await_new_grant(consumer, cause):
    """Call `cause`, and wait without a poll, as during the processing of a list."""
    partitions = consumer._group.core.partitions
    before = partitions[ZERO]
    cause()
    until(lambda: partitions.get(ZERO, before) is not before)


def reset(address, consumer, offset):
    await_new_grant(consumer, lambda: force_reset(address, offset))


@pytest.mark.parametrize("polls_first", [False, True])
@pytest.mark.parametrize("to", [0, 10, 15, 50])
def test_the_reset_holds_and_the_worker_continues(address, worker, to, polls_first, caplog):
    reset(address, worker, to)
    got = take(worker, 2 * polls_first)
    for _ in range(2):
        assert worker.commit({ZERO: 20}) == [ZERO]
        assert worker.committed(ZERO) == to
    assert caplog.text.count("offset 20 is not committed") == 1
    assert got + take(worker, 3 - len(got)) == [to, to + 1, to + 2]
    assert worker.commit({ZERO: to + 3}) == []
    assert worker.commit({ZERO: 20}) == [ZERO], "another thread is later still"
    assert worker.committed(ZERO) == to + 3


@pytest.mark.parametrize("to", [0, 50])
def test_a_repeated_commit_is_ignored_also_after_two_resets(address, worker, to):
    reset(address, worker, 5)
    reset(address, worker, to)
    assert worker.commit({ZERO: 10}) == [ZERO]
    assert worker.committed(ZERO) == to


def test_the_same_offset_counts_once_its_records_have_come_again(address, worker):
    reset(address, worker, 0)
    worker.commit({ZERO: 20})
    take(worker, 20)
    for offset in (20, 12):
        assert worker.commit({ZERO: offset}) == []
        assert worker.committed(ZERO) == offset


@pytest.mark.parametrize(
    ("to", "offset", "seeks"), [(0, 20, True), (50, 20, True), (0, 70, False), (50, 3, False)]
)
def test_the_application_can_still_move_the_group(address, worker, to, offset, seeks):
    reset(address, worker, to)
    if seeks:
        worker.seek(ZERO, offset)
    worker.commit({ZERO: offset})
    assert worker.committed(ZERO) == offset


@pytest.mark.parametrize(("to", "expected"), [(None, 20), (0, 0), (50, 50)])
def test_after_a_lost_session_only_a_reset_voids_the_commit(address, worker, to, expected):
    core = worker._group.core

    def lose_session():
        with worker._group.changed:
            core.member.abandon("it was stalled", "")
        worker._group.wake()
        until(lambda: core.member.is_out)
        if to is not None:
            force_reset(address, to)
        worker.subscribe(TOPIC)

    await_new_grant(worker, lose_session)
    worker.commit({ZERO: 20})
    assert worker.committed(ZERO) == expected


def test_commit_for_the_grant_before_a_reset_does_not_undo_the_reset(address, worker):
    """The commit starts between a heartbeat's response and the member's next step."""
    core = worker._group.core
    epoch = core.member.epoch
    with pytest.MonkeyPatch.context() as patch:
        # The response raises the member's epoch, but no step applies the new grant.
        patch.setattr(core, "_follow_member", lambda _now_ms: None)
        force_reset(address, 0)
        until(lambda: core.member.epoch > epoch)
        with pytest.raises(FencedMember):
            worker.commit({ZERO: 20})
    assert worker.committed(ZERO) == 0


def test_the_other_partitions_of_the_commit_are_stored(tmp_path):
    one = TopicPartition(TOPIC, 1)
    with broker_with_topic(tmp_path, partitions=2, records=10) as address, member(address) as both:
        take(both, 10)
        reset(address, both, 0)
        assert both.commit({ZERO: 5, one: 5}) == [ZERO]
        assert [both.committed(ZERO), both.committed(one)] == [0, 5]


@pytest.mark.parametrize("to", [0, 50])
def test_asyncio(address, to):
    async def work():
        async with AsyncConsumer(TOPIC, group_id=GROUP, bootstrap_servers=address) as consumer:
            (record,) = await consumer.poll(TIMEOUT_S, 1)
            await asyncio.to_thread(reset, address, consumer, to)
            assert await consumer.commit({ZERO: record.offset + 1}) == [ZERO]
            assert await consumer.committed(ZERO) == to
            assert (await consumer.poll(TIMEOUT_S, 1))[0].offset == to

    asyncio.run(work())


@pytest.mark.parametrize("style", ["iterates", "run", "run_batches"])
def test_commits_after_a_rewind_count_in_every_style(address, worker, style):
    reset(address, worker, 0)
    worker.commit({ZERO: 20})
    refused = []

    def commit(record):
        refused.extend(worker.commit({ZERO: record.offset + 1}))

    if style == "run":
        worker.run(commit, until_end=True)
    elif style == "run_batches":
        worker.run_batches(lambda records: commit(records[-1]), max_records=7, until_end=True)
    else:
        for _, record in zip(range(100), worker, strict=False):
            commit(record)
    assert (refused, worker.committed(ZERO)) == ([], 100)


@pytest.mark.parametrize("acks_first", [False, True])
@pytest.mark.parametrize("to", [0, 50])
def test_a_transaction_that_acks_earlier_records_is_aborted(address, to, acks_first):
    def transact():
        with producer.transaction() as transaction:
            if acks_first:
                transaction.ack(consumer, record)
            reset(address, consumer, to)
            if not acks_first:
                transaction.ack(consumer, record)

    with member(address) as consumer, BatchProducer(address, transactional_id="id") as producer:
        (record,) = consumer.poll(TIMEOUT_S, 1)
        with pytest.raises(TransactionAborted):
            transact()
        assert (consumer.committed(ZERO), take(consumer, 1)) == (to, [to])


def test_positions_past_a_transaction_marker_count_only_after_the_rewind(tmp_path):
    """A position can be beyond the last delivered record, because a marker has an offset."""

    def read_to_the_end():
        got = []

        def is_at_end():
            got.extend(record.offset for record in consumer.poll(0.05))
            return consumer.position(ZERO) == 6

        until(is_at_end)
        return got

    with broker_with_topic(tmp_path) as address:
        with (
            BatchProducer(address, transactional_id="id") as producer,
            producer.transaction() as tx,
        ):
            for _ in range(5):
                tx.send(TOPIC, b"paid")
        with member(address, ack_policy="commit") as consumer:
            read_to_the_end()
            reset(address, consumer, 0)
            assert (consumer.commit({ZERO: 6}), consumer.committed(ZERO)) == ([ZERO], 0)
            assert read_to_the_end() == [0, 1, 2, 3, 4]
            assert (consumer.commit({ZERO: 6}), consumer.committed(ZERO)) == ([], 6)
