"""The group protocols, one request at a time: timeouts, fencing, bad input and restarts."""

import contextlib

import pytest

from ringlog.broker.kafka.groups.consumer_protocol import encode_assignment
from ringlog.broker.kafka.messages import admin, groups
from ringlog.client import Admin
from tests.features.kafka.members import (
    ClassicMember,
    ConsumerMember,
    await_coordinator,
    commit,
    describe,
    form_pair,
    offsets,
)
from tests.features.kafka.wire import KafkaBroker, batch
from tests.features.metrics.scraping import scrape_when
from tests.fixtures.waiting import until


@pytest.fixture
def connect(broker):
    """Opens connections to a broker that serves group `g`, and has three records in `t-0`."""
    with contextlib.ExitStack() as stack:
        wire = stack.enter_context(broker.wire())
        await_coordinator(wire)
        assert [wire.produce(batch()).error_code for _ in range(3)] == [0, 0, 0]
        yield lambda: stack.enter_context(broker.wire())


def test_commits_are_checked_and_offsets_can_be_deleted(broker, connect):
    wire = connect()
    assert commit(wire, 1, member="m", epoch=1) == 25
    assert commit(wire, 1, group="x" * 256) == commit(wire, 1, group="") == 24
    assert commit(wire, 1, partition=2) == 3
    assert commit(wire, 1, metadata="x" * 5000) == 12
    assert describe(wire).group_state == "Dead"
    assert [commit(wire, offset) for offset in (3, 4, 2)] == [0, 0, 0]
    assert commit(wire, 0, partition=1) == 0
    assert offsets(wire) == {0: 2, 1: 0}
    assert commit(wire, -1, partition=1) == 0
    asked = groups.OffsetFetchRequest("g", [groups.OffsetFetchRequestTopic("t", [0, 1, 7])])
    (topic,) = wire.ask(asked, groups.OffsetFetchResponse, 1).topics
    assert [row.committed_offset for row in topic.partitions] == [2, -1, -1]

    def delete():
        row = groups.OffsetDeleteRequestTopic("t", [groups.OffsetDeleteRequestPartition(0)])
        response = wire.ask(groups.OffsetDeleteRequest("g", [row]), groups.OffsetDeleteResponse)
        return response.topics[0].partitions[0].error_code

    member = ConsumerMember(wire, "a")
    member.join()
    assert delete() == 86
    member.heartbeat(member_epoch=-1)
    assert (delete(), offsets(wire)) == (0, {})
    with Admin(broker.address) as admin:
        assert not admin.describe_group("g").partitions


def test_commits_during_a_classic_rebalance(connect):
    first, second = ClassicMember(connect()), ClassicMember(connect())
    first.join()
    assert first.commit(1) == 27
    first.sync()
    second.send_join()
    until(lambda: first.heartbeat() == 27)
    assert first.commit(2) == 0
    assert first.sync().error_code == 27
    old_generation = first.generation
    assert len(first.join().members) == 2
    assert commit(first.wire, 3, member=first.id, epoch=old_generation) == 22
    assert commit(first.wire, 3) == 25
    assert offsets(first.wire) == {0: 2}


def test_a_silent_member_is_expelled_but_a_waiting_one_is_not(connect):
    silent, waiting = (ClassicMember(connect(), session_ms=ms) for ms in (1500, 1000))
    silent.join()
    silent.sync()
    assert [row.member_id for row in waiting.join().members] == [waiting.id]
    assert silent.heartbeat() == silent.join().error_code == 25


def test_a_rebalance_waits_no_longer_than_its_timeout(connect):
    slow, other = (ClassicMember(connect(), rebalance_ms=500) for _ in range(2))
    slow.join()
    assert [row.member_id for row in other.join().members] == [other.id]
    assert slow.heartbeat() == 25
    until(lambda: other.heartbeat() == 25, "the removal of a leader that never assigns")
    assert describe(other.wire).group_state == "Empty"


def test_a_static_leader_is_replaced_without_a_rebalance_and_then_fenced(connect):
    old, follower = ClassicMember(connect(), "one"), ClassicMember(connect())
    form_pair(old, follower)
    new = ClassicMember(connect(), "one")
    joined = new.join()
    assert (joined.leader, joined.skip_assignment) == (new.id, True)
    assert (new.generation, new.sync().assignment) == (old.generation, b"1")
    assert (old.heartbeat(), follower.heartbeat()) == (82, 0)
    leave = groups.LeaveGroupRequest("g", members=[groups.MemberIdentity("", "one")] * 2)
    rows = follower.wire.ask(leave, groups.LeaveGroupResponse).members
    assert ([row.error_code for row in rows], follower.heartbeat()) == ([0, 25], 27)


