"""`redirect=True`, in a program whose shell names a real cluster."""

import subprocess
import sys

import pytest

from ringlog.client import Credentials, InvalidArgument
from ringlog.testing import LocalBroker
from tests.fixtures.processes import environment
from tests.fixtures.software import ZOOKEEPER, require

pytestmark = pytest.mark.cluster

PROGRAM = """
import os, subprocess, sys
from ringlog.client import BatchProducer
from ringlog.testing import LocalBroker, LocalCluster

producer, shell = BatchProducer(), dict(os.environ)
send = lambda value: producer.send_and_wait("orders", value, timeout=60)
values = lambda servers: [record.value for record in servers.records("orders")]

send("before")
with {outer} as outer:
    outer.create_topic("orders")
    send("outer")
    with LocalBroker(redirect=True, auto_create_topics=True) as inner:
        send("inner")
        assert values(inner) == [b"inner"]
    send("outer again")
    with BatchProducer() as new:
        new.send_and_wait("orders", "new", timeout=60)
    command = [sys.executable, "-m", "ringlog", "produce", "orders"]
    subprocess.run(command, input=b"child\\n", check=True)
    assert values(outer) == [b"outer", b"outer again", b"new", b"child"]
assert os.environ == shell
send("after")
"""


@pytest.mark.parametrize(
    "outer", ["LocalBroker(redirect=True, keys=True)", "LocalCluster(1, redirect=True)"]
)
def test_clients_use_the_innermost_block_and_then_return(outer):
    if "Cluster" in outer:
        require(*ZOOKEEPER)
    with LocalBroker(keys=True) as real:
        real.create_topic("orders")
        shell = environment(
            RINGLOG_BOOTSTRAP_SERVERS=real.address, RINGLOG_CREDENTIALS=str(real.credentials)
        )
        subprocess.run([sys.executable, "-c", PROGRAM.format(outer=outer)], env=shell, check=True)
        assert [record.value for record in real.records("orders")] == [b"before", b"after"]


def test_redirect_needs_the_key_as_a_file():
    with pytest.raises(InvalidArgument, match="path"):
        LocalBroker(redirect=True, broker_key="broker.key", credentials=object.__new__(Credentials))
