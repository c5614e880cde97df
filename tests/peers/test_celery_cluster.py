"""Celery on three brokers."""

import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from kombu import Queue

from ringlog.tools.launch.ports import free_port
from ringlog.tools.launch.zookeeper_server import ZooKeeperServer
from tests.fixtures.clusters import wait_for_brokers
from tests.fixtures.replicated_cluster import replicated_cluster, running_addresses
from tests.fixtures.waiting import WAIT_TIMEOUT_S
from tests.peers.celery_shop import Shop

pytestmark = [pytest.mark.peers, pytest.mark.cluster]


@pytest.fixture
def zookeeper(tmp_path):
    server = ZooKeeperServer(tmp_path / "zookeeper", port=free_port())
    try:
        server.start()
        yield server
    finally:
        server.kill()


@pytest.fixture
def shop(tmp_path, zookeeper):
    with replicated_cluster(tmp_path, zookeeper.address) as cluster:
        wait_for_brokers(cluster)
        addresses = running_addresses(cluster)
        first = SimpleNamespace(address=addresses[0])
        with Shop(first, tmp_path, bootstrap_servers=addresses) as made:
            yield made


def test_a_topic_that_another_process_is_creating_is_awaited(shop):
    def declare(number):
        time.sleep(number * 0.05)
        with shop.app.connection() as connection:
            return Queue("jobs")(connection).queue_declare().message_count

    with ThreadPoolExecutor(20) as pool:
        assert list(pool.map(declare, range(20))) == [0] * 20


def test_a_worker_starts_while_zookeeper_is_down(shop, zookeeper):
    with shop.worker("one", "-P", "solo") as worker:
        assert shop.send("add", 1, 2).get(WAIT_TIMEOUT_S) == 3
        worker.terminate()
        worker.wait(WAIT_TIMEOUT_S)
    zookeeper.kill()
    with shop.worker("two", "-P", "solo"):
        assert shop.send("add", 2, 2).get(WAIT_TIMEOUT_S) == 4
