"""Scheduled records are delivered once and never early while leaders are killed."""

from collections import Counter

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.protocol.scheduled import DELIVER_AT, SUFFIX
from ringlog.testing import LocalCluster
from tests.fixtures.waiting import until


@pytest.mark.parametrize("kills", [1, pytest.param(10, marks=pytest.mark.long)])
@pytest.mark.timeout(600)
def test_no_record_is_early_missing_doubled_or_delivered_after_its_cancel(tmp_path, kills):
    with (
        LocalCluster(3, directory=tmp_path) as cluster,
        Admin(cluster.address) as admin,
        BatchProducer(cluster.address, raise_on_failure=True) as producer,
    ):
        admin.create_topic("t", 3, 3)
        wanted = Counter()
        for turn in range(kills):
            for number in range(2_000):
                value = f"{turn}-{number}"
                producer.schedule("t", value, key=value, delay_ms=number, id=value)
                if number % 10 == 9:
                    producer.schedule("t", value, delay_ms=3_600_000, id=f"{value}c")
                    producer.cancel_scheduled("t", f"{value}c")
                wanted[value.encode()] += 1
            producer.flush()
            victim = cluster.leader("t" if turn % 3 == 2 else "t" + SUFFIX)
            cluster.kill(victim)
            until(lambda: len(cluster.records("t")) >= wanted.total())
            if turn < kills - 1:
                cluster.restart(victim)
        assert admin.list_scheduled("t") == []
        records = cluster.records("t")
    assert Counter(one.value for one in records) == wanted
    assert all(one.timestamp >= int(dict(one.headers)[DELIVER_AT]) for one in records)
