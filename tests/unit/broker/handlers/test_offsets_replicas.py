"""Offsets over replicas: the end is named by a leader that knows it leads, the rest by any."""

from collections.abc import Callable

import pytest

from ringlog.broker.handlers.offsets import CONFIRM_TIMEOUT_MS
from ringlog.broker.replicas.raft_group import ReplicaGroup
from ringlog.client.errors import (
    BrokerError,
    LeaderNotAvailable,
    NotLeader,
    OffsetNotAvailable,
    RequestTimedOut,
    error_from,
)
from ringlog.client.protocol import messages as m
from ringlog.storage.log.time_lookup import Searched
from tests.faults.brokers import Brokers
from tests.unit.broker.core_bench import NOW_MS, FakeReply, batch, ok
from tests.unit.broker.replicated import Replicated


@pytest.fixture
def cluster() -> Replicated:
    """Broker 1 leads and has three records."""
    cluster = Replicated()
    cluster.produce(b"a", b"b", b"c")
    return cluster


def ask(cluster: Replicated, number: int, *targets_ms: int) -> FakeReply:
    """One row for each target; nothing is run."""
    rows = [m.ListOffsetsPartition("t", b"", 0, target_ms) for target_ms in targets_ms]
    return cluster.bench(number).send(m.ApiKey.LIST_OFFSETS, m.ListOffsetsRequest(rows))


def rows_of(reply: FakeReply) -> list[m.ListOffsetsResult]:
    return reply.result(m.ListOffsetsResponse).results


def error_of(row: m.ListOffsetsResult) -> BrokerError:
    assert row.error is not None
    return error_from(row.error)


def cut_off(cluster: Replicated, number: int) -> None:
    for other in cluster.brokers:
        if other != number:
            cluster.part(number, other)


def test_the_end_is_named_after_a_majority_has_been_asked(cluster: Replicated) -> None:
    reply = ask(cluster, 1, m.LATEST)
    assert not reply.done
    cluster.settle()  # no time passes: it does not wait for the next heartbeat
    assert ok(rows_of(reply)[0]).offset == 3


def test_a_sole_replica_need_not_ask() -> None:
    cluster = Replicated(1)
    cluster.produce(b"a")
    reply = ask(cluster, 1, m.LATEST)
    assert ok(rows_of(reply)[0]).offset == 1


def test_the_begin_and_times_are_answered_without_asking(cluster: Replicated) -> None:
    cut_off(cluster, 1)
    reply = ask(cluster, 1, m.EARLIEST, NOW_MS, NOW_MS + 1_000_000)
    cluster.bench(1).settle()
    assert [ok(row).offset for row in rows_of(reply)] == [0, 0, -1]


def test_a_leader_that_was_replaced_never_names_an_end(cluster: Replicated) -> None:
    cut_off(cluster, 1)
    reply = ask(cluster, 1, m.LATEST, m.EARLIEST)
    cluster.bench(1).settle()
    assert not reply.done
    cluster.until(lambda: reply.done, CONFIRM_TIMEOUT_MS + 200)
    latest, earliest = rows_of(reply)
    assert ok(earliest).offset == 0
    assert isinstance(error_of(latest), BrokerError)
    assert error_of(latest).retriable
    assert not isinstance(error_of(latest), RequestTimedOut), "a question has no outcome"


def test_whoever_asked_a_leader_that_hands_over_is_sent_to_the_next(cluster: Replicated) -> None:
    cluster.bench(3).hold_flushes = True
    reply = ask(cluster, 1, m.LATEST)
    cluster.part_of(1).group.transfer("directory-uuid-2")
    cluster.until(lambda: reply.done)
    if rows_of(reply)[0].error is None:
        assert ok(rows_of(reply)[0]).offset == 3
    late = ask(cluster, 1, m.LATEST)
    cluster.settle()
    error = error_of(rows_of(late)[0])
    assert isinstance(error, NotLeader)
    assert (error.broker_id, error.endpoint) == (2, "b2:5555")


def test_a_confirmation_that_does_not_come_ends_with_its_deadline(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ReplicaGroup, "confirm", lambda _group, _ticket: None)
    reply = ask(cluster, 1, m.LATEST, m.LATEST)
    cluster.advance(CONFIRM_TIMEOUT_MS - 1)
    assert not reply.done
    cluster.advance(1)
    for row in rows_of(reply):
        assert isinstance(error_of(row), OffsetNotAvailable)


