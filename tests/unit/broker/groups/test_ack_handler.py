"""Settle and Acquire requests against a real coordinator."""

import pytest

from ringlog.broker.groups.log_ends import LogEndTracker
from ringlog.client.errors import FencedMember, InvalidRequest, PartitionDamaged, error_from
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    ScriptedMember,
    committed,
    described,
    fill,
    group_broker,
    shared_pair,
)


def test_acks_advance_the_committed_offset_up_to_the_first_gap() -> None:
    bench, _, topic_uuid = group_broker()
    fill(bench, 20)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    assert user.settle(topic_uuid, [0, 3]).committed == 3
    assert user.settle(topic_uuid, [4, 9]).committed == 3
    assert user.settle(topic_uuid, [3, 4]).committed == 9
    fetched = bench.request(
        m.ApiKey.FETCH_COMMITTED, g.FetchCommittedRequest(GROUP, [TOPIC]), g.FetchCommittedResponse
    )
    assert [(row.partition, row.offset) for row in fetched.partitions] == [(0, 9), (1, 0)]


def test_ack_beyond_the_known_end_waits_and_is_never_silently_dropped() -> None:
    bench, _, topic_uuid = group_broker()
    fill(bench, 5)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    pending = user.send_settle(topic_uuid, [0, 8])
    bench.settle()
    assert not pending.done
    fill(bench, 3)
    bench.advance(100)
    assert pending.result(g.SettleResponse).results[0].committed == 8
    # The leader died and the new one is slow to report its end offset. The member must learn that
    # its ack was not applied, or the record would never be finished.
    late = user.send_settle(topic_uuid, [8, 11])
    bench.advance(3_100)
    (result,) = late.result(g.SettleResponse).results
    assert result.committed == 8
    assert result.error is not None
    assert error_from(result.error).retriable
    fill(bench, 3)
    bench.advance(100)
    assert user.settle(topic_uuid, [8, 11]).committed == 11


def test_ack_from_a_non_owner_is_rejected_and_names_the_partition() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 5)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join()
    first.begin()
    second.join()
    result = second.settle(topic_uuid, [0, 1])
    assert result.error is not None
    assert isinstance(error_from(result.error), FencedMember)
    assert first.settle(topic_uuid, [0, 1]).committed == 1


def test_leaving_releases_leases_without_charging_an_attempt() -> None:
    bench, _, _ = group_broker(1)
    fill(bench, 10)
    first, second = shared_pair(bench)
    first.acquire(4)
    bench.settle()
    first.heartbeat(epoch=g.LEAVING)
    got = second.acquire(10)
    bench.settle()
    found = got.result(g.AcquireResponse).ranges
    assert [(row.start, row.end, row.attempt) for row in found] == [(0, 10, 1)]


def test_crash_charges_the_isolated_record_and_not_the_previous_one() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 10)
    first, second, third = (ScriptedMember(bench, name) for name in "abc")
    first.join(session_timeout_ms=1_000, retry_backoff_ms=20_000)
    first.begin()
    first.settle(topic_uuid, [0, 2], handed_end=7)
    bench.advance(1_100)
    second.join()
    assert second.settle(topic_uuid, handed_end=4, alone=3).error is None
    bench.advance(1_100)
    third.join()
    (grant,) = third.held.values()
    assert grant.ledger is not None
    assert [(row.start, row.end, row.attempt) for row in grant.ledger.retries] == [(2, 4, 2)]


@pytest.mark.usefixtures("crashed_before")
def test_isolation_batches_grow_and_redeclaring_one_keeps_its_size() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 20)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join(session_timeout_ms=1_000, retry_backoff_ms=20_000)
    first.begin()
    first.settle(topic_uuid, [0, 2, 7, 8], handed_end=13)
    bench.advance(1_100)
    second.join()
    batches = []
    start = 3
    while start < 13:
        end = second.settle(topic_uuid, handed_end=13, alone=start).alone_end
        assert second.settle(topic_uuid, handed_end=13, alone=start).alone_end == end, (
            "redeclared batch"
        )
        batches.append((start, end))
        assert second.settle(topic_uuid, [start, end], handed_end=13).error is None
        start = end
    assert batches == [(3, 4), (4, 6), (6, 11), (11, 13)]


