"""A replicated topic is created on all of its live brokers or on none.

Leadership is tested with the partitions, not here.
"""

import errno
import logging
from collections import Counter
from math import ceil

import pytest

from ringlog.broker.peers.replica_states import ReplicaState, ReplicaStatus
from ringlog.client.errors import (
    DiskFull,
    InvalidConfig,
    InvalidReplicationFactor,
    LeaderNotAvailable,
    LimitExceeded,
    RegistryUnavailable,
    RequestTimedOut,
)
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import messages as m
from ringlog.registry.model import TopicState
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.simulator.disk.files import Call
from tests.unit.broker.cluster.test_controller import (
    REQUEST_ID,
    create,
    delete,
    directories,
    send_create,
    state_of,
)
from tests.unit.broker.cluster_bench import ClusterBench

LEFT_OUT = -1


def grow(cluster: ClusterBench, total: int) -> m.Done:
    body = m.AddPartitionsRequest("t", total, 60_000)
    reply = cluster.controller.send(m.ApiKey.ADD_PARTITIONS, body)
    cluster.settle()
    return reply.result(m.Done)


def made(
    cluster: ClusterBench, factor: int, partitions: int = 6, name: str = "t"
) -> m.CreateTopicResponse:
    reply = send_create(cluster.controller, name, partitions, b"", factor)
    cluster.settle()
    cluster.advance(3000)
    return reply.result(m.CreateTopicResponse)


def _settings_body(factor: int, **config: str) -> m.CreateTopicRequest:
    settings = {key.replace("_", "."): value for key, value in config.items()}
    return m.CreateTopicRequest("t", 2, factor, settings, b"", 60_000)


def _with_a_newcomer() -> ClusterBench:
    """Register three brokers, of which the controller has seen only two."""
    cluster = ClusterBench(3)
    cluster.kill(3)
    cluster.settle()
    cluster.registries[1].is_lazy = True
    cluster.start(3)
    cluster.settle()
    assert len(cluster.registries[1].membership().brokers) == 2
    return cluster


@pytest.mark.parametrize("asked", [3, LEFT_OUT])
def test_newly_registered_broker_is_counted(asked: int) -> None:
    assert made(_with_a_newcomer(), asked).replication_factor == 3


def test_partitions_are_added_on_a_broker_that_just_returned() -> None:
    cluster = ClusterBench(3)
    made(cluster, 3, partitions=1)
    cluster.kill(3)
    cluster.settle()
    cluster.registries[1].is_lazy = True
    cluster.start(3)
    assert grow(cluster, 2) == m.Done()


def test_error_is_retriable_when_the_broker_list_cannot_be_refreshed() -> None:
    cluster = _with_a_newcomer()
    cluster.registries[1].is_disconnected = True
    with pytest.raises(RegistryUnavailable):
        made(cluster, 3)


@pytest.mark.parametrize(("brokers", "factor"), [(1, 1), (2, 2), (3, 3), (5, 3)])
def test_default_is_three_replicas_or_one_per_broker(brokers: int, factor: int) -> None:
    cluster = ClusterBench(brokers)
    assert made(cluster, LEFT_OUT).replication_factor == factor
    assert all(len(row.replicas) == factor for row in cluster.topic().partitions)
    assert cluster.controller.describe().replication_factor == factor


def test_broker_that_left_without_replicas_is_not_counted() -> None:
    cluster = ClusterBench(3)
    cluster.kill(3)
    made(cluster, 2)
    with pytest.raises(InvalidReplicationFactor, match="factor 3 was requested; 2 brokers are"):
        made(cluster, 3, name="u")
    assert made(cluster, LEFT_OUT, name="u").replication_factor == 2


def test_lone_broker_does_not_wait_for_one_without_replicas() -> None:
    cluster = ClusterBench(2)
    cluster.kill(2)
    assert made(cluster, LEFT_OUT).replication_factor == 1