def test_joins_that_do_not_fit_are_refused(broker, connect):
    wire, member = connect(), ClassicMember(connect())
    assert member.join(protocols=("p", "q")).protocol_name == "p"
    assert ClassicMember(wire, "s").join(protocols=("r",)).error_code == 23
    assert ClassicMember(wire, "s").join(protocols=()).error_code == 23
    assert ClassicMember(wire, "s").join(metadata=bytes(300_000)).error_code == 10
    assert ClassicMember(wire, "s", session_ms=5).join().error_code == 26
    assert ClassicMember(wire, "s" * 256).join().error_code == 42
    refused = ConsumerMember(wire, "a").join()
    assert refused.error_code == 23
    assert "classic protocol" in refused.error_message
    assert member.heartbeat() == 0
    wire.ask(groups.LeaveGroupRequest("g", member.id), groups.LeaveGroupResponse, 0)
    with Admin(broker.address) as admin:
        admin.alter_group("g", group_mode="shared")
    assert "group_mode=ordered" in ConsumerMember(wire, "a").join().error_message


def test_assignments_pass_unchanged_even_if_they_overlap_or_make_no_sense(broker, connect):
    wire, other = connect(), connect()

    def join(link, member_id=""):
        rows = [groups.JoinGroupRequestProtocol("p", b"\xff")]
        link.send(groups.JoinGroupRequest("g", 60_000, -1, member_id, None, "consumer", rows), 0)

    join(wire)
    leader = wire.receive(groups.JoinGroupResponse, 0)[1].member_id
    join(other)
    until(lambda: describe(wire).group_state == "PreparingRebalance")
    join(wire, leader)
    joined = wire.receive(groups.JoinGroupResponse, 0)[1]
    data = encode_assignment({"t": [0, 0, 1, 9, -1], "missing": [0]})
    rows = [groups.SyncGroupRequestAssignment(row.member_id, data) for row in joined.members]
    sync = groups.SyncGroupRequest("g", joined.generation_id, leader, assignments=rows)
    assert wire.ask(sync, groups.SyncGroupResponse, 0).assignment == data
    assert [row.member_assignment for row in describe(wire).members] == [data, data]
    with Admin(broker.address) as admin:
        assert sorted(len(row.partitions) for row in admin.describe_group("g").members) == [0, 2]


def test_a_partition_moves_only_after_its_owner_releases_it(connect):
    wire = connect()
    first, second = ConsumerMember(wire, "a"), ConsumerMember(wire, "b")
    first.join()
    first.await_partitions(2)
    epoch = first.epoch
    assert first.heartbeat(topic_partitions=[]).member_epoch == epoch  # it has not started yet
    first.acknowledge()
    second.join()
    first.await_partitions(1)
    second.heartbeat()
    assert second.partitions == []
    first.acknowledge()
    before = second.epoch
    second.await_partitions(1)
    assert commit(wire, 0, member="b", epoch=before, partition=second.partitions[0]) == 113
    assert commit(wire, 0, member="b", epoch=second.epoch, partition=second.partitions[0]) == 0
    assert second.heartbeat(member_epoch=before).assignment is not None  # a lost response
    assert second.heartbeat(member_epoch=99).error_code == 110


def test_a_member_that_keeps_a_revoked_partition_is_expelled(connect):
    first, second = ConsumerMember(connect(), "a"), ConsumerMember(connect(), "b")
    first.join(rebalance_timeout_ms=200)
    first.await_partitions(2)
    second.join()
    second.await_partitions(2)
    assert first.heartbeat().error_code == 25


def test_patterns_the_range_assignor_and_instance_ids(broker, connect):
    wire = connect()
    first, second = ConsumerMember(wire, "a"), ConsumerMember(wire, "b")
    assert first.join(subscribed_topic_regex="(").error_code == 128
    assert first.join(server_assignor="other").error_code == 112
    assert first.join(subscribed_topic_names=None).error_code == 42
    settings = {"subscribed_topic_regex": "t.*|__groups", "server_assignor": "range"}
    first.join(subscribed_topic_names=[], instance_id="one", **settings)
    assert second.join(instance_id="one").error_code == 111
    second.join(subscribed_topic_names=[], **settings)
    broker.create_topic("t2", 2)
    broker.create_topic("not", 2)

    def settled():
        return [one.acknowledge() and one.partitions for one in (first, second)] == [[0, 0], [1, 1]]

    until(settled, lambda: (first.partitions, second.partitions))


