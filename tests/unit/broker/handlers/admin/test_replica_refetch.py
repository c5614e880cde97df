"""RefetchReplica discards a log only if a majority has all records without it."""

import pytest

from ringlog.client.errors import InvalidRequest, NotLeader, PartitionDamaged, RequestTimedOut
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.cluster import DescribeClusterRequest, DescribeClusterResponse
from ringlog.client.protocol.replicas import RefetchReplicaRequest
from ringlog.storage.errors import DamagedState
from tests.faults.brokers import VALUES, Brokers, served
from tests.unit.broker.core_bench import FakeReply
from tests.unit.broker.replicated import Replicated


@pytest.fixture
def brokers() -> Brokers:
    return Brokers()


def asked(cluster: Replicated, number: int) -> FakeReply:
    """Send a request to the leader, without waiting for the response."""
    body = RefetchReplicaRequest("t", b"", 0, number, 10_000)
    return cluster.bench(cluster.leader).send(m.ApiKey.REFETCH_REPLICA, body)


def copies(brokers: Brokers) -> int:
    """Return the number of running brokers that have all of `VALUES` on disk."""
    slots = [b.core.partitions.topics["t"].slots[0].partition for b in brokers.brokers.values()]
    return sum(part is not None and part.log.written.offset >= len(VALUES) for part in slots)


def test_follower_is_discarded_and_re_replicated(brokers: Brokers) -> None:
    brokers.refetch(3)
    assert brokers.discarded_replicas(3) == 1, "the response follows the discard"
    brokers.until(lambda: brokers.is_caught_up(3))
    brokers.until(lambda: brokers.try_to_lead(3))
    assert served(brokers.bench(3)) == VALUES


def test_no_other_replica_is_discarded_during_a_refetch(brokers: Brokers) -> None:
    brokers.bench(3).hold_flushes = True
    brokers.refetch(3)
    with pytest.raises(InvalidRequest, match="no majority is known to hold all"):
        brokers.refetch(2)
    assert copies(brokers) >= 2
    brokers.bench(3).hold_flushes = False
    brokers.until(lambda: brokers.partition_on(3).log.written.offset == len(VALUES))
    brokers.refetch(2)
    assert (brokers.discarded_replicas(2), brokers.discarded_replicas(3)) == (1, 1)


@pytest.mark.parametrize("is_new", [False, True], ids=["a discarded log", "a new data directory"])
def test_replica_already_being_re_replicated_is_left_alone(brokers: Brokers, is_new: bool) -> None:
    if is_new:
        brokers.kill(3)
        brokers.wipe(3)
        brokers.start(3)
        brokers.settle()
    else:
        brokers.bench(3).hold_flushes = True
        brokers.refetch(3)
    renewed = brokers.discarded_replicas(3)
    reply = asked(brokers, 3)
    with pytest.raises(InvalidRequest, match="broker 3 is already re-replicating partition t-0"):
        reply.result(m.Done)
    assert brokers.discarded_replicas(3) == renewed


def test_down_or_failed_replica_is_rejected_at_once_with_the_cause(brokers: Brokers) -> None:
    brokers.kill(3)
    brokers.settle()
    with pytest.raises(InvalidRequest, match="broker 3 is down and cannot re-replicate"):
        asked(brokers, 3).result(m.Done)
    brokers.disk(3).directory().subdirectory("t-0").unlink("raft-state")
    brokers.start(3)
    brokers.advance(5_000)
    with pytest.raises(
        PartitionDamaged, match="broker 3 cannot re-replicate partition t-0"
    ) as refused:
        asked(brokers, 3).result(m.Done)
    assert "move its data directory away" in refused.value.hint


def test_concurrent_requests_run_one_after_the_other(brokers: Brokers) -> None:
    replies = [asked(brokers, number) for number in (2, 3)]
    fewest = len(brokers.brokers)
    while not all(reply.done for reply in replies):
        brokers.advance(1)
        fewest = min(fewest, copies(brokers))
    assert [reply.result(m.Done) for reply in replies] == [m.Done()] * 2
    assert fewest == 2


