"""Joins, heartbeats, session expiry and leave requests."""

from contextlib import nullcontext

import pytest

from ringlog.broker.groups.expiry import EXPIRY_INTERVAL_MS
from ringlog.broker.groups.heartbeats import MAX_HEARTBEAT_MS
from ringlog.client.errors import (
    GroupSettingsDiffer,
    GroupTaken,
    InvalidRequest,
    LimitExceeded,
    UnknownMember,
)
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.group_admin import AlterGroupRequest
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    ScriptedMember,
    described,
    fill,
    group_broker,
    records_of,
    restart_after_crash,
)


def test_first_member_gets_all_partitions_with_their_ledgers() -> None:
    bench, _, topic_uuid = group_broker(3)
    user = ScriptedMember(bench)
    answer = user.join()
    assert user.numbers == [0, 1, 2]
    assert answer.heartbeat_interval_ms == 10_000 // 3
    assert all(row.ledger is not None for row in user.held.values())
    assert answer.settings.max_attempts == 4
    assert {key[0] for key in user.held} == {topic_uuid}


def test_second_member_gets_its_share_after_the_first_releases_it() -> None:
    bench, _, _ = group_broker(4)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join()
    first.heartbeat(owned=first.owned())
    second.join()
    assert second.numbers == []
    waiting = second.send_heartbeat(3_000)
    bench.advance(60)
    assert not waiting.done
    kept = first.heartbeat()
    assert len(kept.assignment or ()) == 2
    first.heartbeat(owned=first.owned())
    bench.settle()
    second.apply_response(waiting)
    assert len(second.numbers) == len(first.numbers) == 2
    assert not set(first.held) & set(second.held)


def test_heartbeat_waits_until_its_deadline_or_a_newer_heartbeat() -> None:
    bench, _, _ = group_broker()
    user = ScriptedMember(bench)
    user.join()
    user.heartbeat(owned=user.owned())
    waiting = user.send_heartbeat(60_000)
    bench.advance(MAX_HEARTBEAT_MS - 1)
    assert not waiting.done
    bench.advance(1)
    assert user.apply_response(waiting).assignment is None
    waiting = user.send_heartbeat(1_000)
    user.heartbeat()
    assert waiting.done


def test_silent_member_expires_and_is_told_to_rejoin() -> None:
    bench, _, _ = group_broker()
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join(session_timeout_ms=2_000)
    bench.advance(1_500)
    second.join()
    bench.advance(1_000)
    bench.settle()
    second.heartbeat()
    assert second.numbers == [0, 1]
    with pytest.raises(UnknownMember, match="join again"):
        first.heartbeat()


def test_leave_frees_partitions_immediately_and_is_idempotent() -> None:
    bench, _, _ = group_broker()
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join()
    second.join()
    first.heartbeat(epoch=g.LEAVING)
    first.heartbeat(epoch=g.LEAVING)
    bench.advance(60)
    second.heartbeat()
    assert second.numbers == [0, 1]


def test_first_member_sets_the_settings_and_a_mismatch_shows_both_values() -> None:
    bench, _, _ = group_broker()
    ScriptedMember(bench, "a").join(max_attempts=7, group_mode="failover")
    with pytest.raises(GroupSettingsDiffer, match="max_attempts=7, but this member requested 8"):
        ScriptedMember(bench, "b").join(max_attempts=8)
    assert ScriptedMember(bench, "c").join().settings.max_attempts == 7
    assert ScriptedMember(bench, "d").join(group_mode="ordered").settings.group_mode == "ordered"


def test_exclusive_group_accepts_one_member() -> None:
    bench, _, _ = group_broker()
    ScriptedMember(bench, "a").join(group_mode="exclusive")
    with pytest.raises(GroupTaken, match="client 'client'"):
        ScriptedMember(bench, "b").join()


@pytest.mark.usefixtures("crashed_before")
def test_expiry_charges_the_first_record_and_makes_the_rest_suspects() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 10)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join(session_timeout_ms=1_000, retry_backoff_ms=0)
    first.begin()
    first.settle(topic_uuid, [0, 2], handed_end=7)
    bench.advance(500)
    second.join()
    bench.advance(600)
    second.heartbeat()
    (grant,) = second.held.values()
    assert grant.ledger is not None
    assert grant.ledger.careful_until == 7
    assert [(row.start, row.attempt) for row in grant.ledger.retries] == [(2, 2)]
    result = second.settle(topic_uuid, handed_end=3, alone=2)
    assert result.error is None
    assert second.settle(topic_uuid, [2, 3], handed_end=3).committed == 3


@pytest.mark.usefixtures("crashed_before")
def test_leaving_with_a_failure_is_treated_as_a_crash() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 10)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join(retry_backoff_ms=0)
    first.begin()
    first.settle(topic_uuid, [0, 2], handed_end=7)
    second.join()
    first.heartbeat(epoch=g.FAILING)
    first.heartbeat(epoch=g.FAILING)
    bench.advance(60)
    second.heartbeat()
    (grant,) = second.held.values()
    assert grant.ledger is not None
    assert grant.ledger.careful_until == 7
    assert [(row.start, row.attempt) for row in grant.ledger.retries] == [(2, 2)]


