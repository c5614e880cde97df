"""Admin operations on consumer groups, against a broker core."""

from datetime import UTC, datetime

import pytest

from ringlog.client.errors import (
    GroupNotEmpty,
    InvalidArgument,
    NoBrokerReachable,
    OffsetOutOfRange,
    OutcomeUnknown,
    PartitionDamaged,
    UnknownGroup,
    UnknownTopic,
)
from ringlog.client.network.requests import Response
from ringlog.client.protocol.group_admin import DeleteGroupRequest, ResetGroupRequest
from ringlog.client.protocol.messages import ListOffsetsRequest, Message
from ringlog.client.protocol.replicas import WatchEndsRequest
from ringlog.storage.records.codec import encode_batch
from tests.unit.broker.core_bench import Bench
from tests.unit.broker.groups.group_broker import (
    GROUP,
    TOPIC,
    ScriptedMember,
    broker_with_truncated_log,
    fill,
)
from tests.unit.broker.replicas.test_manager import damage
from tests.unit.client.admin.test_operations import CALLS, play
from tests.unit.client.admin_harness import AdminHarness


def with_group(partitions: int = 2) -> tuple[AdminHarness, ScriptedMember]:
    harness = AdminHarness(partitions)
    fill(harness.bench, 10)
    user = ScriptedMember(harness.bench)
    user.join()
    user.begin()
    return harness, user


def test_list_includes_groups_of_all_coordinator_partitions() -> None:
    harness = AdminHarness()
    for name in ("a", "b", "c"):
        ScriptedMember(harness.bench, "m", name).join()
    found = harness.run(harness.calls.list_groups())
    assert [(row.group_id, row.members, row.topics) for row in found] == [
        (name, 1, (TOPIC,)) for name in ("a", "b", "c")
    ]


def test_describe_reports_lag_with_and_without_members() -> None:
    harness, user = with_group()
    user.settle(harness.topic_uuid, [0, 4])
    found = harness.run(harness.calls.describe_group(GROUP))
    assert (found.state, found.lag, found.partitions[0].lag) == ("stable", 6, 6)
    assert [member.member_id for member in found.members] == ["m"]
    assert found.settings["max_attempts"] == 4
    user.heartbeat(epoch=-1)
    harness.bench.advance(1_000)
    fill(harness.bench, 5)
    found = harness.run(harness.calls.describe_group(GROUP))
    assert (found.state, found.members, found.lag) == ("empty", (), 11)


def test_empty_group_with_an_offset_past_the_end_is_stuck() -> None:
    harness = AdminHarness(1)
    harness.bench = broker_with_truncated_log()
    found = harness.run(harness.calls.describe_group(GROUP))
    assert found.health == "stuck"
    assert "ends at offset 0, below the committed offset 10" in found.why
    assert found.partitions[0].trouble == found.why
    harness.run(harness.calls.reset_group(GROUP, TOPIC, {0: 0}, force=False))
    assert harness.run(harness.calls.describe_group(GROUP)).health == "ok"


def test_unknown_group_raises() -> None:
    harness = AdminHarness()
    with pytest.raises(UnknownGroup, match="'nope'"):
        harness.run(harness.calls.describe_group("nope"))


def test_reset_moves_to_the_requested_position() -> None:
    harness, user = with_group()
    user.settle(harness.topic_uuid, [0, 4])
    user.heartbeat(epoch=-1)
    for to, offset in (("latest", 10), ("earliest", 0), ({0: 7}, 7), (2**47, 10)):
        moved = harness.run(harness.calls.reset_group(GROUP, TOPIC, to, force=False))
        assert moved[0] == offset
        found = harness.run(harness.calls.describe_group(GROUP))
        assert found.partitions[0].committed == offset
    with pytest.raises(InvalidArgument, match="to is 'soon'"):
        harness.run(harness.calls.reset_group(GROUP, TOPIC, "soon", force=False))
    with pytest.raises(InvalidArgument):
        harness.run(harness.calls.reset_group(GROUP, TOPIC, {5: 1}, force=False))
    with pytest.raises(
        OffsetOutOfRange, match="11 is beyond the end offset of orders-0, which is 10"
    ):
        harness.run(harness.calls.reset_group(GROUP, TOPIC, {0: 11}, force=False))


