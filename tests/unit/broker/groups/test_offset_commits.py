"""Offset commits and resets are checked against the leader's current end offset."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.log import GroupLog
from ringlog.broker.groups.log_ends import WAIT_MS, LogEndTracker
from ringlog.broker.groups.state.commands import Command, OffsetCommitted, PartitionsReleased
from ringlog.broker.network.internal_client import OnResponse
from ringlog.client.errors import (
    BrokerStopping,
    Busy,
    ErrorInfo,
    GroupNotEmpty,
    InvalidRequest,
    NoBrokerReachable,
    NotLeader,
    OffsetOutOfRange,
    PartitionDamaged,
    RinglogError,
    UnknownPartition,
    error_from,
)
from ringlog.client.network.requests import MIN_ATTEMPT_MS, Response
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import WatchEndsRequest
from ringlog.storage.types import Position
from tests.unit.broker.core_bench import Bench, FakeReply
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    LoopbackClient,
    ScriptedMember,
    committed,
    fill,
    group_broker,
)


def with_member(**settings: Any) -> tuple[Bench, LoopbackClient, ScriptedMember]:
    """Set up two partitions of five records each, and a member that starts at offset 0."""
    bench, client, _ = group_broker(2)
    for number in (0, 1):
        fill(bench, 5, number)
    user = ScriptedMember(bench)
    user.join(**settings)
    user.begin()
    bench.advance(100)
    return bench, client, user


def ack_all(user: ScriptedMember) -> None:
    """Lease and ack all available records in shared mode."""
    user.acquire()
    user.bench.settle()
    for topic_uuid, number in user.held:
        assert user.settle(topic_uuid, [0, 5], partition=number).committed == 5


def send_commit(
    user: ScriptedMember, offsets: dict[int, int], *, only_first: bool = False
) -> FakeReply:
    """Send a commit of offsets, given by partition, without running the event loop."""
    ((topic_uuid, _), *_) = user.held
    rows = [g.CommitPartition(TOPIC, topic_uuid, number, at) for number, at in offsets.items()]
    body = g.CommitOffsetsRequest(GROUP, user.name, user.epoch, rows, only_first)
    return user.bench.send(m.ApiKey.COMMIT_OFFSETS, body)


def commit(
    user: ScriptedMember, offsets: dict[int, int], *, only_first: bool = False
) -> list[object]:
    """Commit offsets, and return each partition's resulting offset or error type."""
    reply = send_commit(user, offsets, only_first=only_first)
    user.bench.settle()
    results: list[object] = []
    for row in reply.result(g.CommitOffsetsResponse).results:
        if row.error is not None:
            results.append(type(error_from(row.error)))
        else:
            assert row.ledger is not None
            results.append(row.ledger.committed)
    return results


def fail_requests(*kinds: type[m.Message]) -> Callable[[m.Message], RinglogError | None]:
    """Make leaders fail requests of the given types."""

    def refuse(body: m.Message) -> RinglogError | None:
        return NoBrokerReachable("away") if isinstance(body, kinds) else None

    return refuse


def test_offset_beyond_the_end_is_rejected_and_other_partitions_are_stored() -> None:
    bench, _, user = with_member()
    reply = send_commit(user, {0: 50, 1: 3})
    bench.settle()
    refused, stored = reply.result(g.CommitOffsetsResponse).results
    assert refused.error is not None
    error = error_from(refused.error)
    assert isinstance(error, OffsetOutOfRange)
    assert error.cause == "offset 50 is beyond the end offset of orders-0, which is 5"
    assert stored.error is None
    assert committed(bench) == {0: 0, 1: 3}
    assert commit(user, {0: 5}) == [5]


def test_commit_beyond_a_stale_cached_end_is_accepted() -> None:
    bench, client, user = with_member()
    client.refuse = fail_requests(WatchEndsRequest)
    bench.advance(WAIT_MS + 100)  # let the outstanding long poll end
    fill(bench, 3)
    assert commit(user, {0: 8}) == [8]
    assert commit(user, {0: 9}) == [OffsetOutOfRange]


