"""ListOffsets and DeleteRecords with replicas. Only LATEST needs a leadership confirmation."""

from collections.abc import Callable

import pytest

from ringlog.broker.handlers.fetching.offsets import CONFIRM_TIMEOUT_MS
from ringlog.broker.replicas.raft_group import RaftGroup
from ringlog.client.errors import (
    BrokerError,
    LeaderNotAvailable,
    NotLeader,
    OffsetNotAvailable,
    RequestTimedOut,
    error_from,
)
from ringlog.client.protocol import messages as m
from ringlog.storage.log.time_lookup import TimeSearch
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
    """Send a request with one entry per target, without running the cluster."""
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
            cluster.cut_link(number, other)


def test_latest_is_returned_after_a_majority_confirms_the_leader(cluster: Replicated) -> None:
    reply = ask(cluster, 1, m.LATEST)
    assert not reply.done
    cluster.settle()  # no time passes, so it did not wait for a heartbeat
    assert ok(rows_of(reply)[0]).offset == 3


def test_sole_replica_needs_no_confirmation_round() -> None:
    cluster = Replicated(1)
    cluster.produce(b"a")
    reply = ask(cluster, 1, m.LATEST)
    assert ok(rows_of(reply)[0]).offset == 1


def test_earliest_and_timestamps_need_no_confirmation(cluster: Replicated) -> None:
    cut_off(cluster, 1)
    reply = ask(cluster, 1, m.EARLIEST, NOW_MS, NOW_MS + 1_000_000)
    cluster.bench(1).settle()
    assert [ok(row).offset for row in rows_of(reply)] == [0, 0, -1]


def test_deposed_leader_never_returns_latest(cluster: Replicated) -> None:
    cut_off(cluster, 1)
    reply = ask(cluster, 1, m.LATEST, m.EARLIEST)
    cluster.bench(1).settle()
    assert not reply.done
    cluster.until(lambda: reply.done, CONFIRM_TIMEOUT_MS + 200)
    latest, earliest = rows_of(reply)
    assert ok(earliest).offset == 0
    assert isinstance(error_of(latest), BrokerError)
    assert error_of(latest).retriable
    assert not isinstance(error_of(latest), RequestTimedOut), "a read has no unknown outcome"


def test_request_during_a_transfer_is_redirected_to_the_next_leader(cluster: Replicated) -> None:
    cluster.bench(3).hold_flushes = True
    reply = ask(cluster, 1, m.LATEST)
    cluster.partition_on(1).group.transfer("directory-uuid-2")
    cluster.until(lambda: reply.done)
    if rows_of(reply)[0].error is None:
        assert ok(rows_of(reply)[0]).offset == 3
    late = ask(cluster, 1, m.LATEST)
    cluster.settle()
    error = error_of(rows_of(late)[0])
    assert isinstance(error, NotLeader)
    assert (error.broker_id, error.endpoint) == (2, "b2:5555")


def test_missing_confirmation_times_out(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RaftGroup, "confirm", lambda _group, _ticket: None)
    reply = ask(cluster, 1, m.LATEST, m.LATEST)
    cluster.advance(CONFIRM_TIMEOUT_MS - 1)
    assert not reply.done
    cluster.advance(1)
    for row in rows_of(reply):
        assert isinstance(error_of(row), OffsetNotAvailable)


def test_entries_for_one_partition_share_one_confirmation(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[int] = []
    confirm = RaftGroup.confirm

    def counted(group: RaftGroup, ticket: int) -> None:
        asked.append(ticket)
        confirm(group, ticket)

    monkeypatch.setattr(RaftGroup, "confirm", counted)
    reply = ask(cluster, 1, m.LATEST, m.EARLIEST, m.LATEST)
    cluster.settle()
    assert [ok(row).offset for row in rows_of(reply)] == [3, 0, 3]
    assert len(asked) == 1


def test_latest_excludes_records_committed_after_the_request(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Timestamps are searched up to the same end. Otherwise a client could skip a record.
    waiting: list[Callable[[], None]] = []
    confirm = RaftGroup.confirm
    monkeypatch.setattr(
        RaftGroup,
        "confirm",
        lambda group, ticket: waiting.append(lambda: confirm(group, ticket)),
    )
    reply = ask(cluster, 1, m.LATEST, NOW_MS + 50)
    produced = cluster.bench(1).send_produce(batch(b"young", at_ms=NOW_MS + 100))
    cluster.settle()
    assert produced.done
    assert cluster.partition_on(1).high_watermark == 4
    (go_on,) = waiting
    go_on()
    cluster.settle()
    latest, found = (ok(row).offset for row in rows_of(reply))
    assert (latest, found) == (3, -1)


def test_pending_request_is_redirected_when_the_leader_steps_down(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RaftGroup, "confirm", lambda _group, _ticket: None)
    reply = ask(cluster, 1, m.LATEST)
    cluster.partition_on(1).group.transfer("directory-uuid-2")
    cluster.settle()  # no time passes
    error = error_of(rows_of(reply)[0])
    assert isinstance(error, NotLeader | LeaderNotAvailable)
    assert error.refresh_metadata


def test_offsets_are_unavailable_until_the_term_start_entry_commits(cluster: Replicated) -> None:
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


def test_delete_records_on_a_follower_is_redirected(cluster: Replicated) -> None:
    body = m.DeleteRecordsRequest("t", b"", 0, 2, 10_000)
    reply = cluster.bench(3).send(m.ApiKey.DELETE_RECORDS, body)
    assert isinstance(reply.error, NotLeader)
    assert (reply.error.broker_id, reply.error.endpoint) == (1, "b1:5555")
    assert reply.error.leader_epoch == 1
    served = cluster.bench(1).send(m.ApiKey.DELETE_RECORDS, body)
    cluster.until(lambda: served.done)
    assert served.result(m.DeleteRecordsResponse).log_start == 2


def test_delete_records_on_an_isolated_leader_has_an_unknown_outcome(cluster: Replicated) -> None:
    cut_off(cluster, 1)
    body = m.DeleteRecordsRequest("t", b"", 0, 2, 60_000)
    reply = cluster.bench(1).send(m.ApiKey.DELETE_RECORDS, body)
    cluster.until(lambda: reply.done)
    assert isinstance(reply.error, RequestTimedOut)


def test_deleted_records_stay_deleted_after_a_leader_change(cluster: Replicated) -> None:
    body = m.DeleteRecordsRequest("t", b"", 0, 2, 10_000)
    reply = cluster.bench(1).send(m.ApiKey.DELETE_RECORDS, body)
    cluster.until(lambda: reply.done)
    cluster.partition_on(1).group.transfer("directory-uuid-2")
    cluster.until(lambda: cluster.leaders() == [2] and cluster.partition_on(2).is_ready)
    assert ok(rows_of(ask(cluster, 2, m.EARLIEST))[0]).offset == 2


def test_leader_with_a_lagging_disk_does_not_report_a_timestamp_as_not_found(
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


def test_segments_deleted_during_a_search_are_not_damage(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    brokers = Brokers(1)

    def delete_first(searched: TimeSearch, timestamp_ms: int) -> object:
        monkeypatch.undo()
        brokers.delete_records(6)
        return searched.search(timestamp_ms)

    monkeypatch.setattr(TimeSearch, "search", delete_first)
    reply = ask(brokers, 1, 0)
    brokers.settle()
    assert brokers.bench(1).core.partitions.damaged() == []
    assert ok(rows_of(reply)[0]).offset == 6
