"""Reporting and recovery when a `__groups` partition cannot be replayed."""

import msgspec
import pytest

from ringlog.broker.groups import loader
from ringlog.client.errors import PartitionDamaged
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import replicas as r
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.client.protocol.messages import ApiKey
from ringlog.storage.errors import AccessRefused
from ringlog.storage.integrity.offline_repair import apply_repair, plan_repair
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import Offset
from tests.unit.broker.groups.test_shards import NUMBER, FakeCoordinatorCluster, members

FOLDER = f"{GROUPS_TOPIC}-{NUMBER}"


def status(cluster: FakeCoordinatorCluster, at: int) -> c.DescribeClusterResponse:
    body = c.DescribeClusterRequest()
    return cluster.brokers[at].request(ApiKey.DESCRIBE_CLUSTER, body, c.DescribeClusterResponse)


def hand_over(cluster: FakeCoordinatorCluster) -> int:
    first = cluster.leader()
    other = next(number for number in cluster.brokers if number != first)
    cluster.brokers[first].partition(GROUPS_TOPIC, NUMBER).transfer(cluster.directory_id(other))
    return other


@pytest.mark.parametrize("is_tried_again", [True, False])
def test_every_broker_reports_the_failure_until_a_coordinator_starts(
    monkeypatch: pytest.MonkeyPatch, *, is_tried_again: bool
) -> None:
    def refuse(*_what: object) -> None:
        raise AccessRefused("too many open files", hint="raise the limit")

    cluster = FakeCoordinatorCluster()
    first = cluster.leader()
    cluster.ask("a", first)
    monkeypatch.setattr(loader, "_read_slice", refuse)
    other = hand_over(cluster)
    cluster.advance(1_500)
    for number in cluster.brokers:
        found = status(cluster, number)
        ((topic, partition, text),) = map(msgspec.structs.astuple, found.troubles)
        assert (topic, partition, found.warnings) == (GROUPS_TOPIC, NUMBER, [])
        assert f"broker {other}" in text
        assert "too many open files; raise the limit" in text
    monkeypatch.undo()
    if not is_tried_again:
        cluster.brokers[other].partition(GROUPS_TOPIC, NUMBER).transfer(cluster.directory_id(first))
    cluster.advance(2_000)
    assert not any(status(cluster, number).troubles for number in cluster.brokers)
    assert not cluster.brokers[other].core.partitions.unserved


def test_commands_lost_on_all_replicas_give_a_working_recovery_hint() -> None:
    cluster = FakeCoordinatorCluster()
    path = f"{FOLDER}/{segment_name(Offset(0), '.log')}"
    cluster.ask("kept", cluster.leader())
    at = cluster.brokers[cluster.leader()].partition(GROUPS_TOPIC, NUMBER).log.size_bytes + 70
    for name in ("lost", "behind"):
        cluster.ask(name, cluster.leader())
    cluster.advance(500)
    for bench in cluster.brokers.values():
        bench.disk.damage(path, at, b"\xff\xff")
    other = hand_over(cluster)
    cluster.advance(8_000)
    with pytest.raises(PartitionDamaged, match="are lost") as raised:
        cluster.ask("new", other)
    (failure,) = status(cluster, other).troubles
    ((_, damage),) = cluster.brokers[other].core.partitions.damaged()
    for text in (raised.value.hint, failure.trouble, damage.hint):
        assert "--repair --replicated" in text
        assert not any(refused in text for refused in ("group reset", "delete-records", "seek"))
    repair_all(cluster)
    recover(cluster, other)
    cluster.ask("new", cluster.leader())
    assert members(cluster.hosts[cluster.leader()]) == ["kept", "new"]
    assert not status(cluster, other).troubles


def repair_all(cluster: FakeCoordinatorCluster) -> None:
    numbers = list(cluster.brokers)
    for number in numbers:
        cluster.kill(number)
    for number in numbers:
        root = cluster._disks[number].directory()
        directory, marks = root.subdirectory(FOLDER), DurableMarks.open(root)
        plan = plan_repair(directory, marks, replicated=True)
        assert plan is not None
        apply_repair(directory, marks, plan)
    for number in numbers:
        cluster.start(number)
    cluster.advance(3_000)


def recover(cluster: FakeCoordinatorCluster, at: int) -> None:
    look = r.DigestReplicaRequest(GROUPS_TOPIC, b"", NUMBER, -1, 0, 1)
    held = cluster.brokers[at].request(ApiKey.DIGEST_REPLICA, look, r.DigestReplicaResponse)
    body = r.ForceReplicaRequest(
        GROUPS_TOPIC, b"", NUMBER, held.last_epoch, held.log_end, "lost", 10_000
    )
    reply = cluster.brokers[at].send(ApiKey.FORCE_REPLICA, body)
    cluster.until(reply)
    reply.result(r.ForceReplicaResponse)
    cluster.advance(3_000)
