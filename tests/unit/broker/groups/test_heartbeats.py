"""Members of a group: joins, heartbeats, sessions, goodbyes."""

from contextlib import nullcontext

import pytest

from ringlog.broker.groups.coordinator import EXPIRY_EVERY_MS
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
from tests.unit.broker.groups.office_bench import (
    GROUP,
    TOPIC,
    User,
    again,
    described,
    fill,
    office,
    records_of,
)


def test_a_first_member_gets_all_partitions_with_their_ledgers() -> None:
    bench, _, topic_uuid = office(3)
    user = User(bench)
    answer = user.join()
    assert user.numbers == [0, 1, 2]
    assert answer.heartbeat_interval_ms == 10_000 // 3
    assert all(row.ledger is not None for row in user.held.values())
    assert answer.settings.max_attempts == 4
    assert {key[0] for key in user.held} == {topic_uuid}


def test_a_second_member_gets_its_share_once_the_first_has_given_it_back() -> None:
    bench, _, _ = office(4)
    first, second = User(bench, "a"), User(bench, "b")
    first.join()
    first.beat(owned=first.owned())
    second.join()
    assert second.numbers == []
    waiting = second.send_beat(3_000)
    bench.advance(60)
    assert not waiting.done
    kept = first.beat()
    assert len(kept.assignment or ()) == 2
    first.beat(owned=first.owned())
    bench.settle()
    second.heard(waiting)
    assert len(second.numbers) == len(first.numbers) == 2
    assert not set(first.held) & set(second.held)


def test_a_heartbeat_waits_until_its_time_is_up_and_a_newer_one_answers_it() -> None:
    bench, _, _ = office()
    user = User(bench)
    user.join()
    user.beat(owned=user.owned())
    waiting = user.send_beat(60_000)
    bench.advance(MAX_HEARTBEAT_MS - 1)
    assert not waiting.done
    bench.advance(1)
    assert user.heard(waiting).assignment is None
    waiting = user.send_beat(1_000)
    user.beat()
    assert waiting.done


def test_who_is_silent_for_a_session_is_put_out_and_told_so() -> None:
    bench, _, _ = office()
    first, second = User(bench, "a"), User(bench, "b")
    first.join(session_timeout_ms=2_000)
    bench.advance(1_500)
    second.join()
    bench.advance(1_000)
    bench.settle()
    second.beat()
    assert second.numbers == [0, 1]
    with pytest.raises(UnknownMember, match="join again"):
        first.beat()


def test_a_goodbye_frees_at_once_and_can_be_said_twice() -> None:
    bench, _, _ = office()
    first, second = User(bench, "a"), User(bench, "b")
    first.join()
    second.join()
    first.beat(epoch=g.LEAVING)
    first.beat(epoch=g.LEAVING)
    bench.advance(60)
    second.beat()
    assert second.numbers == [0, 1]


def test_settings_are_the_first_members_and_others_are_refused_with_both_values() -> None:
    bench, _, _ = office()
    User(bench, "a").join(max_attempts=7, group_mode="failover")
    with pytest.raises(GroupSettingsDiffer, match="max_attempts=7, and this member names 8"):
        User(bench, "b").join(max_attempts=8)
    assert User(bench, "c").join().settings.max_attempts == 7
    assert User(bench, "d").join(group_mode="ordered").settings.group_mode == "ordered"


def test_an_exclusive_group_takes_one_member() -> None:
    bench, _, _ = office()
    User(bench, "a").join(group_mode="exclusive")
    with pytest.raises(GroupTaken, match="client 'client'"):
        User(bench, "b").join()


def test_a_lost_member_counts_an_attempt_for_its_first_record_and_the_next_is_careful() -> None:
    bench, _, topic_uuid = office(1)
    fill(bench, 10)
    first, second = User(bench, "a"), User(bench, "b")
    first.join(session_timeout_ms=1_000, retry_backoff_ms=0)
    first.begin()
    first.settle(topic_uuid, [0, 2], handed_end=7)
    bench.advance(500)
    second.join()
    bench.advance(600)
    second.beat()
    (grant,) = second.held.values()
    assert grant.ledger is not None
    assert grant.ledger.careful_until == 7
    assert [(row.start, row.attempt) for row in grant.ledger.retries] == [(2, 2)]
    result = second.settle(topic_uuid, handed_end=3, alone=2)
    assert result.error is None
    assert second.settle(topic_uuid, [2, 3], handed_end=3).committed == 3


