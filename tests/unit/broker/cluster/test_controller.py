"""Creating, deleting, growing and altering topics in a cluster, including broker failures."""

import errno
from collections.abc import Sequence

import pytest

from ringlog.client.errors import (
    DiskFull,
    LeaderNotAvailable,
    NotController,
    NotLeader,
    RegistryUnavailable,
    RequestTimedOut,
    UnknownTopic,
)
from ringlog.client.protocol import messages as m
from ringlog.registry.model import TopicState
from ringlog.registry.placement.assign import place, with_directories
from ringlog.tools.simulator.disk.files import Call
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import Bench, FakeReply, batch

REQUEST_ID = bytes(range(16))


def send_create(
    bench: Bench,
    name: str = "t",
    partitions: int = 6,
    request_id: bytes = REQUEST_ID,
    factor: int = 1,
) -> FakeReply:
    body = m.CreateTopicRequest(name, partitions, factor, {}, request_id, 60_000)
    return bench.send(m.ApiKey.CREATE_TOPIC, body)


def create(cluster: ClusterBench, name: str = "t", partitions: int = 6, factor: int = 1) -> bytes:
    reply = send_create(cluster.controller, name, partitions, b"", factor)
    cluster.settle()
    return reply.result(m.CreateTopicResponse).topic_uuid


def send_delete(bench: Bench, name: str = "t") -> FakeReply:
    return bench.send(m.ApiKey.DELETE_TOPIC, m.DeleteTopicRequest(name, b"", 60_000))


def delete(cluster: ClusterBench, name: str = "t") -> None:
    reply = send_delete(cluster.controller, name)
    cluster.settle()
    reply.result(m.Done)


def metadata(bench: Bench, name: str = "t") -> m.TopicMetadata:
    body = m.MetadataRequest([name])
    return bench.request(m.ApiKey.METADATA, body, m.MetadataResponse).topics[0]


def directories(bench: Bench) -> set[str]:
    names: Sequence[str] = bench.disk.directory().names()
    return {name for name in names if "-" in name and name != "durable-marks"}


def state_of(cluster: ClusterBench, name: str = "t") -> str:
    return str(cluster.topic(name).state)


def test_each_broker_serves_its_partitions_and_names_the_other_leaders() -> None:
    cluster = ClusterBench(3)
    create(cluster)
    owners = [row.replicas[0] for row in cluster.topic().partitions]
    assert set(owners) == {1, 2, 3}
    for bench in cluster.brokers.values():
        rows = metadata(bench).partitions
        assert [row.leader for row in rows] == owners
        assert all(row.leader_epoch >= 1 for row in rows)
    for number, bench in cluster.brokers.items():
        held = {f"t-{p}" for p, owner in enumerate(owners) if owner == number}
        assert directories(bench) == held


def test_request_to_the_wrong_broker_is_redirected() -> None:
    cluster = ClusterBench(3)
    create(cluster)
    owner = cluster.owner()
    for number, bench in cluster.brokers.items():
        if number == owner:
            assert bench.produce(batch()) == [0]
            continue
        with pytest.raises(NotLeader) as caught:
            bench.produce(batch())
        assert (caught.value.broker_id, caught.value.endpoint) == (owner, f"b{owner}:5555")
        assert caught.value.leader_epoch == 1
        with pytest.raises(NotLeader, match=f"broker {owner} at b{owner}:5555"):
            bench.fetch()


CHANGES = [
    (m.ApiKey.CREATE_TOPIC, m.CreateTopicRequest("u", 1, -1, {}, b"", 1000)),
    (m.ApiKey.DELETE_TOPIC, m.DeleteTopicRequest("t", b"", 1000)),
    (m.ApiKey.ALTER_TOPIC, m.AlterTopicRequest("t", {"retention.ms": "5000"}, 1000)),
    (m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest("t", 9, 1000)),
]


