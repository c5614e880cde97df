"""Shared-mode leases and waiting Acquire requests."""

from unittest.mock import Mock

import pytest

from ringlog.broker.groups.leases import lease_handler
from ringlog.broker.groups.state import lease_policy
from ringlog.client.errors import FencedMember, InvalidRequest, error_from
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from tests.unit.broker.core_bench import Bench, FakeReply
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    ScriptedMember,
    fill,
    group_broker,
    nack,
    shared_pair,
)


def members_after_a_silent_one(bench: Bench, count: int) -> tuple[ScriptedMember, ScriptedMember]:
    """Return two unjoined members, after a third with a 1 s session acquires `count` records."""
    lost = ScriptedMember(bench, "a")
    lost.join(group_mode="shared", session_timeout_ms=1_000)
    lost.begin()
    bench.advance(60)
    lost.acquire(count)
    return ScriptedMember(bench, "b"), ScriptedMember(bench, "c")


def test_shared_members_lease_different_records_and_wait_for_more() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 10)
    first, second = shared_pair(bench)
    got = first.acquire(4)
    bench.settle()
    (mine,) = got.result(g.AcquireResponse).ranges
    assert (mine.topic, mine.start, mine.end, mine.attempt) == (TOPIC, 0, 4, 1)
    got = second.acquire(10)
    bench.settle()
    (theirs,) = got.result(g.AcquireResponse).ranges
    assert (theirs.start, theirs.end) == (4, 10)
    stranger = second.settle(topic_uuid, [0, 1])
    assert stranger.error is not None
    assert isinstance(error_from(stranger.error), FencedMember)
    waiting = second.acquire(10, wait_ms=10_000)
    bench.settle()
    assert not waiting.done
    assert first.settle(topic_uuid, [0, 3], [nack(3, 1, delay_ms=500)]).committed == 3
    bench.advance(450)
    assert not waiting.done
    bench.advance(100)
    (retry,) = waiting.result(g.AcquireResponse).ranges
    assert (retry.start, retry.end, retry.attempt) == (3, 4, 2)


def test_only_one_acquire_per_member_waits() -> None:
    bench, _, _ = group_broker(1)
    user = ScriptedMember(bench)
    user.join(group_mode="shared")
    user.begin()
    bench.advance(60)
    older, newer = user.acquire(wait_ms=10_000), user.acquire(wait_ms=10_000)
    bench.settle()
    assert older.result(g.AcquireResponse).ranges == []
    assert not newer.done


@pytest.mark.usefixtures("crashed_before")
def test_records_of_an_expired_member_are_leased_in_isolation_batches() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 20)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join(group_mode="shared", session_timeout_ms=1_000, retry_backoff_ms=20_000)
    first.begin()
    bench.advance(60)
    first.acquire(8)
    bench.settle()
    bench.advance(1_100)
    second.join()
    batches = []
    for _ in range(5):
        got = second.acquire(50)
        bench.settle()
        (row,) = got.result(g.AcquireResponse).ranges
        batches.append((row.start, row.end))
        assert second.settle(topic_uuid, [row.start, row.end]).error is None
    assert batches == [(0, 1), (1, 3), (3, 7), (7, 8), (8, 20)]


@pytest.mark.usefixtures("crashed_before")
def test_busy_members_get_nothing_until_an_isolation_batch_is_taken() -> None:
    bench, _, topic_uuid = group_broker(2)
    fill(bench, 4)
    one, other = members_after_a_silent_one(bench, 4)
    bench.settle()
    fill(bench, 9, 1)
    bench.advance(500)
    for user in (one, other):
        user.join()
        user.acquire(1)
        bench.settle()
    bench.advance(600)
    waiting = other.acquire(1, wait_ms=300)
    one.settle(topic_uuid, [0, 1], partition=1)
    assert not waiting.done
    batch = one.acquire(1)
    bench.advance(1)
    given = [reply.result(g.AcquireResponse).ranges[0] for reply in (batch, waiting)]
    assert [(row.partition, row.start) for row in given] == [(0, 0), (1, 2)]


def test_only_leases_from_a_lost_response_are_resent() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 10)
    user = ScriptedMember(bench)
    user.join(group_mode="shared")
    user.begin()
    bench.advance(60)
    user.acquire(4)
    bench.settle()
    for held, ranges in (
        ([], [(0, 4)]),
        ([g.HeldRanges(topic_uuid, 0, [1, 2])], [(0, 1), (2, 4)]),
        ([g.HeldRanges(topic_uuid, 0, [0, 4])], [(4, 8)]),
        (None, [(8, 10)]),
    ):
        reply = user.acquire(4, held=held)
        bench.settle()
        found = reply.result(g.AcquireResponse).ranges
        assert [(row.start, row.end) for row in found] == ranges
    with pytest.raises(InvalidRequest, match="held ranges"):
        user.acquire(4, held=[g.HeldRanges(topic_uuid, 0, [4, 1])]).result(g.AcquireResponse)


