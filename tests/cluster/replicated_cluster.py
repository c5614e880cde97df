"""Topics of three replicas, for tests: made, led, followed, handed over; their files compared."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ringlog.client.errors import BrokerError
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import decode_records
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster import cluster_clients as ask
from tests.cluster.fault_world import (
    SHORT_SESSION,
    await_whole,
    create_topic,
    go_on_without_zookeeper,
)
from tests.cluster.registry_world import until
from tests.zookeeper_process import ZooKeeperProcess

REPLICATION_FACTOR = 3
BROKERS = (1, 2, 3)
PATIENCE_S = 60.0


@contextmanager
def replicated_cluster(folder: Path, zookeeper: str, **settings: str) -> Iterator[LocalCluster]:
    """Three brokers that know one another; `settings` by name of the environment."""
    with LocalCluster(folder, zookeeper, settings={**SHORT_SESSION, **settings}) as cluster:
        await_whole(cluster)
        go_on_without_zookeeper(cluster)
        yield cluster


@dataclass(frozen=True)
class ReplicatedWorld:
    """Three brokers, and a ZooKeeper that nobody else uses; a test may kill any of them."""

    zookeeper: ZooKeeperProcess
    cluster: LocalCluster

    @contextmanager
    def whole(self) -> Iterator[LocalCluster]:
        """All run when the block begins, whatever was left; none ends by itself meanwhile."""
        if not self.zookeeper.is_running:
            self.zookeeper.start()
        self.cluster.start()
        await_whole(self.cluster)
        yield self.cluster
        died = self.cluster.died()
        assert not died, [broker.failed("died by itself") for broker in died]


@contextmanager
def replicated_world(folder: Path, **settings: str) -> Iterator[ReplicatedWorld]:
    """A world of its own below `folder`; `settings` as in `replicated_cluster`."""
    with (
        ZooKeeperProcess(folder / "zookeeper") as server,
        replicated_cluster(folder / "brokers", server.address, **settings) as cluster,
    ):
        yield ReplicatedWorld(server, cluster)


def make_topic(cluster: LocalCluster, name: str, partitions: int = 1) -> None:
    """Create a topic with three replicas, each partition of which is led."""
    create_topic(cluster, name, partitions, REPLICATION_FACTOR)
    for address in cluster.addresses:
        ask.led(address, name)


def leaders(cluster: LocalCluster, topic: str) -> list[int]:
    """Who leads each partition, once a broker that runs knows that of all."""
    return [row.leader for row in ask.led(running_addresses(cluster)[0], topic)]


def busiest_leader(cluster: LocalCluster, topic: str) -> int:
    """Who leads the most partitions."""
    return Counter(leaders(cluster, topic)).most_common(1)[0][0]


def running_addresses(cluster: LocalCluster) -> list[str]:
    """Addresses of brokers that run."""
    return [broker.address for broker in cluster.brokers if broker.is_running]


def await_in_step(cluster: LocalCluster, topic: str) -> None:
    """Wait until each replica of a topic leads or follows."""

    def all_follow() -> bool:
        with cluster.admin() as admin:
            rows = admin.describe_topic(topic).partitions
        return all(sorted(row.conditions) == ["following"] * 2 + ["leading"] for row in rows)

    until(all_follow, patience_s=PATIENCE_S)


def hand_over(cluster: LocalCluster, topic: str, partition: int, broker_id: int) -> None:
    """Let a broker lead a partition; it may have to catch up first, and a stall elects another."""
    refused: list[BrokerError] = []

    def is_done() -> bool:
        with cluster.admin(request_timeout_ms=int(PATIENCE_S * 1000)) as admin:
            try:
                admin.transfer_leader(topic, partition, broker_id)
            except BrokerError as error:
                refused.append(error)
                return False
        return True

    try:
        until(is_done, patience_s=PATIENCE_S)
    except AssertionError as failure:
        failure.add_note(f"it was refused {len(refused)} times: {refused[-1:]}")
        raise


def segment_bytes(cluster: LocalCluster, broker_id: int, topic: str, partition: int) -> bytes:
    """All segment files of one replica, one behind the other."""
    folder = cluster.broker(broker_id).data / f"{topic}-{partition}"
    return b"".join(path.read_bytes() for path in sorted(folder.glob("*.log")))


def await_equal_replicas(cluster: LocalCluster, topic: str, partition: int = 0) -> bytes:
    """Wait until the files of all replicas hold the same batches, and give them.

    Nothing may be produced meanwhile.
    """
    found: dict[int, bytes] = {}

    def are_equal() -> bool:
        for broker_id in BROKERS:
            try:
                found[broker_id] = segment_bytes(cluster, broker_id, topic, partition)
            except FileNotFoundError:
                return False  # a damaged one was set aside between listing and reading
        return len(set(found.values())) == 1

    try:
        until(are_equal, patience_s=PATIENCE_S)
    except AssertionError as error:
        sizes = {broker_id: len(data) for broker_id, data in found.items()}
        error.add_note(f"bytes of {topic}-{partition}, by broker: {sizes}")
        raise
    return found[1]


def values_in(segments: bytes) -> list[bytes | None]:
    """Values of the records in the bytes of segment files."""
    return [
        record.value
        for position, header in iter_batches(segments)
        for record in decode_records(segments, position, header)
    ]


def flip_a_byte(folder: Path) -> None:
    """Change one bit in the middle of what a replica has flushed."""
    (path,) = folder.glob("*.log")
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 0x10
    path.write_bytes(data)
