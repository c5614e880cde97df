"""Celery on three brokers."""

import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from kombu import Queue

from tests.features.celery_transport.celery_shop import Shop
from tests.fixtures.clusters import wait_for_brokers
from tests.fixtures.replicated_cluster import replicated_cluster, running_addresses
from tests.fixtures.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.cluster


@pytest.fixture
def shop(tmp_path, own_zookeeper):
    with replicated_cluster(tmp_path, own_zookeeper.address) as cluster:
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


def test_a_worker_starts_while_zookeeper_is_down(shop, own_zookeeper):
    with shop.worker("one", "-P", "solo") as worker:
        assert shop.send("add", 1, 2).get(WAIT_TIMEOUT_S) == 3
        worker.terminate()
        worker.wait(WAIT_TIMEOUT_S)
    own_zookeeper.kill()
    with shop.worker("two", "-P", "solo"):
        assert shop.send("add", 2, 2).get(WAIT_TIMEOUT_S) == 4
