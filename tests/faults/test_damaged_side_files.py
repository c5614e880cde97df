"""Index and state files are missing, empty, torn, corrupt, or copied from another partition."""

import functools
from collections.abc import Callable

import pytest

from ringlog.broker.peers.replica_states import ReplicaStatus
from ringlog.storage.errors import FileMissing
from ringlog.storage.fs.interface import Directory
from tests.faults.brokers import SEGMENT_BYTES, VALUES, Brokers
from tests.unit.broker.core_bench import Bench, batch


def missing(directory: Directory, name: str, _other: Directory) -> None:
    directory.unlink(name)


def empty(directory: Directory, name: str, _other: Directory) -> None:
    directory.open(name).truncate(0)


def torn(directory: Directory, name: str, _other: Directory) -> None:
    file = directory.open(name)
    file.truncate(file.size_bytes() // 3)


def flipped(directory: Directory, name: str, _other: Directory) -> None:
    """Flip a bit every 16 bytes, to corrupt every redundant copy that the file holds."""
    file = directory.open(name)
    data = bytearray(file.pread(file.size_bytes(), 0))
    for at in range(5, len(data), 16):
        data[at] ^= 0x10
    file.pwrite([bytes(data)], 0)


def from_another_partition(directory: Directory, name: str, other: Directory) -> None:
    file = other.open(name)
    data = file.pread(file.size_bytes(), 0)
    mine = directory.open(name)
    mine.truncate(0)
    mine.pwrite([data], 0)


CORRUPTIONS = [missing, empty, torn, flipped, from_another_partition]
CACHES = [
    "00000000000000000000.index", "00000000000000000000.timeindex", "00000000000000000000.seal",
    "producer-snapshot-roll",
]  # fmt: skip
STATE = ["start-state", "raft-log"]
IDENTITY = ["raft-state", "partition.json"]

Corruption = Callable[[Directory, str, Directory], None]


@pytest.fixture
def brokers() -> Brokers:
    """Return a cluster in which broker 3 is down."""
    made = Brokers()
    made.kill(3)
    return made


@functools.cache
def another_partition() -> Directory:
    """Return the partition directory of another topic with the same records."""
    bench = Bench()
    bench.create(segment_bytes=str(SEGMENT_BYTES))
    for value in VALUES:
        bench.produce(batch(value))
    return bench.disk.directory().subdirectory("t-0")


def damage(brokers: Brokers, way: Corruption, name: str) -> None:
    way(brokers.disk(3).directory().subdirectory("t-0"), name, another_partition())


@pytest.mark.parametrize("way", CORRUPTIONS)
@pytest.mark.parametrize("name", CACHES)
def test_damaged_cache_file_is_rebuilt(brokers: Brokers, way: Corruption, name: str) -> None:
    damage(brokers, way, name)
    brokers.restart_as_leader(3)


@pytest.mark.parametrize("way", CORRUPTIONS)
def test_segment_without_indexes_and_seal_is_verified_against_other_replicas(
    brokers: Brokers, way: Corruption
) -> None:
    for name in CACHES[:3]:
        damage(brokers, way, name)
    brokers.restart_as_leader(3)
    assert (brokers.repaired_segments(3), brokers.discarded_replicas(3)) == (1, 0)
    brokers.kill(3)
    brokers.restart_as_leader(3)
    assert brokers.repaired_segments(3) == 0, "the seal was rewritten"


@pytest.mark.parametrize("way", CORRUPTIONS)
@pytest.mark.parametrize("name", STATE)
def test_log_with_damaged_state_is_replicated_again(
    brokers: Brokers, way: Corruption, name: str
) -> None:
    damage(brokers, way, name)
    brokers.restart_as_leader(3)
    assert brokers.discarded_replicas(3) == 1


@pytest.mark.parametrize("way", CORRUPTIONS)
@pytest.mark.parametrize("name", IDENTITY)
def test_replica_with_damaged_identity_stays_offline_and_keeps_its_files(
    brokers: Brokers, way: Corruption, name: str
) -> None:
    damage(brokers, way, name)
    before = files(brokers.disk(3).directory().subdirectory("t-0"))
    brokers.start(3)
    brokers.advance(5_000)
    assert brokers.replica_status(1, 3) is ReplicaStatus.DOWN
    assert files(brokers.bench(3).disk.directory().subdirectory("t-0")) == before
    assert brokers.serves(brokers.leader)
    assert brokers.produce(b"next") == [len(VALUES)]
    # The damaged replica does not vote, so losing the leader leaves no majority.
    brokers.kill(brokers.leader)
    brokers.advance(10_000)
    assert brokers.leaders() == []
    assert "t" in brokers.shared.state.topics


@pytest.mark.parametrize("way", [missing, empty])
def test_logs_are_replicated_again_without_durable_marks(brokers: Brokers, way: Corruption) -> None:
    root = brokers.disk(3).directory()
    way(root, "durable-marks", root)
    brokers.restart_as_leader(3)
    assert brokers.discarded_replicas(3) == 1


def files(directory: Directory) -> dict[str, bytes]:
    """Return the contents of the directory's files by name."""
    found = {}
    for name in directory.names():
        try:
            file = directory.open(name)
        except FileMissing:
            continue
        found[name] = file.pread(file.size_bytes(), 0)
    return found