@pytest.mark.parametrize(("key", "body"), CHANGES)
def test_only_the_controller_changes_topics_and_others_redirect_to_it(
    key: m.ApiKey, body: m.Message
) -> None:
    cluster = ClusterBench(2)
    create(cluster)
    reply = cluster.brokers[2].send(key, body)
    cluster.settle()
    assert isinstance(reply.error, NotController)
    assert (reply.error.broker_id, reply.error.endpoint) == (1, "b1:5555")


def test_topic_is_online_only_after_every_replica_is_durable() -> None:
    cluster = ClusterBench(3)
    slow = cluster.brokers[2]
    slow.hold_flushes = True
    reply = send_create(cluster.controller)
    cluster.settle()
    assert state_of(cluster) == "creating"
    assert not reply.done
    assert metadata(cluster.brokers[3]).error is not None
    slow.hold_flushes = False
    cluster.settle()
    assert state_of(cluster) == "online"
    assert reply.done


def test_every_broker_knows_a_topic_when_create_returns() -> None:
    cluster = ClusterBench(3)
    cluster.registries[3].is_lazy = True
    reply = send_create(cluster.controller)
    cluster.settle()
    cluster.registries[3].catch_up()  # creating
    cluster.settle()
    assert cluster.topic().state is TopicState.ONLINE
    assert reply.body is None
    cluster.registries[3].catch_up()  # online
    cluster.settle()
    reply.result(m.CreateTopicResponse)
    assert metadata(cluster.brokers[3]).error is None


def test_lagging_broker_delays_the_response_only_briefly() -> None:
    cluster = ClusterBench(3)
    cluster.registries[3].is_lazy = True
    reply = send_create(cluster.controller)
    cluster.settle()
    cluster.registries[3].catch_up()  # sees only the creating state
    cluster.settle()
    assert not reply.done
    cluster.advance(3000)
    reply.result(m.CreateTopicResponse)


def test_create_that_fails_on_one_replica_is_rolled_back_everywhere() -> None:
    cluster = ClusterBench(3)
    cluster.brokers[2].disk.fail(Call.CREATE, name="partition.json", code=errno.ENOSPC)
    with pytest.raises(DiskFull):
        create(cluster)
    assert cluster.shared.state.topics == {}
    assert cluster.shared.state.deleted == {}
    assert all(directories(bench) == set() for bench in cluster.brokers.values())
    create(cluster)


def test_new_controller_finishes_a_pending_operation() -> None:
    cluster = ClusterBench(3)
    cluster.brokers[3].hold_calls = True
    reply = send_create(cluster.controller)
    cluster.settle()
    assert cluster.topic().state is TopicState.CREATING
    cluster.elect(2)
    cluster.settle()
    with pytest.raises(RequestTimedOut):
        reply.result(m.CreateTopicResponse)
    again = send_create(cluster.controller)
    cluster.brokers[3].hold_calls = False
    cluster.settle()
    assert again.result(m.CreateTopicResponse).topic_uuid == cluster.topic().topic_uuid
    assert len(cluster.shared.state.topics) == 1


def test_create_is_rolled_back_when_an_assigned_broker_dies() -> None:
    cluster = ClusterBench(3)
    cluster.brokers[3].hold_calls = True
    reply = send_create(cluster.controller)
    cluster.settle()
    cluster.kill(3, expired=False)
    cluster.settle()
    assert cluster.topic().state is TopicState.CREATING  # still registered, so maybe alive
    first = cluster.topic().topic_uuid
    cluster.expire(3)
    cluster.settle()
    with pytest.raises(LeaderNotAvailable, match="was assigned to broker 3, which has gone down"):
        reply.result(m.CreateTopicResponse)
    assert cluster.shared.state.topics == {}
    again = send_create(cluster.controller)
    cluster.settle()
    assert again.result(m.CreateTopicResponse).topic_uuid != first
    assert {row.replicas for row in cluster.topic().partitions} == {(1,), (2,)}
    cluster.start(3)
    cluster.advance(1000)
    assert cluster.shared.state.deleted == {}
    assert directories(cluster.brokers[3]) == set()


