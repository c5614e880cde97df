"""A history outlives each of three brokers, a lost disk and the whole cluster."""

import shutil
from contextlib import suppress

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.errors import RinglogError
from ringlog.testing import LocalCluster
from tests.features.backup.conftest import contents
from tests.features.backup.test_disaster import store as store
from tests.features.tiering.conftest import (
    TIERED,
    alter,
    create,
    kafka_values,
    offload,
    value_of,
    values_in,
)
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster


@pytest.mark.timeout(600)
def test_both_clients_replay_all_after_kills_a_rebuild_and_a_restore(store, tmp_path):
    settings = {
        "object_store": store.url,
        "retention_check_interval_ms": 100,
    }

    def check(cluster):
        assert contents(cluster) == expected
        found = kafka_values(cluster.kafka_address, len(expected[0]))
        assert found == values_in(expected[0])

    with (
        LocalCluster(3, directory=tmp_path / "cluster", **settings) as cluster,
        Admin(cluster.address) as admin,
    ):
        create(cluster, remote_storage_enable="false")
        with BatchProducer(cluster.address, raise_on_failure=True, batch_size=8) as producer:
            for number in range(880):
                producer.send("t", value_of(number % 2, number // 2), partition=number % 2)
        alter(cluster, TIERED)
        records = contents(cluster)[0]
        offload(cluster)
        admin.delete_records("t", 0, 10)
        expected = (records[10:], [(10, 440), (0, 440)])
        check(cluster)
        for number in (1, 2, 3):
            until(lambda number=number: not admin.can_stop(number).obstacles)
            cluster.kill(number)
            check(cluster)
            if number == 3:
                rebuilt = max((tmp_path / "cluster").glob("**/t-0")).parent
                shutil.rmtree(rebuilt)
            cluster.restart(number)

        def has_taken_over():
            with suppress(RinglogError):
                admin.transfer_leader("t", 0, 3)
            return cluster.leader("t") == 3

        until(has_taken_over)
        check(cluster)
        assert sum(one.stat().st_size for one in rebuilt.glob("t-0/*")) < 100_000
        store.now(cluster)
        cluster.kill()
    shutil.rmtree(tmp_path / "cluster")
    with LocalCluster(3, **settings) as cluster:
        store.restore(cluster)
        offload(cluster)
        check(cluster)
        cluster.kill()
