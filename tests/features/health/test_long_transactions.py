"""A long transaction is stuck only when it has stopped writing."""

import time

from ringlog.client import Admin, BatchProducer
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until


def test_writing_to_any_partition_keeps_a_transaction_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr("ringlog.broker.transactions.leaders.OVERDUE_MS", 400)
    monkeypatch.setattr("ringlog.broker.health.monitor.INTERVAL_MS", 50)
    monkeypatch.setattr("ringlog.broker.health.monitor.STUCK_MS", 800)
    with (
        InProcessBroker(tmp_path) as broker,
        Admin(broker.address) as admin,
        BatchProducer(broker.address, transactional_id="nightly") as producer,
        producer.transaction() as transaction,
    ):

        def kinds():
            return {one.kind for one in admin.cluster_status().problems}

        def write():
            transaction.send("rows", b"row").result()
            return kinds()

        admin.create_topic("heads")
        admin.create_topic("rows")
        transaction.send("heads", b"only once").result()
        until(write)
        end_s = time.monotonic() + 3
        while time.monotonic() < end_s:
            assert write() == {"transaction_open"}
            time.sleep(0.05)
        assert admin.cluster_status().is_healthy
        until(lambda: kinds() == {"transaction_stuck"})
