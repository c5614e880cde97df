"""DescribeCluster and Republish."""

import errno
import logging

import pytest

from ringlog.broker.peers.replica_states import ReplicaStatus
from ringlog.broker.replicas.leadership import LeadershipManager
from ringlog.client.errors import NeedsCluster, RegistryUnavailable, RequestTimedOut
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.groups import PrepareGroupRequest
from ringlog.tools.simulator.disk.files import Call
from tests.unit.broker.cluster.test_controller import create
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import Bench
from tests.unit.broker.plans_bench import apply, four_brokers, plan
from tests.unit.broker.replicated import Replicated


def describe(bench: Bench) -> c.DescribeClusterResponse:
    body = c.DescribeClusterRequest()
    return bench.request(m.ApiKey.DESCRIBE_CLUSTER, body, c.DescribeClusterResponse)


def test_standalone_broker_is_a_cluster_of_one() -> None:
    bench = Bench()
    bench.create(partitions=3)
    found = describe(bench)
    assert found.registry == "standalone"
    assert found.registry_connected
    (row,) = found.brokers
    assert (row.broker_id, row.replicas, row.preferred, row.leading) == (7, 3, 3, 3)
    assert found.troubles == []


def test_all_brokers_describe_a_healthy_cluster_alike() -> None:
    cluster = ClusterBench(3)
    create(cluster, partitions=6)
    views = [describe(bench) for bench in cluster.brokers.values()]
    for view in views:
        assert view.brokers == views[0].brokers
        assert (view.topics, view.partitions, view.troubles) == (1, 6, [])
        assert view.controller_id == 1
        assert sum(row.leading for row in view.brokers) == 6
        assert all(row.registered and row.connected for row in view.brokers)


def test_dead_broker_is_still_listed_with_its_replicas() -> None:
    cluster = ClusterBench(3)
    create(cluster, partitions=6)
    held = sum(row.replicas == (3,) for row in cluster.topic().partitions)
    cluster.kill(3)
    cluster.settle()
    found = describe(cluster.controller)
    row = found.brokers[-1]
    assert (row.broker_id, row.registered, row.connected) == (3, False, False)
    assert row.endpoint == "b3:5555"  # its last address
    assert (row.replicas, row.leading) == (held, 0)
    assert len(found.troubles) == held
    assert "broker 3 (not there)" in found.troubles[0].trouble


def test_topics_being_created_or_deleted_are_reported() -> None:
    cluster = ClusterBench(2)
    cluster.brokers[2].hold_flushes = True
    body = m.CreateTopicRequest("slow", 4, 1, {}, b"", 60_000)
    cluster.controller.send(m.ApiKey.CREATE_TOPIC, body)
    cluster.settle()
    assert describe(cluster.controller).troubles == [c.TopicTrouble("slow", -1, "is creating")]


def test_describe_works_without_the_registry_and_says_so() -> None:
    cluster = ClusterBench(2)
    create(cluster)
    cluster.registries[2].is_disconnected = True
    cluster.registries[2].catch_up()
    found = describe(cluster.brokers[2])
    assert not found.registry_connected
    assert found.registry_trouble == "ZooKeeper is away"
    assert not any(row.registered for row in found.brokers)
    assert all(row.connected for row in found.brokers)
    assert found.topics == 1


def test_weak_durability_settings_get_a_warning() -> None:
    cluster = ClusterBench(2)
    body = m.CreateTopicRequest("weak", 1, -1, {"flush.policy": "os"}, b"", 60_000)
    cluster.controller.send(m.ApiKey.CREATE_TOPIC, body)
    cluster.settle()
    (warning,) = describe(cluster.brokers[2]).warnings
    assert "topic weak" in warning


def test_every_broker_warns_about_full_brokers() -> None:
    cluster = ClusterBench(3)
    create(cluster, factor=3)
    cluster.brokers[2].core._space.reserve_bytes = 1 << 60
    cluster.advance(2_000)
    for bench in cluster.brokers.values():
        found = describe(bench)
        (warning,) = found.warnings
        assert warning.startswith("broker 2 has no space for records: about ")
        assert "; its partitions continue where a majority has space; free some space" in warning
        assert found.troubles == []
    cluster.kill(2)
    cluster.settle()
    assert not any("space" in warning for warning in describe(cluster.brokers[1]).warnings)