def test_rejected_reset_has_a_helpful_error() -> None:
    harness, _ = with_group()
    with pytest.raises(GroupNotEmpty, match="--force"):
        harness.run(harness.calls.reset_group(GROUP, TOPIC, "latest", force=False))
    with pytest.raises(UnknownTopic, match=f"{TOPIC!r} is a topic, .*: name the group first"):
        harness.run(harness.calls.reset_group(TOPIC, GROUP, "latest", force=False))


def test_reset_in_an_unread_topic_succeeds_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    harness, _ = with_group()
    harness.bench.create("other")
    harness.run(harness.calls.reset_group(GROUP, TOPIC, "latest", force=True))
    assert "never read" not in caplog.text
    assert harness.run(harness.calls.reset_group(GROUP, "other", "latest", force=True))[0] == 0
    assert f"had never read other (its topics: {TOPIC})" in caplog.text


def test_lost_response_makes_reset_unknown_but_delete_succeed() -> None:
    harness, user = with_group()
    user.heartbeat(epoch=-1)
    harness.lose = lambda body: isinstance(body, ResetGroupRequest)
    with pytest.raises(OutcomeUnknown, match="may have been carried out"):
        harness.run(harness.calls.reset_group(GROUP, TOPIC, "latest", force=False))
    harness.lose = lambda _body: False
    harness.run(harness.calls.delete_group(GROUP))
    assert [type(body) for body in harness.requests][-1] is DeleteGroupRequest
    with pytest.raises(UnknownGroup):
        harness.run(harness.calls.delete_group(GROUP))


def test_alter_group_changes_settings_by_name() -> None:
    harness, _ = with_group()
    harness.run(harness.calls.alter_group(GROUP, max_attempts=9, dead_letter_topic=None))
    settings = harness.run(harness.calls.describe_group(GROUP)).settings
    assert (settings["max_attempts"], settings["dead_letter_topic"]) == (9, "")


def test_reset_to_a_time_does_not_skip_records_produced_after_the_lookup() -> None:
    harness, _user = with_group(1)

    def write_behind_it(body: Message) -> bool:
        if isinstance(body, ListOffsetsRequest):
            fill(harness.bench, 3)
        return False

    harness.lose = write_behind_it
    assert harness.run(harness.calls.reset_group(GROUP, TOPIC, 2**47, force=True)) == {0: 10}


def test_no_groups_exist_before_the_first_join() -> None:
    harness = AdminHarness()
    harness.bench = Bench()
    assert harness.run(harness.calls.list_groups()) == []
    with pytest.raises(UnknownGroup, match="no consumer has joined"):
        harness.run(harness.calls.describe_group(GROUP))


def test_delete_succeeds_if_the_group_is_gone_after_a_lost_response() -> None:
    _, asked = play(CALLS.delete_group(GROUP), Response(error=UnknownGroup("none"), lost=True))
    assert [body for _, body in asked] == [DeleteGroupRequest(GROUP)]


def test_reset_rejects_seconds_or_an_offset_as_a_timestamp() -> None:
    harness, _ = with_group()
    harness.bench.produce(
        encode_batch([b"a", b"b"], timestamps=[1_000, 3_000]), topic=TOPIC, partition=1
    )
    for slip in (3, 1_800_000_000):
        with pytest.raises(InvalidArgument, match=r"before 1974.*a datetime"):
            harness.run(harness.calls.reset_group(GROUP, TOPIC, slip, force=True))
    for to, offset in ((0, 0), (datetime.fromtimestamp(2, UTC), 1)):
        assert harness.run(harness.calls.reset_group(GROUP, TOPIC, to, force=True))[1] == offset


def test_reset_dry_run_returns_offsets_and_changes_nothing() -> None:
    harness, _ = with_group()
    assert (
        harness.run(harness.calls.reset_group(GROUP, TOPIC, "latest", force=True, dry_run=True))[0]
        == 10
    )
    assert harness.run(harness.calls.describe_group(GROUP)).partitions[0].committed == 0
    with pytest.raises(
        OffsetOutOfRange, match="11 is beyond the end offset of orders-0, which is 10"
    ):
        harness.run(harness.calls.reset_group(GROUP, TOPIC, {0: 11}, force=False, dry_run=True))


