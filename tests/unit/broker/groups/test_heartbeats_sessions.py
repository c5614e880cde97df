"""Session deadlines, and the cost of tracking them."""

import random

from ringlog.broker.groups.heartbeats import Sessions


def test_session_expires_exactly_one_timeout_after_the_last_touch() -> None:
    sessions = Sessions()
    sessions.touch("a", 1_000, 500)
    sessions.touch("a", 1_400, 500)
    assert sessions.expired(1_899) == []
    assert sessions.expired(1_900) == ["a"]


def test_expired_members_are_listed_earliest_first_until_forgotten() -> None:
    sessions = Sessions()
    sessions.touch("late", 0, 300)
    sessions.touch("early", 0, 200)
    sessions.touch("alive", 0, 900)
    assert sessions.expired(500) == ["early", "late"]
    assert sessions.next_deadline_ms() == 200
    sessions.forget("early")
    assert sessions.expired(500) == ["late"]
    sessions.forget("late")
    assert sessions.expired(500) == []
    assert sessions.next_deadline_ms() == 900
    assert len(sessions) == 1


def test_changed_timeout_moves_the_deadline() -> None:
    sessions = Sessions()
    sessions.touch("a", 0, 1_000)
    sessions.touch("a", 10, 100)
    assert sessions.next_deadline_ms() == 110
    sessions.touch("a", 20, 5_000)
    assert sessions.expired(4_999) == []
    assert sessions.next_deadline_ms() == 5_020


def test_touch_revives_an_expired_session() -> None:
    sessions = Sessions()
    sessions.touch("a", 0, 100)
    assert sessions.expired(100) == ["a"]
    sessions.touch("a", 150, 100)
    assert sessions.expired(249) == []
    assert sessions.expired(250) == ["a"]


def test_member_that_rejoins_with_the_same_deadline_is_listed_once() -> None:
    sessions = Sessions()
    sessions.touch("a", 0, 100)
    sessions.forget("a")
    sessions.touch("a", 0, 100)
    assert sessions.expired(100) == ["a"]


def test_no_sessions_means_no_deadline() -> None:
    sessions = Sessions()
    assert sessions.next_deadline_ms() is None
    sessions.touch("a", 0, 100)
    sessions.forget("a")
    assert sessions.next_deadline_ms() is None
    assert sessions.expired(1_000) == []


def test_idle_time_counts_from_the_last_touch() -> None:
    sessions = Sessions()
    sessions.touch("a", 100, 1_000)
    sessions.touch("a", 300, 1_000)
    assert sessions.idle_ms("a", 450) == 150


def test_sessions_match_a_dictionary_of_deadlines() -> None:
    rng = random.Random(7)
    sessions = Sessions()
    deadlines: dict[str, int] = {}
    now_ms = 0
    for _step in range(3_000):
        now_ms += rng.randrange(20)
        member_id = rng.choice("abcdefgh")
        if rng.random() < 0.2:
            sessions.forget(member_id)
            deadlines.pop(member_id, None)
        else:
            timeout_ms = rng.choice([10, 100, 400])
            sessions.touch(member_id, now_ms, timeout_ms)
            deadlines[member_id] = now_ms + timeout_ms
        due_ms = sessions.next_deadline_ms()
        assert (due_ms is None) == (not deadlines)
        assert due_ms is None or due_ms <= min(deadlines.values())
        over = [name for name in deadlines if deadlines[name] <= now_ms]
        assert sessions.expired(now_ms) == sorted(over, key=lambda name: (deadlines[name], name))


def test_repeated_touches_do_not_grow_the_heap() -> None:
    sessions = Sessions()
    for turn in range(10):
        for number in range(100):
            sessions.touch(str(number), turn * 100, 10_000)
    assert len(sessions._heap) == 100