def test_partition_is_a_problem_when_no_majority_has_space(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        LeadershipManager, "shed_leaderships", lambda _: None
    )  # hold off the transfer
    cluster = ClusterBench(3)
    create(cluster, partitions=1, factor=3)
    in_memory = m.CreateTopicRequest("memory", 6, 1, {"storage": "memory"}, b"", 60_000)
    cluster.controller.send(m.ApiKey.CREATE_TOPIC, in_memory)
    cluster.settle()
    replicas = cluster.topic().partitions[0].replicas[:2]
    for count, broker in enumerate(replicas):
        for bench in cluster.brokers.values():
            assert describe(bench).troubles == [], f"{count} of three are full"
        cluster.brokers[broker].core._space.reserve_bytes = 1 << 60
        cluster.advance(2_000)
    names = ", ".join(map(str, sorted(replicas)))
    wanted = [c.TopicTrouble("t", 0, f"rejects records: no disk space on brokers {names}")]
    assert [describe(bench).troubles for bench in cluster.brokers.values()] == [wanted] * 3


def test_full_standalone_broker_is_a_problem_and_mentions_no_other_brokers() -> None:
    bench = Bench()
    bench.create()
    bench.core._space.reserve_bytes = 1 << 60
    bench.advance(2_000)
    found = describe(bench)
    assert [row.trouble for row in found.troubles] == ["rejects records: no disk space on broker 7"]
    (warning,) = found.warnings
    assert "continue" not in warning


def test_replicas_that_need_an_operator_get_a_warning_with_a_hint() -> None:
    cluster = Replicated()
    body = m.CreateTopicRequest("u", 2, 3, {}, b"", 60_000)
    cluster.controller.send(m.ApiKey.CREATE_TOPIC, body)
    cluster.settle()
    cluster.kill(3)
    for name in ("t-0", "u-1"):
        cluster._disks[3].directory().subdirectory(name).unlink("raft-state")
    cluster.start(3)
    cluster.advance(2_000)
    for number in (1, 2, 3):
        found = describe(cluster.bench(number))
        (warning,) = found.warnings
        assert warning.startswith("broker 3 has a failed replica that needs an operator in 2 part")
        assert "for example t-0" in warning
        assert "raft-state" in warning
        assert "stop the broker, move its data directory away" in warning
        assert found.troubles == []
    cluster.kill(3)
    cluster.settle()
    assert not any("failed replica" in warning for warning in describe(cluster.bench(1)).warnings)


def test_groups_topic_from_a_smaller_cluster_gets_a_warning() -> None:
    cluster = ClusterBench(3)
    cluster.kill(2)
    cluster.kill(3)
    cluster.controller.send(m.ApiKey.PREPARE_GROUP, PrepareGroupRequest("g", [], "", 10_000))
    cluster.advance(1_000)
    assert describe(cluster.controller).warnings == []
    assert not describe(cluster.controller).is_at_risk
    cluster.start(2)
    cluster.start(3)
    cluster.advance(1_000)
    (warning,) = describe(cluster.controller).warnings
    assert describe(cluster.controller).is_at_risk
    assert warning.startswith("topic __groups: replication factor 1 in a cluster of 3 brokers")
    assert warning.endswith("ringlog topic alter __groups --replication-factor 3")


def test_replicas_that_recover_automatically_get_no_warning() -> None:
    cluster = Replicated()
    cluster.kill(3)
    cluster._disks[3].fail(Call.WRITE, name="t-0/raft-log.new", code=errno.ENOSPC)
    cluster.start(3)
    cluster.advance(1_000)
    assert cluster.replica_status(1, 3) is ReplicaStatus.DOWN, (
        "the replica must be temporarily down"
    )
    assert not any("failed replica" in warning for warning in describe(cluster.bench(1)).warnings)


