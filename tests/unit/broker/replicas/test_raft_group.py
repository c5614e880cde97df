"""Leadership, acknowledgements and reads of a partition replicated across brokers."""

import pytest

from ringlog.broker.config.topic import parse_settings
from ringlog.broker.peers.replica_states import ReplicaStatus
from ringlog.broker.replicas import term_saver
from ringlog.broker.replicas.raft_group import HANDOVER_WAIT_MS
from ringlog.client.errors import (
    BrokerError,
    Busy,
    LeaderNotAvailable,
    NotLeader,
    OffsetNotAvailable,
    RequestTimedOut,
    error_from,
)
from ringlog.client.protocol import messages as m
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.unit.broker.core_bench import NOW_MS, FakeReply, batch, ok
from tests.unit.broker.replicated import UUID, Replicated, Waiter


@pytest.fixture
def cluster() -> Replicated:
    return Replicated()


def refused(reply: FakeReply) -> BrokerError:
    """Return the error of the response's only result."""
    (row,) = reply.result(m.ProduceResponse).results
    assert row.error is not None
    return error_from(row.error)


def test_preferred_broker_leads_a_new_partition_immediately() -> None:
    cluster = Replicated()
    assert cluster.leaders() == [1]
    assert cluster.partition_on(1).leader_epoch == 1
    assert [cluster.replica_status(2, n) for n in (1, 2, 3)] == [
        ReplicaStatus.LEADING, ReplicaStatus.FOLLOWING, ReplicaStatus.FOLLOWING,
    ]  # fmt: skip


def test_batch_is_acknowledged_once_a_majority_has_flushed_it(cluster: Replicated) -> None:
    for number in (2, 3):
        cluster.bench(number).hold_flushes = True
    reply = cluster.bench(1).send_produce(batch(b"a"))
    cluster.settle()
    assert not reply.done
    cluster.bench(3).hold_flushes = False
    cluster.settle()
    assert [ok(row).base_offset for row in reply.result(m.ProduceResponse).results] == [0]
    assert cluster.partition_on(2).log.end.offset == 1  # appended but not flushed


def test_only_the_leader_serves_and_followers_redirect_to_it(cluster: Replicated) -> None:
    cluster.produce(b"a")
    error = refused(_produce_at(cluster, 2))
    assert isinstance(error, NotLeader)
    assert (error.broker_id, error.endpoint) == (1, "b1:5555")
    with pytest.raises(NotLeader):
        cluster.bench(3).fetch(0)
    assert cluster.bench(1).fetch(0) == [0]


def test_failover_loses_no_acknowledged_record(
    cluster: Replicated,
) -> None:
    assert cluster.produce(b"a", b"b") == [0, 1]
    cluster.kill(1, expired=False)
    cluster.until(
        lambda: cluster.leaders() and cluster.partition_on(cluster.leader).is_ready, 3_000
    )
    assert cluster.produce(b"c") == [2]
    assert cluster.bench(cluster.leader).fetch(0) == [0, 1, 2]
    cluster.start(1)
    cluster.until(lambda: cluster.partition_on(1).high_watermark == 3)
    assert cluster.partition_on(1).log.end.offset == 3


def test_produce_on_an_isolated_leader_has_an_unknown_outcome(cluster: Replicated) -> None:
    cluster.cut_link(1, 2)
    cluster.cut_link(1, 3)
    reply = cluster.bench(1).send_produce(batch(b"lost"), timeout_ms=60_000)
    cluster.until(lambda: len(cluster.leaders()) == 1 and cluster.leader != 1)
    assert isinstance(refused(reply), RequestTimedOut)
    assert cluster.produce(b"kept") == [0]
    cluster.restore_link(1, 2)
    cluster.restore_link(1, 3)
    cluster.until(lambda: cluster.partition_on(1).high_watermark == 1)
    assert _bytes_at(cluster, 1) == _bytes_at(cluster, cluster.leader)


def test_without_a_majority_nothing_is_acknowledged_and_missing_brokers_are_named(
    cluster: Replicated,
) -> None:
    cluster.kill(2)
    cluster.kill(3)
    cluster.advance(5_000)
    assert cluster.leaders() == []
    error = refused(_produce_at(cluster, 1))
    assert isinstance(error, LeaderNotAvailable)
    assert "broker 2 (not there)" in error.cause


def test_fetch_waits_for_uncommitted_records(cluster: Replicated) -> None:
    for number in (2, 3):
        cluster.bench(number).hold_flushes = True
    cluster.bench(1).send_produce(batch(b"a"))
    fetch = cluster.bench(1).send_fetch(0, max_wait_ms=30_000)
    cluster.settle()
    assert not fetch.done
    cluster.bench(2).hold_flushes = False
    cluster.settle()
    assert fetch.done


