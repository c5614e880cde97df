"""The coordinator spaces a group's permits, and gives them to the members in turn."""

import pytest

from ringlog.client.protocol.group_admin import (
    PAUSE,
    AlterGroupRequest,
    DescribeGroupRequest,
    DescribeGroupResponse,
    PauseGroupRequest,
    PauseGroupResponse,
)
from ringlog.client.protocol.groups import LEAVING, GroupSettings
from ringlog.client.protocol.messages import ApiKey, Done
from ringlog.client.protocol.rates import PermitRequest, PermitResponse
from tests.unit.broker.groups.group_broker import GROUP, ScriptedMember, group_broker


def join(bench, name, rate):
    member = ScriptedMember(bench, name)
    member.join(rate=rate, session_timeout_ms=60_000)
    return member


def ask(member, wait_ms=5_000):
    body = PermitRequest(GROUP, member.name, member.epoch, calls=9, wait_ms=wait_ms)
    return member.bench.send(ApiKey.PERMIT, body)


def granted(member):
    reply = ask(member, wait_ms=0)
    member.bench.advance(1)
    return reply.result(PermitResponse).calls


def test_members_get_their_permits_in_turn():
    bench, _, _ = group_broker()
    members = [join(bench, name, "1/s") for name in "abc"]
    replies = {member: ask(member) for member in members}
    order = ""
    for _ in range(55):
        bench.advance(100)
        for member in members:
            if replies[member].done:
                order += member.name * replies[member].result(PermitResponse).calls
                replies[member] = ask(member)
    assert order == "abcabc"


def test_idle_time_saves_no_permits():
    bench, _, _ = group_broker()
    member = join(bench, "a", "1/s")
    assert granted(member) == 1
    bench.advance(20_000)
    assert [granted(member) for _ in range(3)] == [1, 0, 0]


def test_a_group_without_members_remembers_its_last_permit():
    bench, _, _ = group_broker()
    first = join(bench, "a", "1/h")
    assert granted(first) == 1
    first.heartbeat(epoch=LEAVING)
    for _ in range(30):
        bench.advance(60_000)
    assert granted(join(bench, "b", "1/h")) == 0


def test_members_may_leave_while_they_wait():
    bench, _, _ = group_broker()
    *leaving, staying = [join(bench, name, "1/s") for name in "abc"]
    assert granted(staying) == 1
    replies = [ask(member) for member in leaving]
    for member in leaving:
        member.heartbeat(epoch=LEAVING)
    replies.append(ask(staying))
    bench.advance(1_100)
    assert [reply.result(PermitResponse).calls for reply in replies] == [0, 0, 1]


def test_a_rate_that_is_mostly_unused_is_not_called_the_limit():
    bench, _, _ = group_broker()
    member = join(bench, "a", "20/s")
    member.heartbeat(release="")

    def why_after_pairs(apart_ms):
        for _ in range(10_000 // apart_ms):
            bench.advance(apart_ms - 55)
            ask(member)
            bench.advance(5)
            ask(member)  # this call waits for the first one's interval
            bench.advance(50)
        request = DescribeGroupRequest(GROUP)
        return bench.request(ApiKey.DESCRIBE_GROUP, request, DescribeGroupResponse).why

    assert why_after_pairs(500) == ""
    assert why_after_pairs(110) == "the rate of 20/s limits the group"


def test_a_lower_rate_does_not_charge_the_last_grant_again():
    bench, _, _ = group_broker()
    member = join(bench, "a", "1000/s")
    assert granted(member) == 9
    bench.request(ApiKey.ALTER_GROUP, AlterGroupRequest(GROUP, GroupSettings(rate="1/s")), Done)
    assert granted(member) == 0
    bench.advance(1_100)
    assert granted(member) == 1


@pytest.mark.parametrize(("is_from_member", "rate"), [(False, "1/s"), (None, "5/s")])
def test_only_a_known_operators_rate_is_an_override(is_from_member, rate):
    bench, _, _ = group_broker()
    join(bench, "a", "5/s")
    for one, by_member in (("1/s", is_from_member), ("5/s", True)):
        body = AlterGroupRequest(GROUP, GroupSettings(rate=one), is_from_member=by_member)
        bench.request(ApiKey.ALTER_GROUP, body, Done)
    found = bench.request(ApiKey.DESCRIBE_GROUP, DescribeGroupRequest(GROUP), DescribeGroupResponse)
    assert found.settings.rate == rate


def test_a_paused_group_gets_no_permit():
    bench, _, _ = group_broker()
    member = join(bench, "a", "1/s")
    assert granted(member) == 1
    reply = ask(member)
    bench.request(ApiKey.PAUSE_GROUP, PauseGroupRequest(GROUP, PAUSE), PauseGroupResponse)
    bench.advance(2_000)
    assert (reply.result(PermitResponse).calls, granted(member)) == (0, 0)