def test_every_broker_warns_about_a_broker_with_a_new_disk(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster = Replicated()
    body = m.CreateTopicRequest("u", 2, 3, {}, b"", 60_000)
    cluster.controller.send(m.ApiKey.CREATE_TOPIC, body)
    cluster.settle()
    cluster.kill(3)
    cluster.wipe(3)
    with caplog.at_level(logging.WARNING):
        cluster.start(3)
        cluster.bench(3).hold_flushes = True
        cluster.advance(3_000)
    for number in (1, 2, 3):
        found = describe(cluster.bench(number))
        (warning,) = found.warnings
        assert warning.startswith("broker 3 cannot vote in 3 partitions, for example t-0: ")
        assert warning.endswith(" all records, losing another broker stops them")
        assert found.troubles == []
    lines = [row.getMessage() for row in caplog.records if "non-voting" in row.getMessage()]
    assert len(lines) == 1, "one line for the broker, not one for each partition"
    assert lines[0].startswith("non-voting replicas: 3 (for example t-0)")
    cluster.kill(3)
    cluster.settle()
    assert not any("vote" in warning for warning in describe(cluster.bench(1)).warnings)


def test_five_replicas_with_one_non_voter_still_tolerate_a_failure() -> None:
    cluster = Replicated(5)
    cluster.kill(3)
    cluster.wipe(3)
    cluster.start(3)
    cluster.bench(3).hold_flushes = True
    cluster.advance(3_000)
    (warning,) = describe(cluster.bench(1)).warnings
    assert "broker 3 cannot vote in 1 partition," in warning
    assert warning.endswith(" all records, it tolerates one broker failure fewer")
    cluster.bench(3).hold_flushes = False
    cluster.advance(5_000)
    assert describe(cluster.bench(1)).warnings == []


def test_disconnected_leader_is_a_problem_even_if_registered() -> None:
    cluster = Replicated()
    cluster.cut_link(1, 2)
    cluster.settle()
    assert cluster.leader == 1
    found = describe(cluster.bench(2))
    reported = "led by broker 1, to which broker 2 has no connection"
    assert found.troubles == [c.TopicTrouble("t", 0, reported)]
    assert describe(cluster.bench(3)).troubles == []
    cluster = Replicated()
    cluster.bench(3).hold_calls = True  # or its vote would elect a successor at once
    cluster.kill(1, expired=False)
    cluster.settle()
    assert describe(cluster.bench(2)).troubles == [c.TopicTrouble("t", 0, reported)], "it is dead"


def test_standalone_broker_has_no_plans() -> None:
    with pytest.raises(NeedsCluster):
        Bench().request(m.ApiKey.LIST_PLANS, c.ListPlansRequest(1000), c.ListPlansResponse)


def test_registry_timeout_has_an_unknown_outcome() -> None:
    cluster = ClusterBench(2)
    bench = cluster.brokers[1]
    bench.hold_calls = True
    reply = bench.send(m.ApiKey.LIST_PLANS, c.ListPlansRequest(500))
    bench.advance(600)
    with pytest.raises(RequestTimedOut):
        reply.result(c.ListPlansResponse)
    bench.hold_calls = False
    bench.settle()  # the late result is dropped


def test_registry_can_reject_republish() -> None:
    cluster = ClusterBench(2)
    with pytest.raises(RegistryUnavailable):
        cluster.brokers[2].request(m.ApiKey.REPUBLISH, c.RepublishRequest(1000), m.Done)


def test_response_says_when_problems_are_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Replicated()
    cluster.cut_link(1, 2)
    cluster.settle()
    assert "troubles are told" not in str(describe(cluster.bench(2)).warnings)
    monkeypatch.setattr("ringlog.broker.handlers.admin.cluster.MAX_PROBLEMS", 0)
    assert describe(cluster.bench(2)).warnings[-1] == "0 of 1 troubles are told"


def test_response_says_when_moves_are_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = four_brokers()
    cluster.bench(4).hold_flushes = True
    apply(cluster, plan(cluster, "replace", 3, by=4))
    cluster.advance(2_000)
    monkeypatch.setattr("ringlog.broker.handlers.admin.cluster.MAX_MOVES", 1)
    assert "moves are told" not in str(describe(cluster.bench(2)).warnings)
    monkeypatch.setattr("ringlog.broker.handlers.admin.cluster.MAX_MOVES", 0)
    found = describe(cluster.bench(2))
    assert (found.moves, found.warnings[-1:]) == ([], ["0 of 1 moves are told"])