def test_nothing_is_read_before_the_term_start_entry_commits(cluster: Replicated) -> None:
    cluster.produce(b"a")
    for number in (2, 3):
        cluster.bench(number).hold_flushes = True
    cluster.kill(1)
    cluster.until(cluster.leaders)
    leader = cluster.leader
    with pytest.raises(OffsetNotAvailable):
        cluster.bench(leader).fetch(0)
    # Records are already accepted. They commit after the term-start entry.
    reply = cluster.bench(leader).send_produce(batch(b"b"))
    for number in (2, 3):
        cluster.bench(number).hold_flushes = False
    cluster.settle()
    assert [ok(row).base_offset for row in reply.result(m.ProduceResponse).results] == [1]
    assert cluster.bench(leader).fetch(0) == [0, 1]


def test_waiting_fetch_is_redirected_to_the_next_leader(cluster: Replicated) -> None:
    fetch = cluster.bench(1).send_fetch(0, max_wait_ms=600_000)
    cluster.partition_on(1).group.transfer("directory-uuid-2")
    cluster.until(lambda: fetch.done, 2_000)
    error = fetch.result(m.FetchResponse).results[0].error
    assert error is not None
    assert (error.broker_id, error.endpoint) == (2, "b2:5555")


def test_leadership_transfer_needs_no_timeout(cluster: Replicated) -> None:
    cluster.produce(b"a")
    cluster.partition_on(1).group.transfer("directory-uuid-3")
    cluster.settle()  # no time passes
    assert cluster.leader == 3
    assert cluster.produce(b"b") == [1]
    with pytest.raises(Busy):
        cluster.partition_on(3).group.transfer("directory-uuid-9")
    with pytest.raises(NotLeader):
        cluster.partition_on(1).group.transfer("directory-uuid-2")


def test_transfer_to_an_unreachable_replica_is_rejected(cluster: Replicated) -> None:
    cluster.cut_link(1, 2)
    cluster.settle()
    with pytest.raises(Busy, match="cannot reach it"):
        cluster.partition_on(1).group.transfer("directory-uuid-2")
    assert cluster.partition_on(1).group.successor() == "directory-uuid-3"


def test_leader_rejects_records_during_a_transfer(cluster: Replicated) -> None:
    cluster.bench(2).hold_flushes = True
    cluster.produce(b"a")
    cluster.partition_on(1).group.transfer("directory-uuid-2")
    reply = cluster.bench(1).send_produce(batch(b"b"))
    cluster.advance(HANDOVER_WAIT_MS)
    assert cluster.bench(1).send_produce(batch(b"b")).done, "a stuck transfer delays only briefly"
    error = refused(reply)
    assert isinstance(error, NotLeader)
    assert "is transferring leadership" in error.cause
    assert cluster.bench(1).fetch(0) == [0]


def test_first_rejection_during_a_transfer_names_the_next_leader(cluster: Replicated) -> None:
    began_ms = cluster.bench(1).clock_ms
    cluster.bench(3).hold_calls = cluster.bench(2).hold_calls = True
    cluster.partition_on(1).group.transfer("directory-uuid-2")
    replies = [cluster.bench(1).send_produce(batch(b"a"))]
    while cluster.partition_on(1).is_leader:
        cluster.bench(2).hold_calls = False
        assert cluster.step()
    assert cluster.partition_on(1).group.leader is None
    replies.append(cluster.bench(1).send_produce(batch(b"b")))
    cluster.bench(3).hold_calls = False
    cluster.settle()
    for reply in replies:
        error = refused(reply)
        assert (type(error), error.broker_id) == (NotLeader, 2)
    assert (cluster.bench(1).clock_ms, cluster.produce(b"a")) == (began_ms, [0])


def test_transfer_saves_the_raft_state_once_on_each_broker(cluster: Replicated, monkeypatch):
    saved = []
    save = term_saver.save_raft_state
    monkeypatch.setattr(term_saver, "save_raft_state", lambda *a, **k: saved.append(save(*a, **k)))
    cluster.partition_on(1).group.transfer("directory-uuid-2")
    cluster.settle()
    assert (cluster.leader, len(saved)) == (2, 3)


def test_replicated_bytes_are_counted_until_stored(cluster: Replicated) -> None:
    cluster.bench(2).hold_flushes = True
    cluster.produce(b"a" * 1000)
    metrics = cluster.bench(2).core.metrics
    assert metrics.unstored_bytes_now > 1000
    cluster.bench(2).hold_flushes = False
    cluster.settle()
    assert metrics.unstored_bytes_now == 0


