"""The console reads compressed records in chunks of a bounded decoded size."""

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, TopicPartition
from ringlog.services.console import browse


@pytest.mark.parametrize("backwards", [False, True])
def test_chunks_are_small_and_leave_nothing_out(broker, backwards):
    with Admin(broker.address) as admin, Consumer(bootstrap_servers=broker.address) as consumer:
        admin.create_topic("reports", 1)
        with BatchProducer(broker.address, compression="zstd") as producer:
            producer.send_many("reports", [bytes(500_000)] * 50)
        assert len(browse.read_range(consumer, TopicPartition("reports", 0), 0, 50, 50)) < 20
        (row,) = admin.describe_topic("reports").partitions
        records = browse._scan(consumer, "reports", row, 50 * backwards, 50, backwards=backwards)
        assert [one.offset for one in records] == sorted(range(50), reverse=backwards)


@pytest.mark.parametrize("backwards", [False, True])
def test_one_large_record_does_not_shrink_the_other_chunks(broker, backwards, monkeypatch):
    values = [b"-" * 200] * 4000
    values[-10 if backwards else 10] = b"x" * 5_000_000
    read_range, reads = browse.read_range, []
    monkeypatch.setattr(
        browse, "read_range", lambda *given: reads.append(given) or read_range(*given)
    )
    with Admin(broker.address) as admin, Consumer(bootstrap_servers=broker.address) as consumer:
        admin.create_topic("orders", 1)
        with BatchProducer(broker.address) as producer:
            producer.send_many("orders", values)
        rows = admin.describe_topic("orders").partitions
        records = browse.merged(
            consumer, "orders", rows, {0: 4000 * backwards}, is_search=True, backwards=backwards
        )
        assert [one.offset for one in records] == sorted(range(4000), reverse=backwards)
    assert len(reads) < 5
