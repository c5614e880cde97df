"""The health of a group member. Problems that need action are reported first."""

import pytest

from ringlog.client.errors import Busy, DiskFull, InvalidGroup, OffsetOutOfRange
from ringlog.client.group.acks.poll_timeout import PollBatch
from ringlog.client.group.health import health_in_group, range_fetch_states
from ringlog.client.group.joining.membership import Health as Told
from ringlog.client.health import Health
from ringlog.client.network.requests import LEADER_CHECK_MS
from ringlog.client.protocol.groups import (
    AcquireRequest,
    CommitOffsetsRequest,
    GroupHeartbeatResponse,
    SettleRequest,
    SettleResponse,
)
from tests.unit.client.group.group_world import ZERO, GroupWorld, joined

OK = Health("ok", 5, "", "")


def test_problems_are_reported_in_order_of_severity() -> None:
    world, client = joined(3)
    core, is_lapsed = client.core, False
    records = client.take()
    core.member.unhealthy_since_ms = core.coordinator.error_since_ms = 1 << 60

    def says(range_reader: Health = OK) -> tuple[str, str]:
        found = health_in_group(core, range_reader, world.now_ms)
        # After a lapse, the problem dates from the last confirmed heartbeat.
        assert found.since_ms == (client.core.member.confirmed_ms if is_lapsed else 5)
        return found.state, found.why

    assert says() == ("ok", "")
    core.member.health = Told("waiting", "a retry", "wait")
    assert says() == ("waiting", "a retry")
    core.coordinator.last_error = Busy("full")
    assert says() == ("waiting", "full")
    core.partitions[ZERO].is_full = True
    assert "too many acknowledged ranges" in says()[1]
    assert "ack, nack or reject" in health_in_group(core, OK, world.now_ms).hint
    core.in_flight.take_back(records)
    assert says() == ("waiting", "a retry"), "the coordinator knows how long the wait is"
    core.member.health = Told()
    assert "automatically" in health_in_group(core, OK, world.now_ms).hint
    assert says(Health("waiting", 5, "no leader", "")) == ("waiting", "no leader")
    world.now_ms += 60_000
    is_lapsed = True
    assert says()[0] == "waiting"
    assert "has not confirmed this member" in says()[1]
    core.member.last_error = Busy("no response")
    assert says() == ("waiting", "no response")
    core.member.health, is_lapsed = Told("stuck", "no dead letters", "make room"), False
    assert says() == ("stuck", "no dead letters")
    core.member.failure = InvalidGroup("bad name")
    assert says() == ("stuck", "bad name")
    assert says(Health("stuck", 5, "damaged", "")) == ("stuck", "damaged")


def test_silent_coordinator_is_reported_long_before_the_session_lapses() -> None:
    """An idle member in `shared` mode fetches nothing, so no late fetch would reveal it."""
    _world, client = joined(3)
    member = client.core.member
    assert member.confirmed_ms is not None
    # Both the last answered heartbeat and the next one are long polls.
    due_ms = member.confirmed_ms + 2 * member.wait_ms
    assert health_in_group(client.core, OK, due_ms + LEADER_CHECK_MS) == OK
    late_ms = due_ms + LEADER_CHECK_MS + 1
    assert not member.is_lapsed(late_ms)
    found = health_in_group(client.core, OK, late_ms)
    assert found.state == "waiting"
    assert found.why == "the group coordinator is not responding, or the connection to it is slow"
    assert "max_partition_fetch_bytes" in found.hint
    assert found.since_ms == member.confirmed_ms