def test_followers_leave_retention_to_the_leader(cluster: Replicated) -> None:
    for number in (1, 2, 3):
        cluster.partition_on(number).alter(
            parse_settings({"retention.ms": "1000"}, replication_factor=3)
        )
    cluster.produce(b"a")
    years = [NOW_MS + number * 365 * 86_400_000 for number in (10, 20)]
    for now_ms in years:  # the first call rolls the segment, the second deletes it
        cluster.partition_on(2).apply_retention(now_ms)
        cluster.settle()
    assert [cluster.partition_on(n).log.log_start for n in (1, 2, 3)] == [0, 0, 0]
    for now_ms in years:
        cluster.partition_on(1).apply_retention(now_ms)
        cluster.settle()
    cluster.advance(500)
    assert [cluster.partition_on(n).log.log_start for n in (1, 2, 3)] == [1, 1, 1]

    # Each replica knows the deleted time, also one that starts again from the leader's snapshot.
    cluster.refetch(3)
    cluster.until(lambda: cluster.partition_on(3).log.log_start == 1)
    assert [cluster.partition_on(n).log.deleted_ms for n in (1, 2, 3)] == [NOW_MS] * 3


def test_isolated_leader_cannot_confirm_leadership(cluster: Replicated) -> None:
    sure, unsure = Waiter(), Waiter()
    cluster.partition_on(1).confirm(sure)
    cluster.settle()
    assert sure.ends == [None]
    cluster.cut_link(1, 2)
    cluster.cut_link(1, 3)
    cluster.partition_on(1).confirm(unsure)
    cluster.advance(500)
    assert unsure.ends == []
    cluster.until(lambda: unsure.ends)
    assert isinstance(unsure.ends[0], OffsetNotAvailable)


def test_every_replica_knows_the_leader(cluster: Replicated) -> None:
    for bench in cluster.brokers.values():
        assert bench.core.cluster._lifecycle.slots_of(UUID)[0].known_leader == (
            "directory-uuid-1",
            1,
        )


def test_shutdown_transfers_leadership_first(cluster: Replicated) -> None:
    cluster.produce(b"a")
    stopped: list[bool] = []
    cluster.bench(1).core.stop(lambda: stopped.append(True))
    cluster.until(lambda: stopped, 2_000)
    assert cluster.leader in {2, 3}
    assert cluster.produce(b"b") == [1]


def test_acknowledged_records_survive_a_power_cut_on_all_brokers(cluster: Replicated) -> None:
    cluster.produce(b"a", b"b", b"c")
    cluster.crash_all(CrashMode.LOSE_ALL)
    for number in (1, 2, 3):
        cluster.start(number)
    cluster.until(lambda: cluster.leaders() and cluster.partition_on(cluster.leader).is_ready)
    assert cluster.bench(cluster.leader).fetch(0) == [0, 1, 2]


def test_lagging_followers_are_served_from_disk(cluster: Replicated) -> None:
    cluster.kill(3)
    cluster.produce(*[b"x" * 100_000 for _ in range(60)])
    cluster.start(3)
    cluster.until(lambda: cluster.partition_on(3).high_watermark == 60)


def _produce_at(cluster: Replicated, number: int) -> FakeReply:
    reply = cluster.bench(number).send_produce(batch(b"x"), timeout_ms=1_000)
    cluster.settle()
    return reply


def _bytes_at(cluster: Replicated, number: int) -> bytes:
    partition = cluster.partition_on(number)
    found = partition.log.read(Offset(0), 1 << 20, end=partition.high_watermark)
    assert found is not None
    return found.data


def test_lone_leader_of_two_serves_reads_and_rejects_records() -> None:
    cluster = Replicated(2)
    cluster.produce(b"a")
    cluster.kill(2)
    cluster.advance(10_000)
    assert (cluster.leader, cluster.partition_on(1).is_ready) == (1, True)
    assert cluster.bench(1).fetch(0) == [0]
    with pytest.raises(NotLeader, match="cannot reach the other replica") as reported:
        cluster.bench(1).produce(batch(b"refused"))
    assert "once that replica is back" in reported.value.hint
    cluster.start(2)
    cluster.until(lambda: cluster.partition_on(1).group._raft.leads)
    assert cluster.produce(b"b") == [1]


def test_request_waiting_on_a_lone_leader_of_two_times_out() -> None:
    cluster = Replicated(2)
    cluster.produce(b"a")
    cluster.kill(2)
    reply = cluster.bench(1).send_produce(batch(b"b"), timeout_ms=5_000)
    cluster.advance(4_000)
    assert not reply.done
    cluster.advance(2_000)
    assert isinstance(refused(reply), RequestTimedOut)
