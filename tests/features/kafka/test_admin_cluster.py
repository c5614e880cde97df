"""Chosen replicas, reassignments and elections, sent to a broker that is not the controller."""

import contextlib
import os

import pytest

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import admin, core, replicas
from ringlog.client import Admin
from tests.features.kafka.clients import consume, produce
from tests.features.kafka.wire import KafkaBroker
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster


@pytest.fixture
def brokers(tmp_path, zookeeper):
    settings = {
        "zookeeper": zookeeper.hosts,
        "moves_at_once": 1,
        "replica_copy_bytes_per_second": 64 << 10,
        "leader_balance_interval_ms": 600_000,
    }
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(KafkaBroker(tmp_path / str(n), broker_id=n, **settings))
            for n in (1, 2, 3)
        ]


def placement(wire):
    """Return the leader and the replicas of each partition of `t`."""
    topics = wire.ask(core.MetadataRequest(None), core.MetadataResponse).topics
    return [(row.leader_id, row.replica_nodes) for topic in topics for row in topic.partitions]


def create(wire, *rows):
    chosen = [admin.CreatableReplicaAssignment(*row) for row in enumerate(rows)]
    request = admin.CreateTopicsRequest([admin.CreatableTopic("t", -1, -1, chosen)])
    return wire.ask(request, admin.CreateTopicsResponse).topics[0].error_code


def move(wire, targets):
    rows = [replicas.ReassignablePartition(*row) for row in targets.items()]
    request = replicas.AlterPartitionReassignmentsRequest(
        topics=[replicas.ReassignableTopic("t", rows)]
    )
    (topic,) = wire.ask(request, replicas.AlterPartitionReassignmentsResponse).responses
    return {row.partition_index: row.error_code for row in topic.partitions}


def moving(wire):
    request = replicas.ListPartitionReassignmentsRequest()
    topics = wire.ask(request, replicas.ListPartitionReassignmentsResponse).topics
    rows = [row for topic in topics for row in topic.partitions]
    return {row.partition_index: (row.adding_replicas, row.removing_replicas) for row in rows}


def test_replicas_are_chosen_moved_and_elected(brokers):
    def elect():
        request = replicas.ElectLeadersRequest(0, [replicas.TopicPartitions("t", [1])])
        (topic,) = wire.ask(request, replicas.ElectLeadersResponse).replica_election_results
        return topic.partition_result[0].error_code

    with brokers[2].wire() as wire, Admin(brokers[0].address) as native:
        for bad in ([[1, 1]], [[1, 9]], [[1, 2], [3]]):
            assert create(wire, *bad) == Code.INVALID_REPLICA_ASSIGNMENT
        assert create(wire, [2, 1]) == 0
        growth = admin.CreatePartitionsTopic("t", 2, [admin.CreatePartitionsAssignment([3, 2])])
        grown = wire.ask(admin.CreatePartitionsRequest([growth]), admin.CreatePartitionsResponse)
        assert grown.results[0].error_code == 0
        until(lambda: [row for _, row in placement(wire)] == [[2, 1], [3, 2]])
        produce(brokers[0].kafka, [{"partition": 0, "value": b"kept"}])

        assert move(wire, {0: [1, 1], 1: [1, 9], 5: [1, 2]}) == {0: 39, 1: 39, 5: 3}
        assert move(wire, {0: [3, 1], 1: [2, 3]}) == {0: 0, 1: 0}
        until(lambda: [row for _, row in placement(wire)] == [[3, 1], [2, 3]] and not moving(wire))
        assert [one.value() for one in consume(brokers[0].kafka, 1)] == [b"kept"]

        native.transfer_leader("t", 1, 3)
        until(lambda: elect() == 0 or placement(wire)[1][0] == 2)
        until(lambda: elect() == Code.ELECTION_NOT_NEEDED and placement(wire)[1][0] == 2)

        until(lambda: not native.list_plans()[0].is_under_way)
        assert move(wire, {0: [1]}) == {0: 0}
        until(lambda: placement(wire)[0] == (1, [1]) and not moving(wire))
        assert [one.value() for one in consume(brokers[0].kafka, 1)] == [b"kept"]


def test_a_reassignment_is_cancelled_only_as_a_whole(brokers):
    with brokers[2].wire() as wire:
        assert create(wire, [1], [1], [1]) == 0
        rows = [{"partition": 0, "value": os.urandom(100_000)} for _ in range(80)]
        produce(brokers[0].kafka, rows)  # copying these would take two minutes
        until(lambda: len(placement(wire)) == 3)
        assert move(wire, {0: [2], 1: [1, 3]}) == {0: 0, 1: 0}
        assert moving(wire) == {0: ([2], [1]), 1: ([3], [])}
        assert move(wire, {0: [2], 2: [3]}) == {0: 0, 2: Code.REASSIGNMENT_IN_PROGRESS}
        assert move(wire, {0: None}) == {0: Code.INVALID_REQUEST}
        assert move(wire, dict.fromkeys(range(3))) == {
            0: 0,
            1: 0,
            2: Code.NO_REASSIGNMENT_IN_PROGRESS,
        }
        until(lambda: not moving(wire))
        assert [row for _, row in placement(wire)] == [[1]] * 3
