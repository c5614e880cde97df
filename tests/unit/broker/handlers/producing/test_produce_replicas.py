"""Produce on replicated partitions: what each `acks` level waits for, and leader changes."""

import pytest

from ringlog.client.errors import BrokerError, NotLeader, RequestTimedOut, error_from
from ringlog.client.protocol import messages as m
from tests.unit.broker.core_bench import FakeReply, batch, ok
from tests.unit.broker.replicated import Replicated


@pytest.fixture
def cluster() -> Replicated:
    """Return a cluster in which broker 1 leads."""
    return Replicated()


def offset_of(reply: FakeReply) -> int:
    (row,) = reply.result(m.ProduceResponse).results
    return ok(row).base_offset


def refused(reply: FakeReply) -> BrokerError:
    (row,) = reply.result(m.ProduceResponse).results
    assert row.error is not None
    return error_from(row.error)


def numbered(sequence: int, value: bytes = b"v") -> bytes:
    return batch(value, producer_id=5, producer_epoch=0, base_sequence=sequence)


def hold(cluster: Replicated, *numbers: int, held: bool = True) -> None:
    for number in numbers:
        cluster.bench(number).hold_flushes = held
    cluster.settle()


def cut_off(cluster: Replicated, number: int) -> None:
    for other in cluster.brokers:
        if other != number:
            cluster.cut_link(number, other)


def test_acks_1_waits_for_the_leader_and_acks_all_for_a_majority(cluster: Replicated) -> None:
    hold(cluster, 2, 3)
    one = cluster.bench(1).send_produce(batch(b"a"), acks=1)
    every = cluster.bench(1).send_produce(batch(b"b"), acks=-1)
    cluster.settle()
    assert offset_of(one) == 0
    assert not every.done
    assert cluster.partition_on(1).high_watermark == 0, "acknowledged but not yet readable"
    hold(cluster, 3, held=False)
    assert offset_of(every) == 1


def test_acks_1_is_not_answered_before_the_leader_has_flushed(cluster: Replicated) -> None:
    hold(cluster, 1)
    reply = cluster.bench(1).send_produce(batch(b"a"), acks=1)
    cluster.settle()
    assert not reply.done, "a majority has it, but acks=1 waits for the leader"
    hold(cluster, 1, held=False)
    assert offset_of(reply) == 0


def test_duplicate_waits_for_its_original_according_to_its_own_acks(
    cluster: Replicated,
) -> None:
    hold(cluster, 1, 2, 3)
    first = cluster.bench(1).send_produce(numbered(0), acks=-1)
    alone = cluster.bench(1).send_produce(numbered(0), acks=1)
    every = cluster.bench(1).send_produce(numbered(0), acks=-1)
    cluster.settle()
    assert [reply.done for reply in (first, alone, every)] == [False] * 3
    hold(cluster, 1, held=False)
    assert [reply.done for reply in (first, alone, every)] == [False, True, False]
    assert offset_of(cluster.bench(1).send_produce(numbered(0), acks=1)) == 0, "stored already"
    hold(cluster, 2, 3, held=False)
    assert offset_of(first) == offset_of(alone) == offset_of(every) == 0
    assert cluster.partition_on(1).log.end.offset == 1
    assert offset_of(cluster.bench(1).send_produce(numbered(0), acks=-1)) == 0, "committed already"


@pytest.mark.parametrize("acks", [-1, 1])
def test_outcome_is_unknown_when_the_leader_is_replaced(cluster: Replicated, acks: int) -> None:
    hold(cluster, 1)
    cut_off(cluster, 1)
    reply = cluster.bench(1).send_produce(batch(b"lost"), acks=acks, timeout_ms=60_000)
    cluster.until(lambda: reply.done)
    error = refused(reply)
    assert isinstance(error, RequestTimedOut)
    assert "unknown" in error.cause
    assert cluster.bench(1).core.metrics.produce_timeouts == 0, "no deadline has passed"


def test_outcome_of_an_uncommitted_batch_is_unknown_at_shutdown(cluster: Replicated) -> None:
    # The error must not say that nothing was stored, because the next leader may have the batch.
    hold(cluster, 2, 3)
    reply = cluster.bench(1).send_produce(batch(b"a"), timeout_ms=600_000)
    cluster.settle()
    cut_off(cluster, 1)
    stopped: list[bool] = []
    cluster.bench(1).core.stop(lambda: stopped.append(True))
    cluster.until(lambda: stopped)
    assert isinstance(refused(reply), RequestTimedOut)


def test_batch_retried_on_the_next_leader_is_stored_once(cluster: Replicated) -> None:
    cluster.produce(b"before")
    hold(cluster, 1, 2)  # only one follower flushes it, which is no majority
    lost = cluster.bench(1).send_produce(numbered(0, b"x"), timeout_ms=60_000)
    cluster.settle()
    assert not lost.done
    assert cluster.partition_on(3).log.durable.offset == 2
    hold(cluster, 2, held=False)
    cluster.kill(1, expired=False)
    cluster.until(lambda: cluster.leaders() and cluster.partition_on(cluster.leader).is_ready)
    leader = cluster.leader
    held_before = cluster.partition_on(leader).log.end.offset
    again = cluster.bench(leader).send_produce(numbered(0, b"x"), numbered(1, b"y"))
    cluster.settle()
    rows = again.result(m.ProduceResponse).results
    assert [ok(row).base_offset for row in rows] == [1, 2]
    assert cluster.partition_on(leader).log.end.offset == 3
    assert held_before == 2, "the next leader had it and detected the duplicate"


def test_batch_missing_on_the_next_leader_is_stored_by_a_retry(
    cluster: Replicated,
) -> None:
    cluster.produce(b"before")
    cut_off(cluster, 1)
    lost = cluster.bench(1).send_produce(numbered(0), acks=1)
    cluster.settle()
    assert offset_of(lost) == 1, "the leader alone has acknowledged it"
    cluster.until(lambda: len(cluster.leaders()) == 1 and cluster.leader != 1)
    cluster.until(lambda: cluster.partition_on(cluster.leader).is_ready)
    leader = cluster.bench(cluster.leader)
    assert leader.fetch(1) == [], "the acks=1 record was lost with its leader"
    again = leader.send_produce(numbered(0))
    cluster.settle()
    assert offset_of(again) == 1
    for number in (2, 3):
        cluster.restore_link(1, number)
    cluster.until(lambda: cluster.partition_on(1).high_watermark == 2)
    assert cluster.partition_on(1).log.end.offset == 2, "truncated where the logs diverge"


def test_acks_0_on_a_follower_is_rejected(cluster: Replicated) -> None:
    reply = cluster.bench(2).send_produce(batch(), acks=0)
    cluster.settle()
    (result,) = reply.result(m.ProduceResponse).results
    assert result.error is not None
    assert (result.error.code, result.error.broker_id) == (NotLeader.error_code, 1)
    assert cluster.bench(2).core.metrics.refused_batches == 1
    assert cluster.partition_on(1).log.end.offset == 0


def test_leader_rejects_batches_during_a_transfer(cluster: Replicated) -> None:
    hold(cluster, 3)
    cluster.produce(b"a")
    cluster.partition_on(1).group.transfer("directory-uuid-3")  # waits until 3 has flushed
    reply = cluster.bench(1).send_produce(batch(b"b"))
    cluster.until(lambda: reply.done, 500)
    assert isinstance(refused(reply), NotLeader)