def test_commit_without_a_leader_stores_nothing_and_is_retriable() -> None:
    bench, client, user = with_member()
    client.refuse = fail_requests(WatchEndsRequest, m.ListOffsetsRequest)
    bench.advance(WAIT_MS + 100)  # let the outstanding long poll end
    fill(bench, 3)
    with pytest.raises(Busy, match="orders-0 has not reported its end offset") as error:
        commit(user, {1: 3, 0: 8})
    assert error.value.retriable
    assert committed(bench) == {0: 0, 1: 0}
    client.refuse = lambda _body: None
    assert commit(user, {1: 3, 0: 8}) == [3, 8]


def test_invalid_or_leaderless_initial_offset_fails_only_its_partition() -> None:
    bench, client, _ = group_broker(3)
    fill(bench, 5, 1)
    user = ScriptedMember(bench)
    user.join()
    bench.advance(100)
    assert commit(user, {0: 50, 1: 5}, only_first=True) == [OffsetOutOfRange, 5]
    client.refuse = fail_requests(m.ListOffsetsRequest)
    assert commit(user, {0: 50, 2: 0}, only_first=True) == [Busy, 0]
    # An existing committed offset is returned, whatever initial offset the member proposes.
    assert commit(user, {1: 50}, only_first=True) == [5]


def test_shared_mode_rejects_offset_commits() -> None:
    bench, _, user = with_member(group_mode="shared")
    assert commit(user, {0: 2, 1: 50}) == [InvalidRequest, InvalidRequest]
    assert committed(bench) == {0: 0, 1: 0}


def test_shared_mode_rejects_an_unknown_partition() -> None:
    bench, client, user = with_member(group_mode="shared")
    client.asked.clear()
    assert commit(user, {7: 3, 1: 2}, only_first=True) == [UnknownPartition, 0]
    assert committed(bench) == {0: 0, 1: 0}
    assert not any(isinstance(body, m.ListOffsetsRequest) for body in client.asked)


def test_reset_beyond_the_end_is_rejected_and_changes_nothing() -> None:
    bench, client, user = with_member()
    ((topic_uuid, _), *_) = user.held

    def move(*offsets: int) -> m.Done:
        rows = [ga.ResetPartition(number, offset) for number, offset in enumerate(offsets)]
        body = ga.ResetGroupRequest(GROUP, TOPIC, topic_uuid, rows, force=True)
        return bench.request(m.ApiKey.RESET_GROUP, body, m.Done)

    with pytest.raises(
        OffsetOutOfRange, match="offset 6 is beyond the end offset of orders-1, which is 5"
    ):
        move(3, 6)
    assert committed(bench) == {0: 0, 1: 0}
    client.refuse = fail_requests(WatchEndsRequest, m.ListOffsetsRequest)
    bench.advance(WAIT_MS + 100)  # let the outstanding long poll end
    fill(bench, 3)
    with pytest.raises(Busy, match="orders-0 has not reported its end offset: away"):
        move(8, 5)
    client.refuse = lambda _body: None
    move(8, 5)
    assert committed(bench) == {0: 8, 1: 5}


def test_invalid_reset_does_not_wait_for_a_leader() -> None:
    bench, client, user = with_member()
    ((topic_uuid, _), *_) = user.held
    body = ga.ResetGroupRequest(GROUP, TOPIC, topic_uuid, [ga.ResetPartition(0, 8)], force=False)
    client.refuse = fail_requests(m.ListOffsetsRequest)
    with pytest.raises(GroupNotEmpty):
        bench.request(m.ApiKey.RESET_GROUP, body, m.Done)


def test_missing_leader_is_reported_within_the_shortest_client_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench, client, user = with_member()
    ((topic_uuid, _), *_) = user.held
    body = ga.ResetGroupRequest(GROUP, TOPIC, topic_uuid, [ga.ResetPartition(0, 8)], force=True)
    client.refuse = fail_requests(m.ListOffsetsRequest)

    def waited_ms(call: Callable[[], object]) -> int:
        with pytest.raises(Busy):
            call()
        return client.last_timeout_ms

    calls = (
        lambda: bench.request(m.ApiKey.RESET_GROUP, body, m.Done),
        lambda: commit(user, {0: 8}),
    )
    assert min(map(waited_ms, calls)) > MIN_ATTEMPT_MS, "a leader may be slow"
    monkeypatch.setattr(
        LogEndTracker, "_leader_lookup", lambda _: lambda *_: ErrorInfo(0, "nobody leads")
    )
    assert max(map(waited_ms, calls)) < MIN_ATTEMPT_MS