def test_crash_on_the_last_attempt_dead_letters_the_record_immediately() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 10)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join(session_timeout_ms=1_000, retry_backoff_ms=0, max_attempts=2)
    first.begin()
    first.settle(topic_uuid, [0, 2], handed_end=7)
    bench.advance(1_100)
    second.join()
    second.begin()
    second.settle(topic_uuid, handed_end=3, alone=2)
    bench.advance(1_100)
    (dead_letter,) = records_of(bench, f"{TOPIC}.{GROUP}.dlq")
    assert (dead_letter.value, dict(dead_letter.headers)["ringlog.dlq.attempts"]) == (b"2", b"2")


def test_broker_stall_expires_no_members() -> None:
    bench, _, _ = group_broker()
    user = ScriptedMember(bench)
    user.join(session_timeout_ms=2_000)
    bench.clock_ms += 60_000
    bench.settle()
    user.heartbeat()
    bench.advance(1_900)
    user.heartbeat()
    bench.advance(2_100)
    with pytest.raises(UnknownMember):
        user.heartbeat()


@pytest.mark.usefixtures("crashed_before")
def test_member_without_a_reported_position_does_not_extend_the_suspect_range() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 10)
    first, second, third = (ScriptedMember(bench, name) for name in "abc")
    first.join(session_timeout_ms=1_000)
    first.begin()
    first.settle(topic_uuid, [0, 2], handed_end=7)
    bench.advance(1_100)
    second.join()
    bench.advance(1_100)
    third.join()
    (grant,) = third.held.values()
    assert grant.ledger is not None
    assert grant.ledger.careful_until == 7
    assert [(row.start, row.attempt) for row in grant.ledger.retries] == [(2, 2)]


@pytest.mark.usefixtures("crashed_before")
def test_delayed_ack_does_not_lower_an_end_that_was_reported_after_it() -> None:
    bench, _, topic_uuid = group_broker(1)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join(session_timeout_ms=1_000)
    first.begin()
    delayed = first.send_settle(topic_uuid, [0, 2], handed_end=2)
    first.settle(topic_uuid, handed_end=7)
    assert not delayed.done
    fill(bench, 10)
    bench.advance(500)
    assert delayed.result(g.SettleResponse).results[0].committed == 2
    second.join()
    bench.advance(700)
    second.heartbeat()
    (grant,) = second.held.values()
    assert grant.ledger is not None
    assert grant.ledger.careful_until == 7


@pytest.mark.parametrize("handed_end", [0, 10_000])
@pytest.mark.usefixtures("crashed_before")
def test_in_flight_estimate_is_limited_to_the_high_watermark(handed_end: int) -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 10)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join(session_timeout_ms=1_000)
    first.begin()
    first.settle(topic_uuid, [0, 2], handed_end=handed_end) if handed_end else first.heartbeat()
    bench.advance(500)
    second.join()
    bench.advance(600)
    second.heartbeat()
    (grant,) = second.held.values()
    assert grant.ledger is not None
    assert grant.ledger.careful_until == 10


def test_a_crash_counts_although_it_lost_the_report_of_the_first_fetch() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 10)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join(session_timeout_ms=1_000)
    first.begin()
    first.settle(topic_uuid, [], handed_end=0)
    bench.advance(500)
    second.join()
    bench.advance(600)
    second.heartbeat()
    (grant,) = second.held.values()
    assert [(one.start, one.attempt) for one in grant.ledger.retries] == [(0, 2)]


def sharing(user: ScriptedMember, *topics: str) -> ScriptedMember:
    """Return a shared-mode member that has set initial offsets and confirmed its assignment."""
    user.join(*topics, group_mode="shared")
    user.begin()
    user.heartbeat(owned=user.owned())
    return user


@pytest.mark.parametrize("how", ["grown", "made again", "subscribed", "given back"])
def test_shared_mode_sends_new_partitions_with_their_ledgers(how: str) -> None:
    bench, _, topic_uuid = group_broker(1)
    other = bench.create("other")
    user = sharing(ScriptedMember(bench))
    key = (topic_uuid, 0)
    if how == "grown":
        bench.request(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest(TOPIC, 2, 10_000), m.Done)
        key = (topic_uuid, 1)
    elif how == "made again":
        bench.delete(TOPIC)
        key = (bench.create(TOPIC), 0)
    elif how == "subscribed":
        user.heartbeat(topics=[TOPIC, "other"])
        key = (other, 0)
    else:
        user.held.clear()
    bench.advance(100)
    user.heartbeat(owned=user.owned() if how == "given back" else None)
    assert user.held[key].ledger is not None


