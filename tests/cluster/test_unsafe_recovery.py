"""`ringlog cluster recover` restores a partition after two of its three replicas are lost."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures.clusters import end_session_of
from tests.fixtures.processes import Result, ringlog
from tests.fixtures.replicated_cluster import (
    BROKERS,
    await_equal_replicas,
    leaders,
    make_topic,
    replicated_world,
    wait_until_in_sync,
)
from tests.fixtures.waiting import until


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """A separate cluster, because the test deletes two of its data directories."""
    with replicated_world(tmp_path) as world, world.all_running() as running:
        yield running


def produce(cluster: LocalCluster, lines: bytes) -> Result:
    return ringlog("produce", "lost", "-b", cluster.bootstrap_servers, stdin=lines)


@pytest.mark.long
def test_unsafe_recovery_continues_from_the_remaining_replica(cluster: LocalCluster) -> None:
    make_topic(cluster, "lost")
    lines = b"".join(b"%d\n" % number for number in range(1_000))
    assert produce(cluster, lines).returncode == 0
    await_equal_replicas(cluster, "lost")
    wait_until_in_sync(cluster, "lost")
    left = next(broker_id for broker_id in BROKERS if broker_id != leaders(cluster, "lost")[0])
    lost = [broker_id for broker_id in BROKERS if broker_id != left]
    for broker_id in lost:
        cluster.kill_broker(broker_id)
        shutil.rmtree(cluster.broker(broker_id).data)
    address = cluster.broker(left).address

    def recover(*options: str) -> Result:
        return ringlog("cluster", "recover", "lost", "-b", address, *options)

    until(lambda: b"has no leader" in recover().stdout)
    message = recover()
    assert message.returncode == 1
    assert (
        f"recovering from broker {left} LOSES any records that the other replicas held "
        "from offset 1000".encode()
        in message.stdout
    )
    done = recover("--unsafe", "--yes")
    assert done.returncode == 0, done.stderr
    assert list(cluster.broker(left).data.glob("recovered-*"))
    read = ringlog("consume", "lost", "--from-beginning", "--until-end", "-b", address)
    assert read.stdout == lines

    for broker_id in lost:
        end_session_of(cluster.broker(broker_id))
        cluster.start_broker(broker_id)
    assert produce(cluster, b"more\n").returncode == 0
    await_equal_replicas(cluster, "lost")
    wait_until_in_sync(cluster, "lost")