def test_partitions_added_on_a_dead_broker_are_created_when_it_returns() -> None:
    cluster = ClusterBench(3)
    create(cluster, partitions=2)
    cluster.brokers[3].hold_calls = True
    reply = cluster.controller.send(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest("t", 9, 60_000))
    cluster.settle()
    cluster.kill(3)
    cluster.settle()
    with pytest.raises(RequestTimedOut, match="was assigned to broker 3"):
        reply.result(m.Done)
    cluster.start(3)
    cluster.advance(1000)
    assert len(metadata(cluster.controller).partitions) == 9
    assert not any(row.creating for row in cluster.topic().partitions)


def test_dead_leader_is_reported_and_other_partitions_continue() -> None:
    cluster = ClusterBench(3)
    create(cluster)
    dead = next(n for n in (2, 3))
    cluster.kill(dead)
    cluster.settle()
    for bench in cluster.brokers.values():
        for number, row in enumerate(metadata(bench).partitions):
            if cluster.owner(partition=number) == dead:
                assert row.leader == -1
                assert (
                    row.leader_epoch == 1
                )  # the last epoch, so clients do not discard it as stale
                assert row.error is not None
                assert f"broker {dead} (not there)" in row.error.cause
                with pytest.raises(LeaderNotAvailable):
                    bench.produce(batch(), partition=number)
            else:
                owner = cluster.brokers[row.leader]
                owner.produce(batch(), partition=number)
                assert owner.fetch(partition=number)
    cluster.start(dead)
    cluster.advance(1000)
    rows = metadata(cluster.controller).partitions
    assert all(row.leader == cluster.owner(partition=n) for n, row in enumerate(rows))


def test_registered_broker_without_a_gossip_connection_is_still_the_leader() -> None:
    cluster = ClusterBench(3)
    create(cluster)
    cluster.cut_link(1, 2)
    cluster.settle()
    rows = metadata(cluster.brokers[1]).partitions
    assert [row.leader for row in rows] == [row.replicas[0] for row in cluster.topic().partitions]


def test_topic_is_deleted_without_a_dead_broker_which_cleans_up_later() -> None:
    cluster = ClusterBench(3)
    old = create(cluster)
    held = directories(cluster.brokers[3])
    assert held
    cluster.kill(3)
    cluster.settle()
    delete(cluster)
    assert cluster.shared.state.topics == {}
    assert cluster.shared.state.deleted[old.hex()].pending == (3,)
    new = create(cluster, partitions=2)
    assert new != old
    cluster.start(3)
    cluster.advance(1000)
    assert cluster.shared.state.deleted == {}
    assert directories(cluster.brokers[3]) & held == set()
    with pytest.raises(NotLeader):
        cluster.brokers[3].fetch()


def test_recreated_topic_gets_new_partitions_on_a_broker_that_missed_the_delete() -> None:
    cluster = ClusterBench(2)
    create(cluster, partitions=2)
    victim = cluster.owner()
    survivor = 3 - victim
    cluster.brokers[victim].produce(batch(b"old"))
    cluster.registries[victim].is_lazy = True  # alive, but sees no registry changes
    cluster.cut_link(1, 2)
    cluster.expire(victim)
    cluster.settle()
    cluster.elect(survivor)
    cluster.settle()
    delete(cluster)
    assert cluster.shared.state.deleted
    info = cluster.registries[survivor].membership().brokers[0]
    cluster.shared.brokers[victim] = cluster.shared.brokers.get(
        victim, info.__class__(victim, f"b{victim}:5555", peer_endpoint=f"b{victim}:5556")
    )
    cluster.registries[survivor].catch_up()
    cluster.settle()
    reply = send_create(cluster.controller, partitions=4)
    cluster.settle()
    assert not reply.done
    cluster.registries[victim].is_lazy = False
    cluster.restore_link(1, 2)
    cluster.registries[victim].catch_up()
    cluster.settle()
    cluster.advance(10_000)
    reply.result(m.CreateTopicResponse)
    for number in range(4):
        owner = cluster.brokers[cluster.owner(partition=number)]
        assert owner.fetch(partition=number) == []
    assert cluster.shared.state.deleted == {}