def test_unsubscribing_in_shared_mode_releases_the_leases_of_that_topic() -> None:
    bench, _, _ = group_broker(1)
    bench.create("other")
    fill(bench, 3)
    first, second = sharing(ScriptedMember(bench, "a")), sharing(ScriptedMember(bench, "b"))

    def leased(user: ScriptedMember) -> list[tuple[int, int, int]]:
        reply = user.acquire(held=[])
        bench.settle()
        return [(row.start, row.end, row.attempt) for row in reply.result(g.AcquireResponse).ranges]

    bench.advance(100)
    assert leased(first) == [(0, 3, 1)]
    first.heartbeat(topics=["other"], owned=first.owned())
    assert leased(second) == [], "acks may still arrive"
    first.heartbeat(owned=first.owned())
    assert (leased(first), leased(second)) == ([], [(0, 3, 1)])


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_partitions_added_later_are_read_from_the_start(mode: str) -> None:
    bench, client, topic_uuid = group_broker(2)
    user = ScriptedMember(bench)
    user.join(group_mode=mode)
    del user.held[topic_uuid, 1]  # an original partition that has no committed offset
    user.begin()
    user.heartbeat(epoch=g.LEAVING)

    def next_member_from_start() -> list[bool]:
        user.bench.advance(100)
        user.join()
        reported = [grant.from_start for grant in user.held.values()]
        user.heartbeat(epoch=g.LEAVING)
        return reported

    bench.request(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest(TOPIC, 3, 10_000), m.Done)
    assert next_member_from_start() == [False, False, True]
    bench.delete(TOPIC)
    bench.advance(EXPIRY_INTERVAL_MS)
    user.bench = restart_after_crash(bench, client)
    user.bench.create(TOPIC, 2)
    assert next_member_from_start() == [True, True]


@pytest.mark.parametrize(
    ("behind_ms", "caught_up_ms", "is_in"),
    [(2_900, 0, True), (3_200, 0, False), (1_500, 200, False)],
)
def test_request_backlog_postpones_expiry_by_at_most_one_session(
    behind_ms: int, caught_up_ms: int, *, is_in: bool
) -> None:
    bench, _, _ = group_broker()
    user = ScriptedMember(bench)
    user.join(session_timeout_ms=2_000)
    bench.advance(1_000)
    bench.backlog_since_ms = bench.monotonic_ms()
    bench.advance(behind_ms)
    bench.backlog_since_ms = None
    bench.advance(caught_up_ms)
    with nullcontext() if is_in else pytest.raises(UnknownMember):
        user.heartbeat()


def test_acks_renew_the_session() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 4)
    user = ScriptedMember(bench)
    user.join(session_timeout_ms=10_000)
    user.begin()
    for end in range(1, 5):
        bench.advance(6_000)
        assert user.settle(topic_uuid, [end - 1, end]).committed == end


def test_join_needs_topics_and_respects_the_member_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ringlog.broker.groups.heartbeats.MAX_MEMBERS", 1)
    bench, _, _ = group_broker()
    for _ in range(2):
        ScriptedMember(bench, "a").join()
    with pytest.raises(LimitExceeded):
        ScriptedMember(bench, "b").join()
    with pytest.raises(InvalidRequest, match="must list the topics"):
        ScriptedMember(bench, "a").heartbeat(epoch=g.JOINING, settings=g.GroupSettings())


def test_group_is_waiting_if_some_members_hang_and_stuck_if_all_do() -> None:
    bench, _, _ = group_broker()
    users = [ScriptedMember(bench, "a"), ScriptedMember(bench, "b")]
    for user in users:
        user.join()
    reported = []
    for user in users:
        user.heartbeat(hanging=g.Hanging("no end", "look at it", []))
        found = described(bench)
        reported.append((found.health, found.why, found.hint))
    assert reported == [
        ("waiting", "member client a: no end", "look at it"),
        ("stuck", "member client a (and 1 more): no end", "look at it"),
    ]


def test_member_that_never_releases_a_revoked_partition_is_expelled() -> None:
    bench, _, _ = group_broker()
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join()
    everything = first.owned()
    second.join()
    for _ in range(200):
        reply = first.send_heartbeat(0, owned=everything)
        second.heartbeat()
        if reply.error is not None:
            break
        first.apply_response(reply)
        bench.advance(5_000)
    assert [member.member_id for member in described(bench).members] == ["b"]


@pytest.mark.parametrize("mode", ["ordered", "exclusive"])
def test_member_joining_right_after_a_mode_change_owns_its_assignment(mode: str) -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 3)
    first, second = ScriptedMember(bench, "a"), ScriptedMember(bench, "b")
    first.join(group_mode="shared")
    first.begin()
    first.heartbeat(epoch=g.LEAVING)
    body = AlterGroupRequest(GROUP, g.GroupSettings(group_mode=mode))
    bench.request(m.ApiKey.ALTER_GROUP, body, m.Done)
    second.join()
    assert all(second.settle(uuid, [0, 1]).error is None for uuid, _ in second.held)
    bench.advance(100)
    second.heartbeat()
    assert second.settle(topic_uuid, [0, 3]).committed == 3
