"""A test's process pool sends to the test's broker, although a fork server was already running."""

import subprocess
import sys

import pytest

from ringlog.testing import LocalBroker
from tests.fixtures.processes import environment

pytestmark = pytest.mark.cluster

SHOP = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from ringlog.client import BatchProducer

CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload(["shop"])
producer = BatchProducer()

def send(value):
    producer.send_and_wait("orders", value, timeout=60)

def send_in_pool(value):
    with ProcessPoolExecutor(1, CONTEXT) as pool:
        pool.submit(send, value).result()

def check(broker):
    broker.create_topic("orders")
    send_in_pool(b"test")
    assert [record.value for record in broker.records("orders")] == [b"test"]
"""
BLOCKS = """
import shop
from ringlog.testing import LocalBroker

with shop.ProcessPoolExecutor(1, shop.CONTEXT) as open_pool:
    open_pool.submit(shop.send, b"before").result()
    for _ in range(2):
        with LocalBroker() as broker:
            shop.check(broker)
    shop.send_in_pool(b"after")
    assert open_pool.submit(abs, -1).result() == 1
"""
FIXTURES = """
import pytest, shop

def test_before():
    shop.send_in_pool(b"before")

@pytest.mark.parametrize("number", [1, 2])
def test_with_a_broker(ringlog_broker, number):
    shop.check(ringlog_broker)

def test_after():
    shop.send_in_pool(b"after")
"""


@pytest.mark.parametrize("words", [["-c", BLOCKS], ["-m", "pytest"]], ids=["blocks", "fixtures"])
def test_a_pool_follows_the_redirect(words, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "test_shop.py").write_text(FIXTURES)
    with LocalBroker(redirect=False) as staging:
        staging.create_topic("orders")
        shell = environment() | {"RINGLOG_BOOTSTRAP_SERVERS": staging.address}
        subprocess.run([sys.executable, *words], cwd=tmp_path, env=shell, check=True, timeout=300)
        assert [record.value for record in staging.records("orders")] == [b"before", b"after"]
