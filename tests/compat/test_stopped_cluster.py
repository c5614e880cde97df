"""The cluster of each release opens whole, with its ZooKeeper, after all its brokers have ended."""

import subprocess

import pytest

from ringlog.registry.features import OLDEST_PEER_LEVEL
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.compat import sample_data
from tests.compat.releases import (
    COMMITS,
    ROOT,
    RUN_SAMPLE,
    Installations,
    of_releases,
    python,
    replicas_are_in_sync,
)
from tests.compat.releases import release as release
from tests.fixtures.clusters import status_of, wait_for_brokers
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import zookeeper_client

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(400)]

WAIT_FOR_BROKERS = """import time
from ringlog.client import Admin
for address in sys.argv[1:]:
    with Admin(address) as admin:
        while sum(one.registered for one in admin.cluster_status().brokers) < 3:
            time.sleep(0.05)
"""


@of_releases(*COMMITS)
def test_a_stopped_cluster_opens_whole(release, zookeeper, tmp_path):
    code = Installations(tmp_path, release)
    with LocalCluster(tmp_path / "cluster", zookeeper.hosts, programs=code.programs) as cluster:
        subprocess.run([*python(release, WAIT_FOR_BROKERS), *cluster.addresses], check=True)
        subprocess.run([*python(release, RUN_SAMPLE), "write", cluster.addresses[0]], check=True)
        cluster.kill_broker(3)  # its journal is left to the new release
        cluster.stop_broker(2)
        cluster.stop_broker(1)
        with zookeeper_client(zookeeper.hosts) as client:  # the killed broker still counts
            until(lambda: client.get_children("/ringlog/brokers/ids") == [])
        for broker_id in code:
            code.install(broker_id, ROOT)
            cluster.start_broker(broker_id)
        wait_for_brokers(cluster)
        with cluster.admin() as admin:
            until(lambda: replicas_are_in_sync(admin, "orders"))
        sample_data.check(cluster.addresses[0])
        until(lambda: status_of(cluster.addresses[0]).is_healthy)
        assert status_of(cluster.addresses[0]).feature_level == OLDEST_PEER_LEVEL
        assert not cluster.died()
