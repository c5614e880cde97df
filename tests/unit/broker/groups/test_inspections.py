"""Inspections that wait for a member."""

from ringlog.broker.groups.activity.inspections import MAX_PENDING, MAX_WAIT_MS
from ringlog.client.errors import Busy
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.inspection import InspectGroupRequest
from tests.unit.broker.groups.group_broker import GROUP, ScriptedMember, group_broker


def test_only_so_many_inspections_wait_for_a_silent_member() -> None:
    bench, _, _ = group_broker()
    member = ScriptedMember(bench)
    member.join()
    member.heartbeat(pid=4711)
    request = InspectGroupRequest(GROUP, limit=1, wait_ms=MAX_WAIT_MS)
    *waiting, last = (bench.send(m.ApiKey.INSPECT_GROUP, request) for _ in range(MAX_PENDING + 1))
    bench.settle()
    assert {(reply.body, reply.error) for reply in waiting} == {(None, None)}
    assert isinstance(last.error, Busy)