@pytest.mark.parametrize("waits", [False, True])
def test_retention_gap_is_reported_once(*, waits: bool) -> None:
    """Leased records are excluded: their holder has read them or will see the gap itself."""
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 5)
    user = ScriptedMember(bench)
    user.join(group_mode="shared", retry_order="block")
    user.begin()
    bench.advance(100)
    user.acquire(3)
    user.settle(topic_uuid, [1, 2], [nack(0, 1, delay_ms=60_000)])
    waiting = user.acquire(wait_ms=20_000) if waits else None
    body = m.DeleteRecordsRequest(TOPIC, topic_uuid, 0, 5, 10_000)
    bench.request(m.ApiKey.DELETE_RECORDS, body, m.DeleteRecordsResponse)
    bench.advance(6_000)
    replies = [waiting or user.acquire(wait_ms=20_000), user.acquire()]
    bench.settle()
    reported = [reply.result(g.AcquireResponse).gaps for reply in replies]
    assert reported == [(g.Gap(TOPIC, 0, 0, 1), g.Gap(TOPIC, 0, 3, 5)), ()]


def pool(bench: Bench, size: int) -> list[ScriptedMember]:
    """Return members of a shared-mode group that has initial offsets."""
    users = [ScriptedMember(bench, f"m{number}") for number in range(size)]
    for user in users:
        user.join(group_mode="shared")
    users[-1].begin()
    bench.advance(100)
    return users


def leased(reply: FakeReply) -> list[tuple[str, int]]:
    """Return the topic and partition of each leased range, or nothing if the request waits."""
    ranges = reply.result(g.AcquireResponse).ranges if reply.done else []
    return [(one.topic, one.partition) for one in ranges]


@pytest.mark.parametrize("jobs", [1, 10])
def test_new_record_does_not_cost_a_search_per_idle_member_or_partition(
    monkeypatch: pytest.MonkeyPatch, jobs: int
) -> None:
    bench, _, _ = group_broker(10)
    replies = [user.acquire(10, 9_000) for user in pool(bench, 30)]
    fill(bench, 1)  # the coordinator now pauses before it polls the leader again
    searches = Mock(wraps=lease_policy.count_available)
    bench.advance(1)
    monkeypatch.setattr(lease_handler, "count_available", searches)
    for number in range(jobs):
        fill(bench, 1, number)
    bench.advance(100)
    assert sum(len(leased(one)) for one in replies) == 1 + jobs
    assert searches.call_count <= 10 * (sum(one.done for one in replies) + 1)


def test_unserved_request_does_not_block_requests_for_other_partitions() -> None:
    bench, _, topic_uuid = group_broker(1)
    bench.create("other", 1)
    pausing, wanting = pool(bench, 2)
    stranger = ScriptedMember(bench, "stranger")
    stranger.join("other", group_mode="shared")
    without = ((topic_uuid, 0),)
    body = g.AcquireRequest(GROUP, pausing.name, pausing.epoch, 1, 9_000, None, without)
    replies = [stranger.acquire(1, 9_000), bench.send(m.ApiKey.ACQUIRE, body)]
    replies.append(wanting.acquire(1, 9_000))
    fill(bench, 1)
    bench.advance(100)
    assert [leased(one) for one in replies] == [[], [], [(TOPIC, 0)]]


@pytest.mark.usefixtures("crashed_before")
def test_waiting_busy_member_does_not_keep_an_isolation_batch_from_an_idle_one() -> None:
    bench, _, _ = group_broker(1)
    fill(bench, 2)
    busy, idle = members_after_a_silent_one(bench, 1)
    bench.advance(500)
    busy.join()
    idle.join()
    busy.acquire(1)
    bench.settle()
    replies = [user.acquire(1, 9_000) for user in (busy, idle)]
    bench.advance(600)
    assert [leased(one) for one in replies] == [[], [(TOPIC, 0)]]


def test_records_of_a_departed_member_go_to_a_waiting_member_immediately() -> None:
    bench, _, _ = group_broker(1)
    fill(bench, 1)
    leaving, staying = pool(bench, 2)
    leaving.acquire(1)
    waiting = staying.acquire(1, 9_000)
    leaving.heartbeat(epoch=-1)
    assert leased(waiting) == [(TOPIC, 0)]


def leases_in(bench, reply):
    bench.settle()
    bench.advance(60)
    return [(one.start, one.end, one.attempt) for one in reply.result(g.AcquireResponse).ranges]


def test_waiting_request_of_a_closed_connection_gets_no_lease():
    bench, _, _ = group_broker(1)
    gone, alive = (one.acquire(wait_ms=10_000) for one in shared_pair(bench))
    gone.is_connected = False
    fill(bench, 1)
    assert leases_in(bench, alive) == [(0, 1, 1)]
    assert leases_in(bench, gone) == []


def test_lease_whose_response_cannot_be_sent_keeps_its_attempt():
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 3)
    first, second = shared_pair(bench)
    assert leases_in(bench, first.acquire(2)) == [(0, 2, 1)]
    first.settle(topic_uuid, [], [nack(1, 1, delay_ms=0)])
    first.acquire().is_connected = False
    assert sorted(leases_in(bench, second.acquire(wait_ms=10_000))) == [(1, 2, 2), (2, 3, 1)]


def test_unsent_lease_stays_with_a_member_that_has_asked_again():
    bench, _, _ = group_broker(1)
    fill(bench, 3)
    first, second = shared_pair(bench)
    first.acquire(held=[]).is_connected = False
    assert leases_in(bench, first.acquire(held=[])) == [(0, 3, 1)]
    assert leases_in(bench, second.acquire()) == []