def test_members_and_offsets_survive_a_restart(tmp_path):
    with KafkaBroker(tmp_path) as broker, broker.wire() as one, broker.wire() as two:
        broker.create_topic("t", 2)
        await_coordinator(one)
        leader, follower = ClassicMember(one), ClassicMember(two)
        form_pair(leader, follower)
        assert leader.commit(0) == 0
    with KafkaBroker(tmp_path) as broker, broker.wire() as leader.wire:
        follower.wire = leader.wire
        await_coordinator(leader.wire)
        assert (leader.heartbeat(), follower.sync().assignment) == (0, b"2")
        assert offsets(leader.wire) == {0: 0}
        leader.wire.ask(groups.LeaveGroupRequest("g", leader.id), groups.LeaveGroupResponse, 0)
    with KafkaBroker(tmp_path) as broker, broker.wire() as follower.wire:
        await_coordinator(follower.wire)
        assert follower.heartbeat() == 27
        assert follower.join().generation_id == leader.generation + 1


def test_metrics_report_the_members_and_the_lag(tmp_path):
    with KafkaBroker(tmp_path, metrics_listen="127.0.0.1:0") as broker, broker.wire() as wire:
        broker.create_topic("t")
        await_coordinator(wire)
        assert [wire.produce(batch()).error_code for _ in range(3)] == [0, 0, 0]
        member = ClassicMember(wire)
        member.join()
        member.sync()
        assert member.commit(1) == 0
        address = broker.server.metrics_endpoint
        scrape = scrape_when(address, "group_lag_records", 2, group="g", topic="t")
        assert scrape("group_members", group="g") == 1


def test_share_groups_have_no_coordinator(broker):
    with broker.wire() as wire:
        response = wire.ask(
            groups.FindCoordinatorRequest("id", 2), groups.FindCoordinatorResponse, 3
        )
    assert (response.error_code, response.node_id) == (42, -1)
    assert "share groups" in response.error_message


def test_the_offsets_of_a_repeated_group_are_sent_once(broker):
    rows = [groups.OffsetFetchRequestGroup("g", topics=None)] * 100
    with broker.wire() as wire:
        await_coordinator(wire)
        assert commit(wire, 0) == 0
        response = wire.ask(groups.OffsetFetchRequest(groups=rows), groups.OffsetFetchResponse)
    assert [(row.group_id, len(row.topics)) for row in response.groups] == [("g", 1)]


def test_an_empty_group_keeps_its_types(connect):
    def types():
        (row,) = wire.ask(groups.ListGroupsRequest(), groups.ListGroupsResponse).groups
        return row.group_state, row.group_type, row.protocol_type

    wire = connect()
    assert describe(wire).error_code == 69
    assert commit(wire, 0) == 0
    assert types() == ("Empty", "classic", "")
    classic = ClassicMember(wire)
    kind = classic.join().protocol_type
    assert classic.id.startswith("test-")
    wire.ask(groups.LeaveGroupRequest("g", classic.id), groups.LeaveGroupResponse, 0)
    assert types() == ("Empty", "classic", kind)
    member = ConsumerMember(wire, "a")
    assert member.join(subscribed_topic_names=[f"t{n}" for n in range(1001)]).error_code == 0
    member.heartbeat(member_epoch=-1)
    assert types() == ("Empty", "consumer", "consumer")
    request = groups.ConsumerGroupDescribeRequest(["g"])
    assert wire.ask(request, groups.ConsumerGroupDescribeResponse).groups[0].group_state == "Empty"


def test_the_session_timeout_can_be_set_before_the_group_exists(broker):
    def alter(value, operation=0):
        setting = admin.IncrementalAlterConfigsRequestAlterableConfig(name, operation, value)
        rows = [admin.IncrementalAlterConfigsRequestAlterConfigsResource(32, "g", [setting])]
        request = admin.IncrementalAlterConfigsRequest(rows)
        return wire.ask(request, admin.IncrementalAlterConfigsResponse).responses[0].error_code

    def described():
        request = admin.DescribeConfigsRequest([admin.DescribeConfigsResource(32, "g", [name])])
        return wire.ask(request, admin.DescribeConfigsResponse).results[0].configs[0].value

    name = "consumer.session.timeout.ms"
    with broker.wire() as wire, Admin(broker.address) as native:
        assert (alter("44999"), alter("soon"), described()) == (40, 40, "45000")
        assert (alter("50000"), described()) == (0, "50000")
        assert native.describe_group("g").settings["session_timeout_ms"] == 50_000
        assert (alter(None, 1), described()) == (0, "45000")


def test_a_partition_that_its_owner_never_saw_is_not_waited_for(connect):
    first, second, third = (ConsumerMember(connect(), name) for name in "abc")
    first.join()
    first.await_partitions(2)
    second.join()
    first.await_partitions(1)
    first.acknowledge()  # grants the other partition to the second, which does not ask
    third.join()
    assert second.heartbeat(subscribed_topic_names=["other"], member_epoch=1).error_code == 0
    until(lambda: second.heartbeat(member_epoch=1) and third.heartbeat() and third.partitions)
