"""Opening replicas, and which damaged logs are discarded, repaired or left offline."""

from functools import partial

import pytest

from ringlog.broker.peers.replica_states import ReplicaStatus
from ringlog.client.errors import LeaderNotAvailable, PartitionDamaged
from ringlog.registry.model import Assignment, TopicInfo, TopicState
from ringlog.registry.placement.assign import placeholder_directory
from ringlog.replication.raft import Raft
from ringlog.storage.errors import DamagedLog
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.types import Offset
from tests.unit.broker.core_bench import Bench, batch
from tests.unit.broker.replicated import Replicated

SEGMENT = f"t-0/{segment_name(Offset(0))}"


@pytest.fixture
def cluster() -> Replicated:
    cluster = Replicated()
    cluster.produce(b"a" * 100, b"b" * 100, b"c" * 100)
    return cluster


def flip(cluster: Replicated, number: int, path: str, at: int = 100) -> None:
    """Corrupt a flushed byte on a stopped broker."""
    disk = cluster._disks[number]
    data = disk.durable_bytes(path)
    assert data is not None
    disk.damage(path, at, bytes([data[at] ^ 0x5A]))


def content(cluster: Replicated, number: int) -> bytes:
    """Return the committed batches of one replica."""
    partition = cluster.partition_on(number)
    found = partition.log.read(Offset(0), 1 << 20, end=partition.high_watermark)
    return found.data if found is not None else b""


@pytest.mark.parametrize("path", [SEGMENT, "t-0/raft-log", "t-0/start-state"])
def test_damaged_replica_is_discarded_and_re_replicated(cluster: Replicated, path: str) -> None:
    cluster.kill(3)
    both = 2 if path.endswith("start-state") else 1  # the file holds two copies
    for copy in range(both):
        size = len(cluster._disks[3].durable_bytes(path) or b"") // both
        flip(cluster, 3, path, 30 + copy * size)
    cluster.start(3)
    cluster.until(partial(holds, cluster, 3, 3))
    assert cluster.bench(3).core.metrics.renewed_replicas == 1
    assert content(cluster, 3) == content(cluster, 1)
    assert cluster.replica_status(1, 3) is ReplicaStatus.FOLLOWING


def test_damaged_leader_is_repaired_and_keeps_leading(cluster: Replicated) -> None:
    bench = cluster.bench(1)
    data = bench.disk.durable_bytes(SEGMENT)
    assert data is not None
    bench.disk.damage(SEGMENT, 100, bytes([data[100] ^ 0x5A]))
    with pytest.raises(LeaderNotAvailable):
        bench.fetch(0)
    cluster.until(lambda: bench.core.metrics.mended_segments)
    assert bench.fetch(0)
    assert cluster.leader == 1
    assert cluster.produce(b"d") == [3]
    assert bench.disk.durable_bytes(SEGMENT) == data


def holds(cluster: Replicated, number: int, count: int) -> bool:
    """Return True if the broker has the given number of records."""
    partition = cluster.bench(number).core.partitions.topics["t"].slots[0].partition
    return partition is not None and partition.high_watermark == count


@pytest.mark.parametrize("count", [2, 3])
def test_followers_are_damaged_in_turn_and_then_the_leader_restarts(
    count: int,
) -> None:
    cluster = Replicated(count)
    cluster.produce(*(bytes([65 + n]) * 100 for n in range(3)))
    for number in range(2, count + 1):
        cluster.kill(number)
        cluster.advance(10_000)
        flip(cluster, number, SEGMENT)
        cluster.start(number)
        cluster.until(partial(holds, cluster, number, 3))
        cluster.advance(1_000)
        assert cluster.bench(number).core.metrics.renewed_replicas == 1
    cluster.kill(1)
    cluster.start(1)
    cluster.until(lambda: any(cluster.partition_on(n).is_ready for n in range(1, count + 1)))
    assert cluster.produce(b"d") == [3]