def test_topic_missing_from_the_registry_is_still_served() -> None:
    cluster = ClusterBench(2)
    create(cluster)
    owner = cluster.brokers[cluster.owner()]
    owner.produce(batch(b"kept"))
    before = {number: directories(bench) for number, bench in cluster.brokers.items()}
    cluster.shared.state = type(cluster.shared.state)(version=99)
    for registry in cluster.registries.values():
        registry.catch_up()
    cluster.settle()
    assert owner.fetch() == [0]
    assert {number: directories(bench) for number, bench in cluster.brokers.items()} == before


def test_every_broker_has_applied_the_settings_when_alter_returns() -> None:
    cluster = ClusterBench(3)
    create(cluster)
    body = m.AlterTopicRequest("t", {"retention.ms": "5000"}, 60_000)
    reply = cluster.controller.send(m.ApiKey.ALTER_TOPIC, body)
    cluster.settle()
    reply.result(m.Done)
    for bench in cluster.brokers.values():
        assert bench.core.partitions.topics["t"].settings.values["retention.ms"] == "5000"


def test_added_partitions_use_all_brokers_and_existing_ones_stay() -> None:
    cluster = ClusterBench(3)
    create(cluster, partitions=2)
    before = cluster.topic().partitions
    body = m.AddPartitionsRequest("t", 9, 60_000)
    reply = cluster.controller.send(m.ApiKey.ADD_PARTITIONS, body)
    cluster.settle()
    reply.result(m.Done)
    after = cluster.topic().partitions
    assert after[:2] == before
    brokers = cluster.registries[1].membership().brokers
    # The assignment continues from the existing partitions.
    assert after[2:] == with_directories(place("t", 7, 1, brokers, before), brokers)
    assert not any(row.creating for row in after)
    assert {row.replicas[0] for row in after} == {1, 2, 3}
    for number, row in enumerate(after):
        assert cluster.brokers[row.replicas[0]].produce(batch(), partition=number) == [0]


def test_without_the_registry_records_flow_and_admin_requests_say_why_they_fail() -> None:
    cluster = ClusterBench(2)
    create(cluster)
    for registry in cluster.registries.values():
        registry.is_disconnected = True
        registry.catch_up()
    cluster.settle()
    owner = cluster.brokers[cluster.owner()]
    assert owner.produce(batch()) == [0]
    assert owner.fetch() == [0]
    with pytest.raises(RegistryUnavailable, match="ZooKeeper is away"):
        create(cluster, "u")
    with pytest.raises(RegistryUnavailable):
        delete(cluster)
    assert metadata(cluster.brokers[2]).error is None


def test_without_the_registry_a_dead_leader_is_detected_by_its_connections() -> None:
    cluster = ClusterBench(3)
    create(cluster)
    for registry in cluster.registries.values():
        registry.is_disconnected = True
        registry.catch_up()
    cluster.settle()
    cluster.kill(3, expired=False)
    cluster.settle()
    rows = metadata(cluster.brokers[1]).partitions
    dead = [n for n, row in enumerate(cluster.topic().partitions) if row.replicas == (3,)]
    assert dead
    assert all(rows[n].leader == -1 for n in dead)


def test_topics_are_auto_created_through_any_broker() -> None:
    cluster = ClusterBench(3, auto_create_topics=True, default_partitions=3)
    bench = cluster.brokers[3]
    reply = bench.send(m.ApiKey.METADATA, m.MetadataRequest(["wished"]))
    cluster.settle()
    answer = reply.result(m.MetadataResponse).topics[0]
    assert answer.error is None
    assert len(answer.partitions) == 3
    assert cluster.topic("wished").state is TopicState.ONLINE


def test_deleting_an_unknown_topic_is_rejected() -> None:
    cluster = ClusterBench(2)
    with pytest.raises(UnknownTopic):
        delete(cluster)
