"""An acquire waits for up to 20 s, so every event that makes records available must serve it."""

from ringlog.broker.groups.leases.lease_handler import LeaseHandler
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    ScriptedMember,
    fill,
    group_broker,
    nack,
    shared_pair,
)

WAIT_MS = 20_000


def offsets_leased(bench, reply):
    bench.settle()
    bench.advance(200)
    assert reply.done, "the acquire is still waiting"
    return [(one.start, one.end) for one in reply.result(g.AcquireResponse).ranges]


def waiting(bench, member):
    reply = member.acquire(wait_ms=WAIT_MS)
    bench.settle()
    bench.advance(200)
    assert not reply.done
    return reply


def test_a_new_subscription_gets_the_records_that_were_waiting():
    bench, _, _ = group_broker(1)
    bench.create("other", 1)
    shared_pair(bench)
    fill(bench, 2)
    member = ScriptedMember(bench)
    member.join("other")
    reply = waiting(bench, member)
    member.heartbeat(topics=["other", TOPIC])
    assert offsets_leased(bench, reply) == [(0, 2)]


def test_the_leases_of_a_member_that_unsubscribes_go_to_a_waiting_one():
    bench, _, _ = group_broker(1)
    bench.create("other", 1)
    first, second = shared_pair(bench)
    fill(bench, 2)
    assert offsets_leased(bench, first.acquire()) == [(0, 2)]
    first.heartbeat(topics=["other"])
    reply = waiting(bench, second)
    first.heartbeat(owned=[])
    assert offsets_leased(bench, reply) == [(0, 2)]


def test_records_behind_a_retry_are_leased_once_the_group_no_longer_blocks():
    def set_retry_order(value):
        request = ga.AlterGroupRequest(GROUP, g.GroupSettings(retry_order=value))
        bench.request(m.ApiKey.ALTER_GROUP, request, m.Done)

    bench, _, topic_uuid = group_broker(1)
    member, _ = shared_pair(bench)
    set_retry_order("block")
    fill(bench, 2)
    assert offsets_leased(bench, member.acquire(1)) == [(0, 1)]
    member.settle(topic_uuid, failed=[nack(0, 1, delay_ms=600_000)])
    reply = waiting(bench, member)
    set_retry_order("continue")
    assert offsets_leased(bench, reply) == [(1, 2)]


def test_a_retry_that_falls_due_during_a_search_is_not_overlooked(monkeypatch):
    search = LeaseHandler._lease

    def slow_search(*arguments):
        found = search(*arguments)
        bench.clock_ms += 1
        bench.wall_ms += 1
        return found

    bench, _, topic_uuid = group_broker(1)
    member, _ = shared_pair(bench)
    fill(bench, 2)
    assert offsets_leased(bench, member.acquire(1)) == [(0, 1)]
    assert offsets_leased(bench, member.acquire(1)) == [(1, 2)]
    monkeypatch.setattr(LeaseHandler, "_lease", slow_search)

    # The search is that of a new request.
    member.settle(topic_uuid, failed=[nack(0, 1, delay_ms=1)])
    assert offsets_leased(bench, member.acquire(wait_ms=WAIT_MS)) == [(0, 1)]

    # The search follows an event.
    reply = waiting(bench, member)
    member.settle(topic_uuid, failed=[nack(1, 1, delay_ms=1)])
    assert offsets_leased(bench, reply) == [(1, 2)]