def test_replica_that_lost_its_raft_state_stays_offline(
    cluster: Replicated, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.kill(3)
    cluster._disks[3].directory().subdirectory("t-0").unlink("raft-state")
    cluster.start(3)
    cluster.advance(3_000)
    assert cluster.replica_status(1, 3) is ReplicaStatus.DOWN
    ((_key, error),) = cluster.bench(3).core.partitions.damaged()
    assert "raft-state" in error.cause
    (line,) = [row.getMessage() for row in caplog.records if "and offline" in row.message]
    for words in ("partition t-0", "raft-state", "stop the broker, move its data directory away"):
        assert words in line
    assert error.hint in line
    assert cluster.produce(b"d") == [3]


def test_missing_directory_that_acknowledged_records_is_not_recreated(cluster: Replicated) -> None:
    cluster.kill(3)
    cluster._disks[3].directory().remove_tree("t-0")
    cluster.start(3)
    cluster.advance(3_000)
    assert cluster.replica_status(1, 3) is ReplicaStatus.DOWN
    assert cluster.produce(b"d") == [3]


def test_startup_warns_only_about_non_voting_replicas(
    cluster: Replicated, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.kill(3)
    cluster.start(3)
    assert "non-voting" not in caplog.text
    cluster.kill(3)
    cluster.wipe(3)
    cluster.start(3)
    cluster.until(lambda: "non-voting replicas: 1" in caplog.text)


def test_broker_with_an_empty_disk_rejoins_as_a_learner(cluster: Replicated) -> None:
    cluster.kill(3)
    cluster.wipe(3)
    cluster.start(3)
    cluster.until(lambda: cluster.partition_on(3).high_watermark == 3)
    configuration = cluster.partition_on(1).group.configuration
    assert configuration.voters == tuple(f"directory-uuid-{n}" for n in (1, 2, 3))
    assert configuration.learners == ("directory-uuid-3-1",)
    assert content(cluster, 3) == content(cluster, 1)


def test_damage_while_handling_a_raft_message_does_not_stop_the_broker(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    hears = Raft.on_message

    def damaged(raft: Raft, *args: object, **named: object) -> object:
        if raft.me == "directory-uuid-2":
            monkeypatch.undo()
            raise DamagedLog(
                "flipped", path="0.log", position=0, first_offset=Offset(0), end_offset=Offset(1)
            )
        return hears(raft, *args, **named)  # type: ignore[arg-type]  # forwarded

    monkeypatch.setattr(Raft, "on_message", damaged)
    assert cluster.produce(b"d") == [3]
    cluster.until(lambda: cluster.partition_on(2).high_watermark == 4)
    assert cluster.bench(2).core.metrics.renewed_replicas == 1


def test_directory_not_in_the_assignment_creates_an_empty_replica() -> None:
    cluster = Replicated()
    rows = (Assignment((1, 2), directories=("directory-uuid-1", placeholder_directory(2))),)
    topic = TopicInfo("u", bytes(16), TopicState.CREATING, {}, rows, 1)
    cluster.registries[1].create_topic(topic)
    cluster.settle()
    (share,) = (
        share
        for share in cluster.bench(2).core.cluster._lifecycle._local_topics.values()
        if share.topic.name == "u"
    )
    partition = share.slots[0].partition
    assert partition is not None
    assert partition.log.is_blank


def test_sole_replica_keeps_its_files_after_damage_while_serving() -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch(b"x" * 100))
    data = bench.disk.durable_bytes(SEGMENT)
    assert data is not None
    bench.disk.damage(SEGMENT, 100, bytes([data[100] ^ 0x5A]))
    for _ in range(2):
        with pytest.raises(PartitionDamaged):
            bench.fetch(0)
    assert bench.core.metrics.renewed_replicas == 0
    assert len(bench.disk.durable_bytes(SEGMENT) or b"") == len(data)


def test_sole_replica_keeps_its_files_after_damage() -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch(b"x" * 100))
    disk = bench.crashed().disk
    path = SEGMENT
    data = disk.durable_bytes(path)
    assert data is not None
    disk.damage(path, 100, bytes([data[100] ^ 0x5A]))
    after = Bench(disk, life=9)
    assert len(after.core.partitions.damaged()) == 1
    assert after.core.metrics.renewed_replicas == 0
    assert disk.durable_bytes(path) is not None
