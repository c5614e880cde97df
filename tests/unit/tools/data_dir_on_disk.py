"""Helpers that build and modify the data directory of a stopped broker with a topic `orders`."""

import random
from pathlib import Path

import msgspec

from ringlog.registry.features import FEATURE_LEVEL
from ringlog.registry.model import Assignment, RegistryState, TopicInfo, TopicState
from ringlog.registry.standalone import FILE_NAME
from ringlog.registry.zookeeper.local_cache import FORMAT as KEPT_FORMAT
from ringlog.registry.zookeeper.local_cache import CachedRegistry
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.fs.state_file import read_state, write_state
from ringlog.storage.log.config import LogConfig
from ringlog.storage.state.data_directory import open_data_directory
from ringlog.storage.types import BrokerId
from tests.fixtures.partition_on_disk import PartitionOnDisk

SMALL_SEGMENTS = LogConfig(retention_ms=-1, segment_size_bytes=1024)


def identity(data_dir: Path) -> None:
    """Write the directory's `broker.json`."""
    root = RealDirectory(data_dir)
    open_data_directory(root, cluster_id=None, broker_id=BrokerId(0), rng=random.Random(1)).close()


def registry(data_dir: Path, partitions: int = 1, **config: str) -> None:
    """Write a `registry.json` that lists the topic `orders`."""
    topic = TopicInfo(
        "orders",
        bytes(15) + b"\1",
        TopicState.ONLINE,
        config,
        tuple(Assignment((0,)) for _ in range(partitions)),
        0,
    )
    state = RegistryState(1, {"orders": topic})
    write_state(RealDirectory(data_dir), FILE_NAME, state, format=FEATURE_LEVEL)


def join_cluster(data_dir: Path, *replicas: tuple[int, ...]) -> None:
    """Convert the directory to broker 7 of a cluster in which `orders` has the given replicas."""
    root = RealDirectory(data_dir)
    state = read_state(root, FILE_NAME, RegistryState, format=FEATURE_LEVEL)
    opened = open_data_directory(root, cluster_id=None, broker_id=BrokerId(0), rng=random.Random(1))
    opened.join_cluster("c", BrokerId(7))
    opened.close()
    (data_dir / FILE_NAME).unlink()
    partitions = tuple(map(Assignment, replicas))
    topic = msgspec.structs.replace(state.topics["orders"], partitions=partitions)
    kept = CachedRegistry("c", RegistryState(2, {"orders": topic}))
    write_state(root, "cluster.json", kept, format=KEPT_FORMAT)


def stopped(data_dir: Path, batches: int = 4, *, partitions: int = 1) -> Path:
    """Create partitions with batches of three 200-byte records. Return the path of the first."""
    identity(data_dir)
    for number in range(partitions):
        partition = PartitionOnDisk(data_dir, partition=number, config=SMALL_SEGMENTS)
        for batch in range(batches):
            partition.append([b"%03d" % (batch * 3 + i) + bytes(197) for i in range(3)])
        partition.close()
    registry(data_dir, partitions)
    return data_dir / "orders-0"


def flip(path: Path, position: int) -> None:
    """Flip one bit of the byte at `position`."""
    data = bytearray(path.read_bytes())
    data[position] ^= 0x40
    path.write_bytes(data)


def contents(data_dir: Path) -> dict[str, bytes]:
    """Return the contents of every file except the lock, by relative path."""
    return {
        str(path.relative_to(data_dir)): path.read_bytes()
        for path in sorted(data_dir.rglob("*"))
        if path.is_file() and path.name != "lock"
    }