def test_damage_is_reported_immediately_and_other_offsets_are_stored() -> None:
    bench, _, user = with_member()
    ((topic_uuid, _), *_) = user.held
    bench.core.partitions.damage(bench.partition(TOPIC, 0), PartitionDamaged("planted"))
    body = ga.ResetGroupRequest(GROUP, TOPIC, topic_uuid, [ga.ResetPartition(0, 6)], force=True)
    with pytest.raises(PartitionDamaged, match="planted"):
        bench.request(m.ApiKey.RESET_GROUP, body, m.Done)
    assert commit(user, {0: 6, 1: 3}) == [PartitionDamaged, 3]


def test_reset_and_partition_release_are_one_log_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a failover in between would accept acks for records that should be reread."""
    bench, _, user = with_member()
    ((topic_uuid, _), *_) = user.held
    entries, append = [], GroupLog.append

    def note(log: GroupLog, group_id: str, commands: Sequence[Command]) -> Position:
        entries.append({type(one) for one in commands})
        return append(log, group_id, commands)

    monkeypatch.setattr(GroupLog, "append", note)
    body = ga.ResetGroupRequest(GROUP, TOPIC, topic_uuid, [ga.ResetPartition(0, 2)], force=True)
    bench.request(m.ApiKey.RESET_GROUP, body, m.Done)
    assert [one for one in entries if PartitionsReleased in one] == [entries[0]]
    assert OffsetCommitted in entries[0]


def test_waiting_acquire_gets_the_records_that_a_reset_rewinds_to() -> None:
    bench, _, user = with_member(group_mode="shared")
    ((topic_uuid, _), *_) = user.held
    ack_all(user)
    waiting = user.acquire(wait_ms=10_000)
    bench.settle()
    assert not waiting.done
    body = ga.ResetGroupRequest(GROUP, TOPIC, topic_uuid, [ga.ResetPartition(0, 2)], force=True)
    bench.request(m.ApiKey.RESET_GROUP, body, m.Done)
    (found,) = waiting.result(g.AcquireResponse).ranges
    assert (found.partition, found.start, found.end) == (0, 2, 5)


def test_shared_group_reset_below_the_log_start_skips_the_deleted_records() -> None:
    bench, _, user = with_member(group_mode="shared")
    ((topic_uuid, _), *_) = user.held
    ack_all(user)
    gone = m.DeleteRecordsRequest(TOPIC, topic_uuid, 0, 4, 10_000)
    bench.request(m.ApiKey.DELETE_RECORDS, gone, m.DeleteRecordsResponse)
    bench.advance(6_000)
    body = ga.ResetGroupRequest(GROUP, TOPIC, topic_uuid, [ga.ResetPartition(0, 1)], force=True)
    bench.request(m.ApiKey.RESET_GROUP, body, m.Done)
    assert committed(bench)[0] == 4


def test_commit_below_the_log_start_does_not_undo_acks() -> None:
    bench, _, user = with_member()
    ((topic_uuid, _), *_) = user.held
    user.settle(topic_uuid, [3, 5])
    gone = m.DeleteRecordsRequest(TOPIC, topic_uuid, 0, 2, 10_000)
    bench.request(m.ApiKey.DELETE_RECORDS, gone, m.DeleteRecordsResponse)
    bench.advance(6_000)
    assert commit(user, {0: 1}) == [2]
    assert user.settle(topic_uuid, [2, 3]).committed == 5


def test_commit_waiting_for_an_end_offset_fails_when_the_coordinator_stops() -> None:
    bench, client, user = with_member()
    asked: list[OnResponse] = []

    def keep(*_: object, on_done: OnResponse, **__: object) -> None:
        asked.append(on_done)

    ask, client.request = client.request, keep  # type: ignore[method-assign]  # never responds
    waiting = send_commit(user, {0: 50})
    bench.settle()
    assert not waiting.done
    client.request = ask  # type: ignore[method-assign]  # restore
    bench.stop()
    assert isinstance(waiting.error, BrokerStopping)
    (late,) = asked
    late(Response(error=NoBrokerReachable("too late for anybody")))


def test_commit_during_a_leadership_transfer_fails_as_a_whole(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The client then retries at the next coordinator instead of raising an error."""
    _, _, user = with_member()

    def leaves(*_: object) -> None:
        raise NotLeader("this broker is handing over")

    monkeypatch.setattr(CoordinatorContext, "change", leaves)
    with pytest.raises(NotLeader):
        commit(user, {0: 5})