def test_rows_of_one_partition_share_one_question(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[int] = []
    confirm = ReplicaGroup.confirm

    def counted(group: ReplicaGroup, ticket: int) -> None:
        asked.append(ticket)
        confirm(group, ticket)

    monkeypatch.setattr(ReplicaGroup, "confirm", counted)
    reply = ask(cluster, 1, m.LATEST, m.EARLIEST, m.LATEST)
    cluster.settle()
    assert [ok(row).offset for row in rows_of(reply)] == [3, 0, 3]
    assert len(asked) == 1


def test_what_is_committed_after_the_question_lies_behind_the_end(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A time is looked up below the same end: a record between the two would be passed over.
    waiting: list[Callable[[], None]] = []
    confirm = ReplicaGroup.confirm
    monkeypatch.setattr(
        ReplicaGroup,
        "confirm",
        lambda group, ticket: waiting.append(lambda: confirm(group, ticket)),
    )
    reply = ask(cluster, 1, m.LATEST, NOW_MS + 50)
    produced = cluster.bench(1).send_produce(batch(b"young", at_ms=NOW_MS + 100))
    cluster.settle()
    assert produced.done
    assert cluster.part_of(1).high_watermark == 4
    (go_on,) = waiting
    go_on()
    cluster.settle()
    latest, found = (ok(row).offset for row in rows_of(reply))
    assert (latest, found) == (3, -1)


def test_a_question_under_way_at_a_leader_that_steps_down_is_sent_on(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ReplicaGroup, "confirm", lambda _group, _ticket: None)
    reply = ask(cluster, 1, m.LATEST)
    cluster.part_of(1).group.transfer("directory-uuid-2")
    cluster.settle()  # no time passes
    error = error_of(rows_of(reply)[0])
    assert isinstance(error, NotLeader | LeaderNotAvailable)
    assert error.refresh_metadata


def test_before_the_opening_is_committed_nothing_is_known(cluster: Replicated) -> None:
    for number in (2, 3):
        cluster.bench(number).hold_flushes = True
    cluster.kill(1)
    cluster.until(cluster.leaders)
    leader = cluster.leader
    reply = ask(cluster, leader, m.LATEST, m.EARLIEST, NOW_MS)
    for row in rows_of(reply):
        assert isinstance(error_of(row), OffsetNotAvailable)
    for number in (2, 3):
        cluster.bench(number).hold_flushes = False
    cluster.settle()
    reply = ask(cluster, leader, m.LATEST)
    cluster.settle()
    assert ok(rows_of(reply)[0]).offset == 3


def test_a_delete_of_records_at_another_broker_is_sent_to_the_leader(cluster: Replicated) -> None:
    body = m.DeleteRecordsRequest("t", b"", 0, 2, 10_000)
    reply = cluster.bench(3).send(m.ApiKey.DELETE_RECORDS, body)
    assert isinstance(reply.error, NotLeader)
    assert (reply.error.broker_id, reply.error.endpoint) == (1, "b1:5555")
    assert reply.error.leader_epoch == 1
    served = cluster.bench(1).send(m.ApiKey.DELETE_RECORDS, body)
    cluster.until(lambda: served.done)
    assert served.result(m.DeleteRecordsResponse).log_start == 2


def test_a_delete_of_records_whose_leader_is_cut_off_may_still_move(cluster: Replicated) -> None:
    cut_off(cluster, 1)
    body = m.DeleteRecordsRequest("t", b"", 0, 2, 60_000)
    reply = cluster.bench(1).send(m.ApiKey.DELETE_RECORDS, body)
    cluster.until(lambda: reply.done)
    assert isinstance(reply.error, RequestTimedOut)


def test_after_a_change_of_leader_what_was_deleted_stays_deleted(cluster: Replicated) -> None:
    body = m.DeleteRecordsRequest("t", b"", 0, 2, 10_000)
    reply = cluster.bench(1).send(m.ApiKey.DELETE_RECORDS, body)
    cluster.until(lambda: reply.done)
    cluster.part_of(1).group.transfer("directory-uuid-2")
    cluster.until(lambda: cluster.leaders() == [2] and cluster.part_of(2).is_ready)
    assert ok(rows_of(ask(cluster, 2, m.EARLIEST))[0]).offset == 2


def test_a_leader_whose_disk_lags_does_not_say_that_no_record_is_so_young(
    cluster: Replicated,
) -> None:
    cluster.bench(1).hold_flushes = True
    cluster.produce(b"d")
    early = ask(cluster, 1, 0, 2 * NOW_MS)
    cluster.settle()
    cluster.bench(1).hold_flushes = False
    cluster.settle()
    late = ask(cluster, 1, 2 * NOW_MS)
    cluster.settle()
    assert ok(rows_of(early)[0]).offset == 0
    assert isinstance(error_of(rows_of(early)[1]), OffsetNotAvailable)
    assert ok(rows_of(late)[0]).offset == -1


def test_segments_that_are_deleted_under_a_search_are_no_damage(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    brokers = Brokers(1)

    def delete_first(searched: Searched, timestamp_ms: int) -> object:
        monkeypatch.undo()
        brokers.delete_records(6)
        return searched.search(timestamp_ms)

    monkeypatch.setattr(Searched, "search", delete_first)
    reply = ask(brokers, 1, 0)
    brokers.settle()
    assert brokers.bench(1).core.partitions.damaged() == []
    assert ok(rows_of(reply)[0]).offset == 6
