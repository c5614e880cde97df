"""Which replicas count as in sync when a broker asks whether it may stop."""

import pytest

from ringlog.broker.replicas.disk_reports import DiskReports
from ringlog.client.protocol.health import InSyncRequest, InSyncResponse
from ringlog.client.protocol.messages import ApiKey
from tests.unit.broker.replicated import Replicated


@pytest.mark.parametrize(("full", "in_sync"), [(None, [1, 2, 3]), (3, [1, 2])])
def test_a_replica_on_a_full_disk_does_not_make_a_stop_safe(monkeypatch, full, in_sync):
    cluster = Replicated()
    cluster.produce(b"one")
    monkeypatch.setattr(DiskReports, "is_full", lambda _, broker_id: broker_id == full)
    reply = cluster.bench(1).send(ApiKey.IN_SYNC, InSyncRequest(2))
    cluster.advance(1_000)
    (partition,) = reply.result(InSyncResponse).partitions
    assert sorted(partition.in_sync) == in_sync
