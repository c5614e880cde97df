"""`describe_topic` across several brokers, including leaders that are down or have moved."""

from collections.abc import Iterator

import pytest

from ringlog.client.admin.sync import Admin
from ringlog.client.errors import LeaderNotAvailable, NotLeader
from ringlog.client.protocol.messages import ApiKey, DescribeTopicResponse, PartitionDescription
from tests.unit.client.scripted_cluster import ScriptedCluster


@pytest.fixture
def cluster() -> Iterator[ScriptedCluster]:
    running = ScriptedCluster()
    yield running
    running.close()


@pytest.fixture
def admin(cluster: ScriptedCluster) -> Iterator[Admin]:
    with Admin(cluster.brokers[1].address, request_timeout_ms=3_000) as running:
        yield running


def test_each_leader_reports_the_offsets_of_its_partitions(
    cluster: ScriptedCluster, admin: Admin
) -> None:
    topic = admin.describe_topic("t")
    assert [row.size_bytes for row in topic.partitions] == [100, 200, 300, 200]
    assert [row.leader for row in topic.partitions] == [1, 2, 3, 2]
    assert all(row.error is None for row in topic.partitions)
    assert cluster.asked(ApiKey.DESCRIBE_TOPIC) == {1: 1, 2: 1, 3: 1}


def test_dead_leader_affects_only_its_own_partitions(
    cluster: ScriptedCluster, admin: Admin
) -> None:
    cluster.brokers[2].close()
    topic = admin.describe_topic("t")
    assert [row.size_bytes for row in topic.partitions] == [100, -1, 300, -1]
    for row in (topic.partitions[1], topic.partitions[3]):
        assert isinstance(row.error, LeaderNotAvailable)
        assert "broker 2" in row.error.cause
        assert "refused" in row.error.cause
        assert "timed out after" not in row.error.cause, "the request must not be retried"
        assert row.leader == 2
    assert topic.partitions[0].error is None


def test_unresponsive_leader_uses_a_third_of_the_timeout(
    cluster: ScriptedCluster, admin: Admin
) -> None:
    cluster.answers[3, ApiKey.DESCRIBE_TOPIC] = "drop"
    topic = admin.describe_topic("t")
    assert [row.size_bytes for row in topic.partitions] == [100, 200, -1, 200]
    assert isinstance(topic.partitions[2].error, LeaderNotAvailable)
    assert "1000 ms" in topic.partitions[2].error.cause


def test_moved_leader_is_followed_once(cluster: ScriptedCluster, admin: Admin) -> None:
    cluster.leaders_seen_by[2][1] = cluster.leaders_seen_by[3][1] = 3
    assert [row.size_bytes for row in admin.describe_topic("t").partitions] == [100, 300, 300, 200]
    cluster.leaders_seen_by[3][1] = 2
    row = admin.describe_topic("t").partitions[1]
    assert isinstance(row.error, NotLeader)
    assert "leader changed" in row.error.cause


def test_leader_with_a_different_topic_of_the_same_name_is_ignored(
    cluster: ScriptedCluster, admin: Admin
) -> None:
    rows = [PartitionDescription(2, 3, 1, [3], 0, 0, 0, 0)]
    other = DescribeTopicResponse("t", b"x" * 16, "online", 1, {}, [], rows)
    cluster.answers[3, ApiKey.DESCRIBE_TOPIC] = other
    row = admin.describe_topic("t").partitions[2]
    assert row.log_start == -1
    assert row.error is not None
    assert "a different topic" in row.error.cause