@pytest.mark.parametrize("asked", [3, LEFT_OUT])
@pytest.mark.parametrize("is_first_topic", [True, False])
@pytest.mark.parametrize("away", [1, 3], ids=["controller", "other"])
def test_down_broker_gets_its_replicas_when_it_returns(
    asked: int, is_first_topic: bool, away: int
) -> None:
    def write_everywhere() -> None:
        for number in range(4):
            leader = cluster.controller.describe().partitions[number].leader
            reply = cluster.brokers[leader].send_produce(encode_batch([b"x"]), partition=number)
            cluster.advance(100)
            assert reply.result(m.ProduceResponse).results[0].error is None

    cluster = ClusterBench(3)
    if not is_first_topic:
        made(cluster, 3, partitions=1, name="first")
    cluster.kill(away)
    cluster.settle()
    assert made(cluster, asked, partitions=3).replication_factor == 3
    grown = cluster.controller.send(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest("t", 4, 60_000))
    cluster.advance(4000)
    grown.result(m.Done)
    write_everywhere()
    cluster.start(away)
    cluster.advance(5000)
    for row in cluster.topic().partitions:
        assert row.directories == tuple(map(cluster.directory_id, row.replicas))
    status = cluster.controller.request(
        m.ApiKey.DESCRIBE_CLUSTER, c.DescribeClusterRequest(), c.DescribeClusterResponse
    )
    assert (status.warnings, status.troubles) == ([], [])
    cluster.kill(2)
    cluster.advance(5000)
    write_everywhere()


def test_down_broker_gets_no_replicas_if_enough_others_are_up() -> None:
    cluster = ClusterBench(4)
    made(cluster, 3)
    cluster.kill(4)
    made(cluster, LEFT_OUT, name="u")
    assert {frozenset(row.replicas) for row in cluster.topic("u").partitions} == {
        frozenset({1, 2, 3})
    }


def test_down_broker_counts_towards_the_partition_limit() -> None:
    cluster = ClusterBench(3, max_partitions=7)
    made(cluster, 3)
    cluster.kill(3)
    assert made(cluster, 3, partitions=1, name="u").replication_factor == 3


def test_assignment_lists_the_data_directory_of_each_replica() -> None:
    cluster = ClusterBench(4)
    made(cluster, 3)
    grow(cluster, 9)
    for row in cluster.topic().partitions:
        assert row.directories == tuple(f"directory-uuid-{number}" for number in row.replicas)
    for number, bench in cluster.brokers.items():
        rows = enumerate(cluster.topic().partitions)
        assert directories(bench) == {f"t-{n}" for n, row in rows if number in row.replicas}


def test_brokers_with_the_same_directory_uuid_share_no_partition() -> None:
    cluster = ClusterBench(2)
    for number, info in cluster.shared.brokers.items():
        duplicate = info.__class__(number, info.endpoint, directory_id="the same")
        cluster.shared.register(duplicate)
    for registry in cluster.registries.values():
        registry.catch_up()
    cluster.settle()
    with pytest.raises(InvalidReplicationFactor, match="its own data directory"):
        made(cluster, 2)
    assert cluster.shared.state.topics == {}


def test_replicas_are_spread_over_racks_and_leaders_are_balanced() -> None:
    racks = {1: "a", 2: "a", 3: "b", 4: "b", 5: "c", 6: "c"}
    cluster = ClusterBench(6, racks=racks)
    made(cluster, 3, partitions=8)
    grow(cluster, 24)
    rows = cluster.topic().partitions
    assert len(rows) == 24
    for row in rows:
        assert {racks[broker] for broker in row.replicas} == {"a", "b", "c"}
    leaders = Counter(row.replicas[0] for row in rows)
    replicas = Counter(broker for row in rows for broker in row.replicas)
    assert set(leaders) == set(racks)
    assert max(leaders.values()) <= ceil(1.25 * 24 / 6)
    assert max(replicas.values()) <= ceil(1.25 * 72 / 6)


def test_topic_is_online_only_after_every_replica_is_created() -> None:
    cluster = ClusterBench(3)
    cluster.brokers[3].hold_calls = True
    reply = send_create(cluster.controller, "t", 1, b"", 3)
    cluster.settle()
    assert state_of(cluster) == "creating"
    assert not reply.done
    cluster.brokers[3].hold_calls = False
    cluster.settle()
    assert state_of(cluster) == "online"


