"""Brokers for tests: the replicated cluster that files share, and one alone for each test."""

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
    """Started with the first test that asks; each makes topics of its own.

    What a test kills is started again for the next.
    """
    with replicated_world(tmp_path_factory.mktemp("replicas")) as world:
        yield world


@pytest.fixture
def cluster(replicas: ReplicatedWorld) -> Iterator[LocalCluster]:
    """All three brokers run, and none ends by itself. Files with another one define it anew."""
    with replicas.whole() as running:
        yield running


@pytest.fixture
def broker_process(tmp_path: Path) -> Iterator[CliBroker]:
    """A standalone broker process, for a test that runs commands or kills and restarts it."""
    with CliBroker(tmp_path) as made:
        yield made


@pytest.fixture
def proxy(zookeeper: ZooKeeperChroot) -> Iterator[CuttingProxy]:
    """Before ZooKeeper."""
    with CuttingProxy(zookeeper.server.address) as made:
        yield made
