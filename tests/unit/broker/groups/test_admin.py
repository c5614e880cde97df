"""Administrative operations on groups."""

import pytest

from ringlog.client.errors import (
    GroupNotEmpty,
    InvalidGroup,
    InvalidRequest,
    StaleTopic,
    UnknownGroup,
)
from ringlog.client.protocol import group_admin as ga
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
    nack,
)


def test_reset_needs_an_empty_group_or_force_and_notifies_the_owner() -> None:
    bench, _, topic_uuid = group_broker(2)
    fill(bench, 10)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    user.heartbeat(owned=user.owned())
    body = ga.ResetGroupRequest(GROUP, TOPIC, topic_uuid, [ga.ResetPartition(0, 4)], force=False)
    with pytest.raises(GroupNotEmpty, match="has 1 member and"):
        bench.request(m.ApiKey.RESET_GROUP, body, m.Done)
    body.force = True
    bench.request(m.ApiKey.RESET_GROUP, body, m.Done)
    before = user.epoch
    user.heartbeat()
    assert user.epoch > before
    grant = user.held[topic_uuid, 0]
    assert grant.ledger is not None
    assert grant.ledger.committed == 4
    user.epoch = before
    late = user.settle(topic_uuid, [4, 6])
    assert late.error is not None


def test_reset_with_a_duplicate_partition_is_rejected_and_logs_nothing() -> None:
    bench, _, topic_uuid = group_broker(2)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    user.heartbeat(owned=user.owned())
    rows = [ga.ResetPartition(0, 0), ga.ResetPartition(0, 0)]
    body = ga.ResetGroupRequest(GROUP, TOPIC, topic_uuid, rows, force=True)
    with pytest.raises(InvalidRequest, match="partition 0 is listed twice"):
        bench.request(m.ApiKey.RESET_GROUP, body, m.Done)


def test_rejects_without_dead_letters_are_counted() -> None:
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 3)
    user = ScriptedMember(bench)
    user.join(dead_letter_topic="")
    user.begin()
    assert user.settle(topic_uuid, [0, 1], [nack(1, 1, kind=g.REJECT)]).error is None
    (row,) = described(bench).partitions
    assert (row.committed, row.rejected, row.parked) == (2, 1, 0)


def test_settings_can_be_altered_but_the_mode_only_while_empty() -> None:
    bench, _, _ = group_broker()
    user = ScriptedMember(bench)
    user.join()
    body = ga.AlterGroupRequest(GROUP, g.GroupSettings(max_attempts=9))
    bench.request(m.ApiKey.ALTER_GROUP, body, m.Done)
    assert described(bench).settings.max_attempts == 9
    shared = ga.AlterGroupRequest(GROUP, g.GroupSettings(group_mode="shared"))
    with pytest.raises(GroupNotEmpty):
        bench.request(m.ApiKey.ALTER_GROUP, shared, m.Done)
    user.heartbeat(epoch=g.LEAVING)
    bench.request(m.ApiKey.ALTER_GROUP, shared, m.Done)
    assert described(bench).settings.group_mode == "shared"


def test_recreated_topic_does_not_report_the_old_offsets() -> None:
    bench, _, old = group_broker(1)
    fill(bench, 10)
    user = ScriptedMember(bench)
    user.join()
    user.begin(7)
    user.heartbeat(owned=user.owned())
    assert committed(bench) == {0: 7}
    bench.delete(TOPIC)
    bench.advance(1_000)
    user.heartbeat(owned=[])
    found = described(bench)
    assert (found.health, found.partitions) == ("stuck", [])
    assert "subscribed topic 'orders' does not exist" in found.why
    new = bench.create(TOPIC, 1)
    bench.advance(2_000)
    user.heartbeat()
    assert list(user.held) == [(new, 0)] != [(old, 0)]
    assert committed(bench) == {}
    found = described(bench)
    assert [(row.topic, row.committed) for row in found.partitions] == [(TOPIC, 0)]
    assert found.members[0].owned[0].topic == TOPIC
    assert found.health == "ok"


def test_description_includes_partitions_added_while_the_group_was_empty() -> None:
    bench, _, old = group_broker(1)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    user.heartbeat(g.LEAVING)

    def reported() -> list[tuple[bytes, int, int]]:
        rows = described(bench).partitions
        assert {row.topic for row in rows} <= {TOPIC}
        return [(row.topic_uuid, row.partition, row.committed) for row in rows]

    bench.create("other", 1)
    bench.request(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest(TOPIC, 2, 10_000), m.Done)
    assert reported() == [(old, 0, 0), (old, 1, 0)]
    bench.delete(TOPIC)
    bench.advance(2_000)
    assert reported() == []
    new = bench.create(TOPIC, 1)
    assert reported() == [(new, 0, 0)]


def test_description_includes_partitions_without_offsets() -> None:
    bench, _, _ = group_broker(2)
    ScriptedMember(bench).join(group_mode="shared")
    rows = described(bench).partitions
    assert [(row.partition, row.committed) for row in rows] == [(0, -1), (1, -1)]


def test_only_an_empty_group_can_be_deleted() -> None:
    bench, _, _ = group_broker()
    user = ScriptedMember(bench)
    user.join()
    body = ga.DeleteGroupRequest(GROUP)
    with pytest.raises(GroupNotEmpty):
        bench.request(m.ApiKey.DELETE_GROUP, body, m.Done)
    user.heartbeat(epoch=g.LEAVING)
    bench.request(m.ApiKey.DELETE_GROUP, body, m.Done)
    with pytest.raises(UnknownGroup, match="ringlog group list"):
        described(bench)


def test_reset_of_a_recreated_topic_is_rejected() -> None:
    bench, _, _ = group_broker()
    ScriptedMember(bench).join()
    body = ga.ResetGroupRequest(GROUP, TOPIC, bytes(16), [ga.ResetPartition(0, 0)], force=True)
    with pytest.raises(StaleTopic):
        bench.request(m.ApiKey.RESET_GROUP, body, m.Done)


def test_returned_records_are_not_counted_as_retrying() -> None:
    bench, _, topic_uuid = group_broker()
    fill(bench, 10)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    unseen = g.Failure(2, 3, g.RELEASED, -1, g.NOT_SEEN, 1)
    user.settle(topic_uuid, [], [nack(0, 1), nack(1, 1), unseen])
    user.settle(topic_uuid, [], [nack(1, 2, kind=g.RELEASED)])  # this record failed earlier
    assert described(bench).partitions[0].retrying == 2
    user.settle(topic_uuid, [], [nack(3, 1, kind=g.RELEASED)])  # it waits, and uses no attempt
    assert described(bench).partitions[0].retrying == 3


def test_shared_dead_letter_topic_is_rejected_before_offsets_exist() -> None:
    bench, _, _ = group_broker()
    bench.create("other")
    ScriptedMember(bench).join(TOPIC, "other")
    body = ga.AlterGroupRequest(GROUP, g.GroupSettings(dead_letter_topic="letters"))
    with pytest.raises(InvalidGroup, match="several topics"):
        bench.request(m.ApiKey.ALTER_GROUP, body, m.Done)


def test_shared_dead_letter_topic_is_rejected_across_members() -> None:
    bench, _, _ = group_broker()
    bench.create("other")
    first = ScriptedMember(bench)
    first.join(TOPIC, dead_letter_topic="letters")
    with pytest.raises(InvalidGroup, match="several topics"):
        ScriptedMember(bench, "b").join("other")
    first.heartbeat(topics=["other"])