def test_reset_of_an_unknown_group_explains_how_to_create_it() -> None:
    harness, _ = with_group()
    with pytest.raises(UnknownGroup, match="pass create=True"):
        harness.run(harness.calls.reset_group("new", TOPIC, "latest", force=False))


@pytest.mark.parametrize("reader", ["its own", "another group's", "none"])
def test_group_is_not_ok_while_a_leader_does_not_respond(reader: str) -> None:
    harness, user = with_group()
    if not (has_member := reader == "its own"):
        user.heartbeat(epoch=-1)
    if reader == "another group's":
        ScriptedMember(harness.bench, "m", "other").join()
    silence = NoBrokerReachable("it is gone")
    harness.internal_client.refuse = lambda body: (
        silence if isinstance(body, WatchEndsRequest) else None
    )
    for _ in range(9):
        harness.bench.advance(1_000)
    found = harness.run(harness.calls.describe_group(GROUP))
    assert (found.health, "orders-0" in found.why, "it is gone" in found.why) == (
        *("waiting", True, True),
    )
    assert not has_member or user.heartbeat().health == "waiting"
    assert not any(isinstance(body, ListOffsetsRequest) for body in harness.requests)
    harness.internal_client.refuse = lambda _body: None
    for _ in range(2):
        harness.bench.advance(1_000)
    assert harness.run(harness.calls.describe_group(GROUP)).health == "ok"


@pytest.mark.parametrize("has_begun", [True, False])
@pytest.mark.parametrize("reader", ["its own", "another group's", "none"])
def test_group_is_stuck_on_a_damaged_partition(reader: str, *, has_begun: bool) -> None:
    harness = AdminHarness(2)
    user = ScriptedMember(harness.bench)
    user.join()
    if not has_begun:
        del user.held[harness.topic_uuid, 1]
    user.begin()
    if not (has_member := reader == "its own"):
        user.heartbeat(epoch=-1)
    if reader == "another group's":
        ScriptedMember(harness.bench, "m", "other").join()
    harness.bench.core.partitions.damage(harness.bench.partition(TOPIC, 1), damage())
    harness.bench.advance(8_000)
    found = harness.run(harness.calls.describe_group(GROUP))
    assert (found.health, "orders-1 is damaged" in found.why) == ("stuck", True)
    assert "ringlog log verify" in found.hint
    assert ["is damaged" in row.trouble for row in found.partitions] == [False, True]
    assert not has_member or user.heartbeat().health == "stuck"


@pytest.mark.parametrize("has_member", [True, False])
def test_group_is_stuck_only_at_the_offsets_of_lost_records(
    monkeypatch: pytest.MonkeyPatch, *, has_member: bool
) -> None:
    harness, user = with_group(1)
    if not has_member:
        user.heartbeat(epoch=-1)
    hint = "ringlog group reset {} t --offset 0=4 --force"
    refusals = [(damage(), PartitionDamaged("offsets 1 to 4 are lost", hint=hint.format("GROUP")))]
    partitions = harness.bench.core.partitions
    damaged = [partitions.find(TOPIC, b"", 0)]
    monkeypatch.setattr(partitions.damage_handler, "permanent_errors", lambda _: refusals)
    monkeypatch.setattr(partitions.damage_handler, "damaged_partitions", lambda: damaged)

    def told_at(offset: int) -> tuple[str, str, str]:
        harness.run(harness.calls.reset_group(GROUP, TOPIC, {0: offset}, force=True))
        harness.bench.advance(6_000)
        if has_member:
            user.heartbeat()
        found = harness.run(harness.calls.describe_group(GROUP))
        assert found.partitions[0].hint == found.hint
        return found.health, found.hint, found.partitions[0].trouble

    well, stuck = ("ok", "", ""), ("stuck", hint.format(GROUP), "offsets 1 to 4 are lost")
    assert [told_at(offset) for offset in (0, 1, 3, 4, 1)] == [well, stuck, stuck, well, stuck]
    refusals.clear()  # the disk can read the damaged range again
    assert told_at(1) == well
