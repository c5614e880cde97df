"""What is announced of a partition, in each state it may be in."""

import msgspec
import pytest

from ringlog.broker.cluster.hosted_topic import NO_EPOCH, TopicShare
from ringlog.broker.peers.replica_states import HoldingState
from ringlog.client.errors import Busy
from ringlog.registry.model import Assignment, TopicInfo, TopicState
from tests.unit.broker.replicated import UUID, Replicated

ROWS = (Assignment((7, 8), directories=("d7", "d8")), Assignment((8,)), Assignment((7,)))
TOPIC = TopicInfo("t", UUID, TopicState.ONLINE, {}, ROWS, 17)


def test_a_share_is_of_one_broker() -> None:
    share = TopicShare(TOPIC, 7, "d7")
    assert share.numbers() == [0, 2]
    slot = share.slot(0)
    assert (slot.replicas, slot.directories) == ((7, 8), ("d7", "d8"))
    assert str(slot.identity.topic_partition) == "t-0"


def test_an_assignment_without_directories_is_of_this_one_alone() -> None:
    assert TopicShare(TOPIC, 7, "d7").slot(2).directories == ("d7",)


def test_what_was_not_opened_is_down_and_what_is_made_is_ready() -> None:
    share = TopicShare(TOPIC, 7, "d7")
    slot = share.slot(0)
    row = share.row(0, slot)
    assert (row.state, row.leader_epoch) == (HoldingState.DOWN, NO_EPOCH)
    assert row.error is not None
    share.topic = msgspec.structs.replace(TOPIC, state=TopicState.CREATING)
    assert share.row(0, slot).state is HoldingState.READY


@pytest.mark.parametrize(
    ("life", "state"),
    [(TopicState.CREATING, HoldingState.FAILED), (TopicState.ONLINE, HoldingState.DOWN)],
)
def test_what_failed_is_failed_only_while_it_is_made(life: TopicState, state: HoldingState) -> None:
    share = TopicShare(msgspec.structs.replace(TOPIC, state=life), 7, "d7")
    row = share.failed_row(0, Busy("no"))
    assert row.state is state
    assert row.error is not None


def test_a_leader_says_its_term_and_a_follower_that_it_follows() -> None:
    cluster = Replicated()
    rows = {}
    for number, bench in cluster.brokers.items():
        (share,) = bench.core.cluster._hosting._shares.values()
        rows[number] = share.row(0, share.slots[0])
    assert (rows[1].state, rows[1].leader_epoch) == (HoldingState.LEADING, 1)
    assert (rows[2].state, rows[2].leader_epoch) == (HoldingState.FOLLOWING, NO_EPOCH)
