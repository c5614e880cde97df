"""Fixtures for the cluster tests: a shared three-broker cluster, a broker process and a proxy."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.processes import CliBroker
from tests.fixtures.replicated_cluster import ReplicatedWorld, replicated_world
from tests.fixtures.zookeeper import ZooKeeperChroot


@pytest.fixture(scope="session")
def replicas(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplicatedWorld]:
    """Three brokers and a ZooKeeper, shared by all tests and started on first use.

    Each test must use its own topics. The `cluster` fixture restarts whatever an earlier test
    killed.
    """
    with replicated_world(tmp_path_factory.mktemp("replicas")) as world:
        yield world


@pytest.fixture
def cluster(replicas: ReplicatedWorld) -> Iterator[LocalCluster]:
    """The shared cluster with all brokers running. The test fails if one exits on its own.

    Files that need a different cluster override this fixture.
    """
    with replicas.all_running() as running:
        yield running


@pytest.fixture
def broker_process(tmp_path: Path) -> Iterator[CliBroker]:
    """A standalone broker process, for a test that runs commands or kills and restarts it."""
    with CliBroker(tmp_path) as made:
        yield made


@pytest.fixture
def proxy(zookeeper: ZooKeeperChroot) -> Iterator[CuttingProxy]:
    """A fault-injecting proxy in front of the shared ZooKeeper."""
    with CuttingProxy(zookeeper.server.address) as made:
        yield made