@pytest.mark.parametrize("is_reported", [True, False], ids=["by heartbeats", "by refusals"])
def test_problem_keeps_its_start_time_while_records_are_delivered(
    monkeypatch: pytest.MonkeyPatch, *, is_reported: bool
) -> None:
    world, client = joined(10)
    name, is_full = "nothing_new" if is_reported else "serve", True
    answer = getattr(world.coordinator, name)

    def answer_of_a_full_disk(request: object) -> object:
        body = answer(request)
        if is_full and is_reported and isinstance(body, GroupHeartbeatResponse):
            body.health = "stuck"
        elif is_full and isinstance(body, SettleResponse):
            body.results[0].error = DiskFull("full").info()
        return body

    def later() -> Health:
        client.ack(*client.take(1))
        world.run(4_000)
        return health_in_group(client.core, OK._replace(since_ms=world.now_ms), world.now_ms)

    monkeypatch.setattr(world.coordinator, name, answer_of_a_full_disk)
    first = later()
    assert first.state != "ok"
    assert later() == later() == first
    is_full = False
    assert later()[:2] == ("ok", world.now_ms)
    is_full, well_ms = True, world.now_ms
    assert later().since_ms >= well_ms


def test_member_that_has_not_joined_is_waiting() -> None:
    client = GroupWorld().client()
    found = health_in_group(client.core, OK, 0)
    assert (found.state, "has not admitted this member" in found.why) == ("waiting", True)


def test_member_without_a_partition_is_ok_and_says_why_it_is_idle() -> None:
    world, first = joined(3)
    world.coordinator.pinned = {("t", 0): first.core.member.member_id}
    second = world.client()
    second.join()
    found = health_in_group(second.core, OK, world.now_ms)
    assert (found.state, "more members than partitions" in found.why) == ("ok", True)
    assert 'add-partitions, or group_mode="shared"' in found.hint
    assert health_in_group(first.core, OK, world.now_ms) == OK


def test_unacknowledged_poll_batch_is_reported_until_an_ack_arrives() -> None:
    world, client = joined(3, ack_timeout_ms=1_000)
    core = client.core
    core.in_flight.poll_batch = PollBatch(world.now_ms)
    records = client.take()
    core.in_flight.poll_batch = None
    world.run(1_200)
    assert "not acknowledged" in health_in_group(core, OK, world.now_ms).why
    client.ack(records[1])
    world.run(100)
    assert "not acknowledged" not in health_in_group(core, OK, world.now_ms).why


def test_lost_connection_is_reported_before_a_heartbeat_is_missed() -> None:
    world, client = joined(3)
    found = health_in_group(client.core, OK, world.now_ms, Busy("refused"))
    assert (found.state, found.why) == ("waiting", "refused")


def test_health_includes_retry_fetches() -> None:
    world, client = joined(3)
    assert range_fetch_states(client.core) == []
    client.fail(client.take()[0], delay_ms=0)
    world.run(100)
    (fetch_state,) = range_fetch_states(client.core)
    fetch_state.current_error = OffsetOutOfRange("retention was faster")
    assert range_fetch_states(client.core) == []


def refuse(patch: pytest.MonkeyPatch, world: GroupWorld, kind: type) -> None:
    serve = world.coordinator.serve
    patch.setattr(
        world.coordinator, "serve", lambda body: Busy("no") if type(body) is kind else serve(body)
    )


@pytest.mark.parametrize(
    ("mode", "kind"), [("shared", AcquireRequest), ("ordered", CommitOffsetsRequest)]
)
def test_idle_member_is_ok_again_once_the_failed_request_succeeds(mode: str, kind: type) -> None:
    world = GroupWorld(group_mode=mode)
    client = world.client()
    with pytest.MonkeyPatch.context() as patch:
        refuse(patch, world, kind)
        client.join()
        client.take()
        world.run(4_000)
        assert health_in_group(client.core, OK, world.now_ms).why == "no"
    world.run(4_000)
    assert health_in_group(client.core, OK, world.now_ms) == OK


def test_acknowledgement_error_clears_when_its_partition_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, client = joined(1)
    records = client.take()
    refuse(monkeypatch, world, SettleRequest)
    client.ack(*records)
    world.run(1_000)
    assert health_in_group(client.core, OK, world.now_ms).why == "no"
    client.member.forget("put out")
    world.run(1_000)
    assert health_in_group(client.core, OK, world.now_ms).state == "ok"