def test_who_leaves_because_of_an_unknown_record_is_judged_like_a_lost_one_at_once() -> None:
    bench, _, topic_uuid = office(1)
    fill(bench, 10)
    first, second = User(bench, "a"), User(bench, "b")
    first.join(retry_backoff_ms=0)
    first.begin()
    first.settle(topic_uuid, [0, 2], handed_end=7)
    second.join()
    first.beat(epoch=g.FAILING)
    first.beat(epoch=g.FAILING)
    bench.advance(60)
    second.beat()
    (grant,) = second.held.values()
    assert grant.ledger is not None
    assert grant.ledger.careful_until == 7
    assert [(row.start, row.attempt) for row in grant.ledger.retries] == [(2, 2)]


def test_a_record_whose_last_attempt_cost_its_member_is_copied_at_once() -> None:
    bench, _, topic_uuid = office(1)
    fill(bench, 10)
    first, second = User(bench, "a"), User(bench, "b")
    first.join(session_timeout_ms=1_000, retry_backoff_ms=0, max_attempts=2)
    first.begin()
    first.settle(topic_uuid, [0, 2], handed_end=7)
    bench.advance(1_100)
    second.join()
    second.begin()
    second.settle(topic_uuid, handed_end=3, alone=2)
    bench.advance(1_100)
    (letter,) = records_of(bench, f"{TOPIC}.{GROUP}.dlq")
    assert (letter.value, dict(letter.headers)["ringlog.dlq.attempts"]) == (b"2", b"2")


def test_a_broker_that_stood_still_puts_nobody_out_for_it() -> None:
    bench, _, _ = office()
    user = User(bench)
    user.join(session_timeout_ms=2_000)
    bench.clock_ms += 60_000
    bench.settle()
    user.beat()
    bench.advance(1_900)
    user.beat()
    bench.advance(2_100)
    with pytest.raises(UnknownMember):
        user.beat()


def test_a_member_that_has_not_said_how_far_it_is_had_nothing_behind_what_is_careful() -> None:
    bench, _, topic_uuid = office(1)
    fill(bench, 10)
    first, second, third = (User(bench, name) for name in "abc")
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


@pytest.mark.parametrize("handed_end", [0, 10_000])
def test_no_member_had_more_in_hand_than_there_is(handed_end: int) -> None:
    bench, _, topic_uuid = office(1)
    fill(bench, 10)
    first, second = User(bench, "a"), User(bench, "b")
    first.join(session_timeout_ms=1_000)
    first.begin()
    first.settle(topic_uuid, [0, 2], handed_end=handed_end) if handed_end else first.beat()
    bench.advance(500)
    second.join()
    bench.advance(600)
    second.beat()
    (grant,) = second.held.values()
    assert grant.ledger is not None
    assert grant.ledger.careful_until == 10


def sharing(user: User, *topics: str) -> User:
    """A member of mode `shared` that has begun, and has said what it holds."""
    user.join(*topics, group_mode="shared")
    user.begin()
    user.beat(owned=user.owned())
    return user


@pytest.mark.parametrize("how", ["grown", "made again", "subscribed", "given back"])
def test_in_mode_shared_what_comes_later_is_told_with_its_ledger(how: str) -> None:
    bench, _, topic_uuid = office(1)
    other = bench.create("other")
    user = sharing(User(bench))
    key = (topic_uuid, 0)
    if how == "grown":
        bench.ask(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest(TOPIC, 2, 10_000), m.Done)
        key = (topic_uuid, 1)
    elif how == "made again":
        bench.delete(TOPIC)
        key = (bench.create(TOPIC), 0)
    elif how == "subscribed":
        user.beat(topics=[TOPIC, "other"])
        key = (other, 0)
    else:
        user.held.clear()
    bench.advance(100)
    user.beat(owned=user.owned() if how == "given back" else None)
    assert user.held[key].ledger is not None