def test_acquire_requires_shared_mode() -> None:
    bench, _, _ = group_broker()
    user = ScriptedMember(bench)
    user.join()
    reply = user.acquire()
    with pytest.raises(InvalidRequest, match="only in shared mode"):
        reply.result(g.AcquireResponse)


def test_records_deleted_by_retention_count_as_lost() -> None:
    bench, _, topic_uuid = group_broker()
    fill(bench, 10)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    user.settle(topic_uuid, [1, 2])
    body = m.DeleteRecordsRequest(TOPIC, topic_uuid, 0, 5, 10_000)
    bench.request(m.ApiKey.DELETE_RECORDS, body, m.DeleteRecordsResponse)
    bench.advance(6_000)
    row = described(bench).partitions[0]
    assert (row.committed, row.lost) == (5, 4)


def test_unreported_retention_gap_is_seen_by_the_next_owner() -> None:
    """Otherwise the committed offset would silently move past the deleted records."""
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 10)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join()
    first.begin()
    first.settle(topic_uuid, [0, 1])
    first.heartbeat(epoch=g.LEAVING)
    body = m.DeleteRecordsRequest(TOPIC, topic_uuid, 0, 5, 10_000)
    bench.request(m.ApiKey.DELETE_RECORDS, body, m.DeleteRecordsResponse)
    joined = second.send_heartbeat(0, epoch=g.JOINING, topics=[TOPIC], settings=g.GroupSettings())
    bench.advance(6_000)
    second.apply_response(joined)
    second.heartbeat()
    (grant,) = second.held.values()
    assert grant.ledger is not None
    assert grant.ledger.committed == 1
    bench.advance(6_000)
    row = described(bench).partitions[0]
    assert (row.committed, row.lost) == (5, 4)


@pytest.mark.parametrize(("alone", "offset"), [(g.NO_OFFSET, 1), (g.END_ISOLATION_BATCH, 0)])
@pytest.mark.usefixtures("crashed_before")
def test_released_isolation_batch_is_not_dead_lettered_by_the_next_crash(
    alone: int, offset: int
) -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 3)
    user = ScriptedMember(bench)
    user.join(session_timeout_ms=1_000, max_attempts=1)
    user.begin()
    user.settle(topic_uuid, alone=0)
    user.settle(topic_uuid, alone=alone)
    bench.advance(5_000)
    assert committed(bench) == {0: offset}


@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.usefixtures("crashed_before")
def test_leases_and_isolation_batches_can_be_acked_without_a_leader(
    mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 20)
    user = ScriptedMember(bench, "a")
    user.join(group_mode=mode, session_timeout_ms=1_000)
    user.begin()
    bench.advance(60)
    if mode == "shared":
        user.acquire(8)
        bench.settle()
    else:
        user.settle(topic_uuid, handed_end=8)
        bench.advance(1_100)
        user = ScriptedMember(bench, "b")
        user.join()
    monkeypatch.setattr(LogEndTracker, "known", lambda _book, _key: None)
    if mode == "ordered":
        assert user.settle(topic_uuid, alone=0).alone_end == 1
        assert user.settle(topic_uuid, alone=g.END_ISOLATION_BATCH).error is None
    assert user.settle(topic_uuid, [0, 7]).committed == 7
    beyond = user.send_settle(topic_uuid, [7, 9])
    bench.settle()
    assert not beyond.done


def test_unavailable_partition_delays_other_acks_in_the_request_only_briefly() -> None:
    bench, _, topic_uuid = group_broker(2)
    fill(bench, 5, 1)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    bench.core.partitions.damage(bench.partition(TOPIC, 0), PartitionDamaged("planted"))
    bench.advance(100)
    rows = [g.SettlePartition(topic_uuid, number, [0, 5], [], 5) for number in (0, 1)]
    reply = bench.send(m.ApiKey.SETTLE, g.SettleRequest(GROUP, user.name, user.epoch, rows))
    bench.advance(600)
    away, sound = reply.result(g.SettleResponse).results
    assert (away.committed, sound.committed, sound.error) == (0, 5, None)
    assert away.error is not None
    assert away.error.cause.startswith("orders-0: ")
    assert "planted" in away.error.cause