def test_following_replica_counts_as_created() -> None:
    cluster = ClusterBench(3)
    cluster.brokers[3].hold_calls = True
    send_create(cluster.controller, "t", 1, b"", 3)
    cluster.settle()
    assert state_of(cluster) == "creating"
    gossip = cluster.brokers[3].core.cluster.gossip
    gossip.set_state(ReplicaState(cluster.topic().topic_uuid, 0, ReplicaStatus.FOLLOWING))
    cluster.settle()
    assert state_of(cluster) == "online"


def test_one_failed_replica_rolls_the_topic_back_everywhere() -> None:
    cluster = ClusterBench(3)
    cluster.brokers[2].disk.fail(Call.CREATE, name="partition.json", code=errno.ENOSPC)
    with pytest.raises(DiskFull):
        made(cluster, 3)
    assert cluster.shared.state.topics == {}
    assert all(directories(bench) == set() for bench in cluster.brokers.values())
    made(cluster, 3)


def test_broker_that_dies_before_creating_its_replica_rolls_the_topic_back() -> None:
    cluster = ClusterBench(3)
    cluster.brokers[3].hold_calls = True
    reply = send_create(cluster.controller, "t", 2, REQUEST_ID, 3)
    cluster.settle()
    cluster.kill(3, expired=False)
    cluster.settle()
    assert cluster.topic().state is TopicState.CREATING  # still registered, so it may return
    cluster.expire(3)
    cluster.settle()
    with pytest.raises(LeaderNotAvailable, match="was assigned to broker 3, which has gone down"):
        reply.result(m.CreateTopicResponse)
    assert cluster.shared.state.topics == {}
    cluster.start(3)
    cluster.advance(1000)
    assert directories(cluster.brokers[3]) == set()
    assert made(cluster, 3).replication_factor == 3


def test_briefly_absent_broker_finishes_creating_its_replicas() -> None:
    cluster = ClusterBench(3)
    cluster.brokers[3].hold_calls = True
    reply = send_create(cluster.controller, "t", 2, REQUEST_ID, 3)
    cluster.settle()
    cluster.kill(3, expired=False)
    cluster.settle()
    cluster.start(3)
    cluster.advance(4000)
    assert state_of(cluster) == "online"
    reply.result(m.CreateTopicResponse)


def test_add_partitions_waits_for_a_dead_broker_and_ends_when_it_returns() -> None:
    cluster = ClusterBench(4)
    made(cluster, 3, partitions=2)
    cluster.brokers[4].hold_calls = True
    body = m.AddPartitionsRequest("t", 9, 60_000)
    reply = cluster.controller.send(m.ApiKey.ADD_PARTITIONS, body)
    cluster.settle()
    cluster.kill(4)
    cluster.settle()
    with pytest.raises(RequestTimedOut, match="was assigned to broker 4"):
        reply.result(m.Done)
    cluster.start(4)
    cluster.advance(4000)
    assert len(cluster.topic().partitions) == 9
    assert not any(row.creating for row in cluster.topic().partitions)


def test_partitions_are_added_with_the_same_replication_factor_or_not_at_all() -> None:
    cluster = ClusterBench(3)
    made(cluster, 3, partitions=2)
    grow(cluster, 4)
    assert {len(row.replicas) for row in cluster.topic().partitions} == {3}
    cluster.kill(2)
    cluster.kill(3)
    cluster.settle()
    with pytest.raises(InvalidReplicationFactor, match="3 replicas need 2 brokers, but only 1 is"):
        grow(cluster, 5)
    assert len(cluster.topic().partitions) == 4


def test_retried_create_is_not_checked_against_the_current_brokers() -> None:
    cluster = ClusterBench(3)
    first = send_create(cluster.controller, "t", 1, REQUEST_ID, 3)
    cluster.settle()
    cluster.advance(3000)
    cluster.kill(3)
    cluster.settle()
    again = send_create(cluster.controller, "t", 1, REQUEST_ID, 3)
    cluster.settle()
    cluster.advance(3000)
    uuid = first.result(m.CreateTopicResponse).topic_uuid
    assert again.result(m.CreateTopicResponse).topic_uuid == uuid


