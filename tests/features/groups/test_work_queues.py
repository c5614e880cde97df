"""A member downloads only the records that it has leased or must retry."""

from contextlib import ExitStack

import pytest

from ringlog.client import Admin, BatchProducer
from tests.fixtures import gaps
from tests.fixtures.consumer_group import TOPIC, member, read
from tests.fixtures.waiting import until

JOBS = 600
JOB_BYTES = 2_000


def fill(address, partitions=1):
    with Admin(address) as admin, BatchProducer(address, raise_on_failure=True) as producer:
        admin.create_topic(TOPIC, partitions)
        for number in range(JOBS):
            producer.send(TOPIC, bytes(JOB_BYTES), partition=number % partitions)


@pytest.mark.parametrize("partitions", [1, 6])
def test_pool_downloads_each_job_about_once(broker, partitions):
    fill(broker.address, partitions)
    done = []

    def work():
        for worker in pool:
            for record in worker.poll(0.01, max_records=5):
                done.append((record.partition, record.offset))
                worker.ack(record)
        return len(done) >= JOBS

    with ExitStack() as stack:
        pool = [stack.enter_context(member(broker.address, group_mode="shared")) for _ in range(6)]
        until(work)
        # A busy machine makes members return leases, whose records are then downloaded again.
        assert sum(one.metrics().bytes_fetched for one in pool) < 2 * JOBS * JOB_BYTES
    assert len(set(done)) == len(done) == JOBS


def test_ordered_retries_download_only_their_records(broker):
    fill(broker.address)
    with member(broker.address) as consumer:
        records = read(consumer, lambda found: len(found) == JOBS)
        before = consumer.metrics().bytes_fetched
        for record in records:
            consumer.ack(record) if record.offset % 100 else consumer.nack(record)
        retries = read(consumer, lambda found: len(found) == 6)
        assert sorted(one.offset for one in retries) == list(range(0, JOBS, 100))
        assert consumer.metrics().bytes_fetched - before < 2 * 6 * JOB_BYTES


def test_batch_that_was_cut_before_a_compaction_is_not_served_after_it(broker):
    gaps.create(broker.address, ["x" * 99 + "y"], TOPIC)
    with member(broker.address, group_id="before", group_mode="shared") as consumer:
        until(lambda: consumer.poll(0.2, max_records=1))
    gaps.compact(broker.address, TOPIC)
    with member(broker.address, group_mode="shared") as consumer:
        assert until(lambda: consumer.poll(0.2, max_records=5))[0].offset == 98