def test_in_mode_shared_leases_go_back_with_a_topic_that_is_wanted_no_more() -> None:
    bench, _, _ = office(1)
    bench.create("other")
    fill(bench, 3)
    first, second = sharing(User(bench, "a")), sharing(User(bench, "b"))

    def leased(user: User) -> list[tuple[int, int, int]]:
        reply = user.acquire(held=[])
        bench.settle()
        return [(row.start, row.end, row.attempt) for row in reply.result(g.AcquireResponse).ranges]

    bench.advance(100)
    assert leased(first) == [(0, 3, 1)]
    first.beat(topics=["other"], owned=first.owned())
    assert leased(second) == [], "verdicts may still come"
    first.beat(owned=first.owned())
    assert (leased(first), leased(second)) == ([], [(0, 3, 1)])


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_what_came_after_a_group_began_with_a_topic_is_read_from_its_start(mode: str) -> None:
    bench, courier, topic_uuid = office(2)
    user = User(bench)
    user.join(group_mode=mode)
    del user.held[topic_uuid, 1]  # was there from the first, and nobody has begun with it
    user.begin()
    user.beat(epoch=g.LEAVING)

    def next_member_is_told() -> list[bool]:
        user.bench.advance(100)
        user.join()
        told = [grant.from_start for grant in user.held.values()]
        user.beat(epoch=g.LEAVING)
        return told

    bench.ask(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest(TOPIC, 3, 10_000), m.Done)
    assert next_member_is_told() == [False, False, True]
    bench.delete(TOPIC)
    bench.advance(EXPIRY_EVERY_MS)
    user.bench = again(bench, courier)
    user.bench.create(TOPIC, 2)
    assert next_member_is_told() == [True, True]


@pytest.mark.parametrize(
    ("behind_ms", "caught_up_ms", "is_in"),
    [(2_900, 0, True), (3_200, 0, False), (1_500, 200, False)],
)
def test_a_broker_that_is_behind_waits_one_more_session_for_a_heartbeat(
    behind_ms: int, caught_up_ms: int, *, is_in: bool
) -> None:
    bench, _, _ = office()
    user = User(bench)
    user.join(session_timeout_ms=2_000)
    bench.advance(1_000)
    bench.behind_since_ms = bench.monotonic_ms()
    bench.advance(behind_ms)
    bench.behind_since_ms = None
    bench.advance(caught_up_ms)
    with nullcontext() if is_in else pytest.raises(UnknownMember):
        user.beat()


def test_verdicts_keep_a_member_in_as_heartbeats_do() -> None:
    bench, _, topic_uuid = office(1)
    fill(bench, 4)
    user = User(bench)
    user.join(session_timeout_ms=10_000)
    user.begin()
    for end in range(1, 5):
        bench.advance(6_000)
        assert user.settle(topic_uuid, [end - 1, end]).committed == end


def test_a_join_needs_topics_and_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ringlog.broker.groups.heartbeats.MAX_MEMBERS", 1)
    bench, _, _ = office()
    for _ in range(2):
        User(bench, "a").join()
    with pytest.raises(LimitExceeded):
        User(bench, "b").join()
    with pytest.raises(InvalidRequest, match="names the topics"):
        User(bench, "a").beat(epoch=g.JOINING, topics=[], settings=g.GroupSettings())


def test_a_group_waits_while_some_members_hang_and_is_stuck_when_all_do() -> None:
    bench, _, _ = office()
    users = [User(bench, "a"), User(bench, "b")]
    for user in users:
        user.join()
    told = []
    for user in users:
        user.beat(hanging=g.Hanging("no end", "look at it", []))
        found = described(bench)
        told.append((found.health, found.why, found.hint))
    assert told == [
        ("waiting", "member client a: no end", "look at it"),
        ("stuck", "member client a (and 1 more): no end", "look at it"),
    ]


def test_a_member_that_never_gives_back_is_put_out() -> None:
    bench, _, _ = office()
    first, second = User(bench, "a"), User(bench, "b")
    first.join()
    everything = first.owned()
    second.join()
    for _ in range(200):
        reply = first.send_beat(0, owned=everything)
        second.beat()
        if reply.error is not None:
            break
        first.heard(reply)
        bench.advance(5_000)
    assert [member.member_id for member in described(bench).members] == ["b"]


@pytest.mark.parametrize("mode", ["ordered", "exclusive"])
def test_who_joins_right_behind_a_change_of_mode_owns_what_it_is_told(mode: str) -> None:
    bench, _, topic_uuid = office(1)
    fill(bench, 3)
    first, second = User(bench, "a"), User(bench, "b")
    first.join(group_mode="shared")
    first.begin()
    first.beat(epoch=g.LEAVING)
    body = AlterGroupRequest(GROUP, g.GroupSettings(group_mode=mode))
    bench.ask(m.ApiKey.ALTER_GROUP, body, m.Done)
    second.join()
    assert all(second.settle(uuid, [0, 1]).error is None for uuid, _ in second.held)
    bench.advance(100)
    second.beat()
    assert second.settle(topic_uuid, [0, 3]).committed == 3
