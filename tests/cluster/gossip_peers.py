"""Peers for a gossip node under test: a node in its own process, and a forged `Hello` message."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from ringlog.broker.peers.messages import Hello, encode
from tests.cluster.gossip_node import CLUSTER_ID
from tests.fixtures.paths import ROOT
from tests.fixtures.waiting import until


@contextlib.contextmanager
def process(broker_id: int, directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a gossip node in a child process, and kill it when the block ends."""
    command = [sys.executable, "-m", "tests.cluster.gossip_node", str(broker_id), str(directory)]
    child = subprocess.Popen(command, cwd=ROOT)
    try:
        until((directory / str(broker_id)).exists)
        yield child
    finally:
        child.kill()
        child.wait(20)


def hello(broker_id: int, cluster_id: str = CLUSTER_ID) -> bytes:
    return encode(Hello(cluster_id, broker_id, "unknown", "unknown"))
