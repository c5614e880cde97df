"""The state that is gossiped for a replica in each phase of its life."""

import msgspec
import pytest

from ringlog.broker.cluster.local_topic import NO_EPOCH, LocalTopic
from ringlog.broker.peers.replica_states import ReplicaStatus
from ringlog.client.errors import Busy
from ringlog.registry.model import Assignment, TopicInfo, TopicState
from tests.unit.broker.replicated import UUID, Replicated

ROWS = (Assignment((7, 8), directories=("d7", "d8")), Assignment((8,)), Assignment((7,)))
TOPIC = TopicInfo("t", UUID, TopicState.ONLINE, {}, ROWS, 17)


def test_local_topic_lists_only_this_brokers_partitions() -> None:
    share = LocalTopic(TOPIC, 7, "d7")
    assert share.assigned_partitions() == [0, 2]
    slot = share.new_slot(0)
    assert (slot.replicas, slot.directories) == ((7, 8), ("d7", "d8"))
    assert str(slot.identity.topic_partition) == "t-0"


def test_assignment_without_directories_defaults_to_the_local_directory() -> None:
    assert LocalTopic(TOPIC, 7, "d7").new_slot(2).directories == ("d7",)


def test_unopened_replica_is_down_and_newly_created_replica_is_ready() -> None:
    share = LocalTopic(TOPIC, 7, "d7")
    slot = share.new_slot(0)
    row = share.replica_state(0, slot)
    assert (row.state, row.leader_epoch) == (ReplicaStatus.DOWN, NO_EPOCH)
    assert row.error is not None
    share.topic = msgspec.structs.replace(TOPIC, state=TopicState.CREATING)
    assert share.replica_state(0, slot).state is ReplicaStatus.READY


@pytest.mark.parametrize(
    ("life", "state"),
    [(TopicState.CREATING, ReplicaStatus.FAILED), (TopicState.ONLINE, ReplicaStatus.DOWN)],
)
def test_replica_is_failed_only_during_creation(life: TopicState, state: ReplicaStatus) -> None:
    share = LocalTopic(msgspec.structs.replace(TOPIC, state=life), 7, "d7")
    row = share.failed_state(0, Busy("no"))
    assert row.state is state
    assert row.error is not None


def test_leader_reports_its_term_and_follower_reports_following() -> None:
    cluster = Replicated()
    rows = {}
    for number, bench in cluster.brokers.items():
        (share,) = bench.core.cluster._lifecycle._local_topics.values()
        rows[number] = share.replica_state(0, share.slots[0])
    assert (rows[1].state, rows[1].leader_epoch) == (ReplicaStatus.LEADING, 1)
    assert (rows[2].state, rows[2].leader_epoch) == (ReplicaStatus.FOLLOWING, NO_EPOCH)


def test_a_new_topic_that_names_the_brokers_former_directory_fails() -> None:
    share = LocalTopic(msgspec.structs.replace(TOPIC, state=TopicState.CREATING), 7, "new")
    assert share.replica_state(0, share.new_slot(0)).state is ReplicaStatus.FAILED
    assert share.replica_state(2, share.new_slot(2)).state is ReplicaStatus.READY
