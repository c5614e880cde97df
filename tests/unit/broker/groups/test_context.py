"""The coordinator's order of operations: append, apply, and reply after the commit."""

import pytest

from ringlog.broker.groups.log import GroupLog, OnDone
from ringlog.client.errors import Busy, NotLeader
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from tests.unit.broker.groups.group_broker import (
    GROUP,
    ScriptedMember,
    described,
    fill,
    group_broker,
)


def test_reply_waits_for_the_commit() -> None:
    bench, _, _ = group_broker()
    user = ScriptedMember(bench)
    bench.hold_flushes = True
    reply = user.send_heartbeat(0, epoch=g.JOINING, topics=["orders"])
    bench.settle()
    assert not reply.done
    bench.hold_flushes = False
    bench.settle()
    assert user.apply_response(reply).member_epoch > 0


def test_read_waits_for_earlier_appends_to_commit() -> None:
    bench, _, topic_uuid = group_broker()
    fill(bench, 7)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    bench.hold_flushes = True
    body = g.CommitOffsetsRequest(
        GROUP, user.name, user.epoch, [g.CommitPartition("orders", topic_uuid, 0, 7)]
    )
    bench.send(m.ApiKey.COMMIT_OFFSETS, body)
    read = bench.send(m.ApiKey.FETCH_COMMITTED, g.FetchCommittedRequest(GROUP))
    bench.settle()
    assert not read.done
    bench.hold_flushes = False
    bench.settle()
    rows = read.result(g.FetchCommittedResponse).partitions
    assert [row.offset for row in rows] == [7, 0]


def test_read_waits_for_leadership_confirmation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench, _, _ = group_broker()
    ScriptedMember(bench).join()
    asked: list[OnDone] = []
    monkeypatch.setattr(GroupLog, "confirm", lambda _log, callback: asked.append(callback))
    replies = [bench.send(m.ApiKey.DESCRIBE_GROUP, ga.DescribeGroupRequest(GROUP)) for _ in "ab"]
    bench.settle()
    assert [reply.done for reply in replies] == [False, False]
    asked[0](None)
    asked[1](NotLeader("another leads"))
    bench.settle()
    assert replies[0].result(ga.DescribeGroupResponse).state
    with pytest.raises(NotLeader):
        replies[1].result(ga.DescribeGroupResponse)


def test_failed_append_is_not_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    bench, _, _ = group_broker()
    ScriptedMember(bench).join()

    def refuse(_log: GroupLog, _group_id: str, _commands: object) -> None:
        raise Busy("no room")

    with monkeypatch.context() as patch:
        patch.setattr(GroupLog, "append", refuse)
        with pytest.raises(Busy):
            ScriptedMember(bench, "other").join()
    assert [row.member_id for row in described(bench).members] == ["m"]
