"""Idle members and other groups add nothing to the cost of a record, a backlog or a topic."""

import gc
import sys

import pytest

from ringlog.broker.groups.heartbeats import GRID_MS
from ringlog.client.errors import UnknownMember
from ringlog.client.protocol import groups as g
from tests.unit.broker.groups.group_broker import TOPIC, ScriptedMember, fill, group_broker


def calls_in(action, name=None):
    """Count the calls of Python functions, or of those with this name."""
    calls = 0

    def count(frame, event, _argument):
        nonlocal calls
        calls += event == "call" and name in {None, frame.f_code.co_name}

    sys.setprofile(count)
    try:
        action()
    finally:
        sys.setprofile(None)
    return calls


def workers(bench, *topics):
    """Return one member of a shared group for each topic."""
    members = [ScriptedMember(bench, f"m{number}") for number in range(len(topics))]
    for member, topic in zip(members, topics, strict=True):
        member.join(topic, group_mode="shared")
    bench.advance(100)
    members[-1].heartbeat()
    members[-1].begin()
    bench.advance(100)
    return members


def leases_one(bench, reply):
    fill(bench, 1)
    bench.advance(0)
    assert len(reply.result(g.AcquireResponse).ranges) == 1


def calls_for_a_job(idle, idle_topic):
    bench, _, topic_uuid = group_broker(1)
    bench.create("other", 1)
    members = workers(bench, *[idle_topic] * idle, TOPIC, TOPIC)
    for offset, member in enumerate(members if idle_topic == TOPIC else members[-2:]):
        reply = member.acquire(wait_ms=9_000)  # the scheduler now has a state for the member
        leases_one(bench, reply)
        member.settle(topic_uuid, [offset, offset + 1])
    replies = [member.acquire(wait_ms=9_000) for member in members]
    first, second = replies[:2] if idle_topic == TOPIC else replies[-2:]
    leases_one(bench, first)
    calls = calls_in(lambda: leases_one(bench, second))
    assert sum(reply.done for reply in replies) == 2
    return calls


@pytest.mark.parametrize("idle_topic", [TOPIC, "other"])
@pytest.mark.own_process
def test_job_goes_to_the_longest_waiting_worker_and_visits_no_idle_ones(idle_topic):
    assert calls_for_a_job(100, idle_topic) < calls_for_a_job(10, idle_topic) + 30


def test_workers_with_different_subscriptions_are_served_in_order():
    bench, _, _ = group_broker(1)
    bench.create("other", 1)
    members = workers(bench, *[TOPIC] * 12)
    for member in members[::3]:
        member.heartbeat(topics=[TOPIC, "other"])
    replies = [member.acquire(1, 9_000) for member in members]
    fill(bench, 11)
    bench.advance(100)
    assert [one.result(g.AcquireResponse).ranges[0].start for one in replies[:11]] == [*range(11)]
    assert not replies[11].done


def test_worker_that_subscribes_while_it_waits_gets_the_new_topic():
    bench, _, _ = group_broker(1)
    bench.create("other", 1)
    members = workers(bench, "other", "other", TOPIC)
    _, reply = (member.acquire(wait_ms=9_000) for member in members[:2])
    members[1].heartbeat(topics=[TOPIC])
    leases_one(bench, reply)


@pytest.mark.own_process
def test_groups_share_one_table_of_topics_even_after_their_members_left():
    bench, _, _ = group_broker(1)
    bench.create("marker-of-a-table", 1)
    for number in range(8):
        member = ScriptedMember(bench, group_id=f"group-{number}")
        member.join()
        if number % 2:
            member.heartbeat(epoch=g.LEAVING)
        bench.advance(100)
        bench.create(f"topic-{number}", 1)
        bench.advance(100)
    gc.collect()
    # `isinstance` would evaluate lazy proxies that other tests have imported, such as Django's.
    tables = [one for one in gc.get_objects() if issubclass(type(one), dict)]
    shapes = (dict.get(one, "marker-of-a-table") for one in tables)
    assert sum(type(shape).__name__ == "TopicShape" for shape in shapes) == 1


@pytest.mark.parametrize(("is_heard", "most_checks"), [(True, 2), (False, 15)])
@pytest.mark.own_process
def test_group_does_not_keep_checking_its_sessions_during_a_backlog(is_heard, most_checks):
    bench, _, _ = group_broker(1)
    member = ScriptedMember(bench)
    member.join(session_timeout_ms=10_000)
    bench.advance(9_000)
    if is_heard:
        member.heartbeat()
    bench.backlog_since_ms = bench.monotonic_ms()

    def pass_time():
        for _ in range(95):
            bench.advance(100)

    assert 0 < calls_in(pass_time, "expired") <= most_checks
    bench.advance(1_700)
    if is_heard:
        member.heartbeat()
    else:
        with pytest.raises(UnknownMember):
            member.heartbeat()


def test_long_heartbeats_end_together_and_never_late():
    bench, _, _ = group_broker(1)
    members = workers(bench, TOPIC, TOPIC)
    for member in members:
        member.heartbeat()
    bench.advance(GRID_MS - bench.monotonic_ms() % GRID_MS + 10)
    replies = [members[0].send_heartbeat(3_000), members[1].send_heartbeat(3_050)]
    bench.advance(2_989)
    assert not any(reply.done for reply in replies)
    bench.advance(1)
    assert all(reply.done for reply in replies)
