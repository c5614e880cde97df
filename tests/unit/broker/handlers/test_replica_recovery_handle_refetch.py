"""A replica is given up on demand only where the others hold everything without it."""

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
    """A request to the leader, which is not answered yet."""
    body = RefetchReplicaRequest("t", b"", 0, number, 10_000)
    return cluster.bench(cluster.leader).send(m.ApiKey.REFETCH_REPLICA, body)


def copies(brokers: Brokers) -> int:
    """How many running brokers have all of `VALUES` on their disks."""
    slots = [b.core.partitions.topics["t"].slots[0].partition for b in brokers.brokers.values()]
    return sum(part is not None and part.log.written.offset >= len(VALUES) for part in slots)


def test_a_follower_is_given_up_and_fetched_anew(brokers: Brokers) -> None:
    brokers.refetch(3)
    assert brokers.renewed(3) == 1, "answered once it was given up"
    brokers.until(lambda: brokers.is_whole(3))
    brokers.until(lambda: brokers.leads(3))
    assert served(brokers.bench(3)) == VALUES


def test_while_one_is_fetched_anew_no_other_is_given_up(brokers: Brokers) -> None:
    brokers.bench(3).hold_flushes = True
    brokers.refetch(3)
    with pytest.raises(InvalidRequest, match="no majority is known to hold all"):
        brokers.refetch(2)
    assert copies(brokers) >= 2
    brokers.bench(3).hold_flushes = False
    brokers.until(lambda: brokers.part_of(3).log.written.offset == len(VALUES))
    brokers.refetch(2)
    assert (brokers.renewed(2), brokers.renewed(3)) == (1, 1)


@pytest.mark.parametrize("is_new", [False, True], ids=["a log given up", "a new data directory"])
def test_one_that_is_fetched_anew_already_is_left_alone(brokers: Brokers, is_new: bool) -> None:
    if is_new:
        brokers.kill(3)
        brokers.wipe(3)
        brokers.start(3)
        brokers.settle()
    else:
        brokers.bench(3).hold_flushes = True
        brokers.refetch(3)
    renewed = brokers.renewed(3)
    reply = asked(brokers, 3)
    with pytest.raises(InvalidRequest, match="broker 3 fetches partition t-0 anew already"):
        reply.result(m.Done)
    assert brokers.renewed(3) == renewed


def test_one_that_is_away_or_stays_out_is_refused_at_once_with_the_cause(brokers: Brokers) -> None:
    brokers.kill(3)
    brokers.settle()
    with pytest.raises(InvalidRequest, match="broker 3, which is to fetch partition t-0 anew, is"):
        asked(brokers, 3).result(m.Done)
    brokers.disk(3).directory().subdirectory("t-0").unlink("raft-state")
    brokers.start(3)
    brokers.advance(5_000)
    with pytest.raises(PartitionDamaged, match="broker 3 cannot fetch partition t-0") as refused:
        asked(brokers, 3).result(m.Done)
    assert "move its data directory away" in refused.value.hint


def test_of_two_requests_at_once_one_is_done_first(brokers: Brokers) -> None:
    replies = [asked(brokers, number) for number in (2, 3)]
    fewest = len(brokers.brokers)
    while not all(reply.done for reply in replies):
        brokers.advance(1)
        fewest = min(fewest, copies(brokers))
    assert [reply.result(m.Done) for reply in replies] == [m.Done()] * 2
    assert fewest == 2


def test_the_last_but_one_is_not_given_up(brokers: Brokers) -> None:
    brokers.kill(2)
    with pytest.raises(InvalidRequest, match="no majority is known to hold all"):
        brokers.refetch(3)
    assert copies(brokers) == 2


def test_without_a_leader_nothing_is_given_up(brokers: Brokers) -> None:
    for number in (1, 2):
        brokers.kill(number)
    body = RefetchReplicaRequest("t", b"", 0, 3, 10_000)
    reply = brokers.bench(3).send(m.ApiKey.REFETCH_REPLICA, body)
    with pytest.raises(NotLeader):
        reply.result(m.Done)
    assert copies(brokers) == 1


def test_a_leader_that_lost_its_log_has_to_have_it_back_first(brokers: Brokers) -> None:
    """Of three replicas one was damaged, and somebody has the two good ones fetched anew."""
    brokers.bench(1).hold_flushes = True
    brokers.part_of(1).on_damaged(DamagedState("a bad sector", path="raft-log"))
    brokers.until(lambda: brokers.leaders() and brokers.leader != 1)
    with pytest.raises(InvalidRequest, match="no majority is known to hold all"):
        brokers.refetch(5 - brokers.leader)
    assert copies(brokers) >= 2


def test_who_leads_is_refused(brokers: Brokers) -> None:
    with pytest.raises(InvalidRequest, match="hand over first"):
        brokers.refetch(1)
    with pytest.raises(InvalidRequest, match="broker 7 holds no replica"):
        brokers.refetch(7)


@pytest.mark.parametrize("count", [1, 2])
def test_with_fewer_than_three_replicas_none_is_given_up(count: int) -> None:
    cluster = Replicated(count)
    cluster.produce(b"precious")
    with pytest.raises(InvalidRequest, match=f"without broker {count} no majority would hold"):
        asked(cluster, count).result(m.Done)
    assert cluster.part_of(count).log.end.offset == 1


def test_who_was_told_and_is_not_heard_of_may_have_done_it(brokers: Brokers) -> None:
    reply = asked(brokers, 3)
    brokers.until(lambda: is_told(brokers))
    brokers.part(1, 3)
    brokers.part(2, 3)
    brokers.until(lambda: reply.done)
    with pytest.raises(RequestTimedOut, match="has not answered yet"):
        reply.result(m.Done)


def is_told(brokers: Brokers) -> bool:
    """Whether the leader has told broker 3, and the word is under way."""
    return brokers.part_of(1).group.is_given_up("directory-uuid-3")


def told_of(brokers: Brokers, number: int) -> tuple[str, list[str]]:
    """The condition of a replica, and the warnings of the cluster, as broker 3 tells them."""
    bench = brokers.bench(3)
    status = bench.ask(m.ApiKey.DESCRIBE_CLUSTER, DescribeClusterRequest(), DescribeClusterResponse)
    conditions = bench.core.cluster.routing.conditions(brokers.topic(), 0, brokers.leader)
    return conditions[number - 1], status.warnings


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_replica_is_told_of_while_it_is_fetched_anew(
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
    condition, warnings = told_of(brokers, 2)
    assert condition == "being fetched anew"
    assert "broker 2 fetches 1 partition anew, t-0 for one" in warnings[0]
    brokers.bench(2).hold_flushes = False
    brokers.until(lambda: told_of(brokers, 2) == ("following", []), 3_000)