@pytest.mark.parametrize("config", [{"flush_policy": "os"}, {"storage": "memory"}])
def test_weak_durability_settings_require_one_replica(config: dict[str, str]) -> None:
    cluster = ClusterBench(3)
    for factor in (2, 3):
        reply = cluster.controller.send(m.ApiKey.CREATE_TOPIC, _settings_body(factor, **config))
        cluster.settle()
        with pytest.raises(InvalidConfig, match=f"needs replication factor 1, .* has {factor}"):
            reply.result(m.CreateTopicResponse)
    reply = cluster.controller.send(m.ApiKey.CREATE_TOPIC, _settings_body(LEFT_OUT, **config))
    cluster.settle()
    answer = reply.result(m.CreateTopicResponse)
    assert answer.replication_factor == 1
    assert len(answer.warnings) == 1


def test_flush_policy_cannot_be_weakened_with_several_replicas() -> None:
    cluster = ClusterBench(3)
    made(cluster, 3)
    body = m.AlterTopicRequest("t", {"flush.policy": "interval"}, 1000)
    reply = cluster.controller.send(m.ApiKey.ALTER_TOPIC, body)
    with pytest.raises(InvalidConfig, match="needs replication factor 1, but the topic has 3"):
        reply.result(m.Done)


def test_warning_about_two_replicas_appears_in_every_response(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster = ClusterBench(2)
    with caplog.at_level(logging.WARNING):
        answer = made(cluster, LEFT_OUT)
    (reported,) = answer.warnings
    assert "replication factor 2" in reported
    assert [row.getMessage() for row in caplog.records] == [reported]
    assert cluster.controller.describe().warnings == (reported,)
    body = c.DescribeClusterRequest()
    status = cluster.brokers[2].request(m.ApiKey.DESCRIBE_CLUSTER, body, c.DescribeClusterResponse)
    assert status.warnings == [reported]


def test_down_broker_is_reported_with_its_under_replicated_partitions() -> None:
    cluster = ClusterBench(3)
    made(cluster, 3, partitions=4)
    cluster.kill(3)
    cluster.settle()
    body = c.DescribeClusterRequest()
    status = cluster.controller.request(m.ApiKey.DESCRIBE_CLUSTER, body, c.DescribeClusterResponse)
    reported = "broker 3 is down: 4 partitions are under-replicated"
    assert status.warnings == [reported]
    for row in cluster.controller.describe().partitions:
        assert row.conditions[row.replicas.index(3)] == "not there"


def test_only_the_leader_reports_offsets_and_sizes() -> None:
    cluster = ClusterBench(3)
    made(cluster, 3, partitions=4)
    views = {number: bench.describe().partitions for number, bench in cluster.brokers.items()}
    for number in range(4):
        (leader,) = {rows[number].leader for rows in views.values()}
        for broker, rows in views.items():
            assert (rows[number].log_start == 0) == (broker == leader)
            assert rows[number].conditions[rows[number].replicas.index(leader)] == "leading"
            assert rows[number].conditions.count("leading") == 1


def test_every_replica_counts_against_max_partitions() -> None:
    cluster = ClusterBench(3, max_partitions=5)
    with pytest.raises(LimitExceeded, match="18 partition replicas on 3 brokers"):
        made(cluster, 3, partitions=6)
    made(cluster, 3, partitions=5)
    with pytest.raises(LimitExceeded, match="18 partition replicas"):
        grow(cluster, 6)


def test_topic_is_deleted_on_all_live_replicas_despite_a_dead_one() -> None:
    cluster = ClusterBench(3)
    made(cluster, 3)
    cluster.kill(3)
    cluster.settle()
    delete(cluster)
    assert all(directories(bench) == set() for bench in cluster.brokers.values())
    cluster.start(3)
    cluster.advance(1000)
    assert directories(cluster.brokers[3]) == set()
    assert cluster.shared.state.deleted == {}


def test_plan_names_brokers_and_leaves_directories_unchanged() -> None:
    cluster = ClusterBench(4)
    create(cluster, partitions=4, factor=3)
    before = cluster.topic()
    body = c.MakePlanRequest("decommission", 4, -1, 0, 1000)
    plan = cluster.controller.request(m.ApiKey.MAKE_PLAN, body, c.PlanDescription)
    assert {move.partition for move in plan.moves} == {
        number for number, row in enumerate(before.partitions) if 4 in row.replicas
    }
    assert cluster.topic() == before