def test_one_of_the_last_two_copies_is_not_discarded(brokers: Brokers) -> None:
    brokers.kill(2)
    with pytest.raises(InvalidRequest, match="no majority is known to hold all"):
        brokers.refetch(3)
    assert copies(brokers) == 2


def test_nothing_is_discarded_without_a_leader(brokers: Brokers) -> None:
    for number in (1, 2):
        brokers.kill(number)
    body = RefetchReplicaRequest("t", b"", 0, 3, 10_000)
    reply = brokers.bench(3).send(m.ApiKey.REFETCH_REPLICA, body)
    with pytest.raises(NotLeader):
        reply.result(m.Done)
    assert copies(brokers) == 1


def test_leader_that_lost_its_log_must_catch_up_first(brokers: Brokers) -> None:
    """One of three replicas is damaged, and an operator asks to refetch the two good ones."""
    brokers.bench(1).hold_flushes = True
    brokers.partition_on(1).on_damaged(DamagedState("a bad sector", path="raft-log"))
    brokers.until(lambda: brokers.leaders() and brokers.leader != 1)
    with pytest.raises(InvalidRequest, match="no majority is known to hold all"):
        brokers.refetch(5 - brokers.leader)
    assert copies(brokers) >= 2


def test_refetch_of_the_leader_is_rejected(brokers: Brokers) -> None:
    with pytest.raises(InvalidRequest, match="first move leadership"):
        brokers.refetch(1)
    with pytest.raises(InvalidRequest, match="broker 7 holds no replica"):
        brokers.refetch(7)


@pytest.mark.parametrize("count", [1, 2])
def test_refetch_needs_at_least_three_replicas(count: int) -> None:
    cluster = Replicated(count)
    cluster.produce(b"precious")
    with pytest.raises(InvalidRequest, match=f"without broker {count}, no majority would have"):
        asked(cluster, count).result(m.Done)
    assert cluster.partition_on(count).log.end.offset == 1


def test_outcome_is_unknown_if_the_follower_does_not_respond(brokers: Brokers) -> None:
    reply = asked(brokers, 3)
    brokers.until(lambda: is_order_in_flight(brokers))
    brokers.cut_link(1, 3)
    brokers.cut_link(2, 3)
    brokers.until(lambda: reply.done)
    with pytest.raises(RequestTimedOut, match="has not responded yet"):
        reply.result(m.Done)


def is_order_in_flight(brokers: Brokers) -> bool:
    """Return True if the leader's discard order to broker 3 is in flight."""
    return brokers.partition_on(1).group.is_discarding("directory-uuid-3")


def reported_state(brokers: Brokers, number: int) -> tuple[str, list[str]]:
    """Return a replica's condition and the cluster warnings, as broker 3 reports them."""
    bench = brokers.bench(3)
    status = bench.request(
        m.ApiKey.DESCRIBE_CLUSTER, DescribeClusterRequest(), DescribeClusterResponse
    )
    conditions = bench.core.cluster.routing.conditions(brokers.topic(), 0, brokers.leader)
    return conditions[number - 1], status.warnings


@pytest.mark.parametrize("is_damaged", [False, True])
def test_replica_is_reported_while_it_is_re_replicated(
    brokers: Brokers, *, is_damaged: bool
) -> None:
    if is_damaged:
        brokers.kill(2)
        brokers.flip(2, "t-0/raft-log", 3)
        brokers.start(2)
    brokers.bench(2).hold_flushes = True
    if not is_damaged:
        brokers.refetch(2)
    brokers.advance(3_000)
    condition, warnings = reported_state(brokers, 2)
    assert condition == "being fetched anew"
    assert "broker 2 is re-replicating 1 partition, for example t-0" in warnings[0]
    brokers.bench(2).hold_flushes = False
    brokers.until(lambda: reported_state(brokers, 2) == ("following", []), 3_000)
