"""Timeouts with hung brokers, slow brokers and slow connections."""

import pytest

from ringlog.client.network.connections.traffic import TransferState
from ringlog.client.network.request_timeouts import TRANSFER_CHECK_MS
from ringlog.client.network.requests import LEADER_CHECK_MS, AtLeader, Request
from ringlog.client.protocol.groups import (
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupSettings,
)
from ringlog.client.protocol.messages import ApiKey, InitProducerIdRequest, InitProducerIdResponse
from tests.unit.client.session_world import SessionWorld, ready

ID = InitProducerIdRequest()
GIVEN = InitProducerIdResponse(1, 0)
LEADER = AtLeader("t", 0)
WAIT_MS = 3_000
HEARTBEAT = GroupHeartbeatRequest("g", "m", 1, "c", WAIT_MS)


def world_of_two() -> SessionWorld:
    """Return a client connected to brokers a and b, where a leads t-0."""
    world = ready()
    world.ask(AtLeader("t", 1), ID)
    world.open("b:2")
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    return world


def next_leads(world: SessionWorld) -> None:
    """Move the leadership of t-0, and report that in the metadata responses."""
    world.leaders["t"], world.epoch = [2, 2], 2
    world.reply_metadata()


def test_one_overdue_request_reroutes_all_requests_of_a_hung_leader() -> None:
    world = world_of_two()
    beat = world.ask(LEADER, HEARTBEAT, timeout_ms=15_000)
    request = world.ask(LEADER, ID, timeout_ms=30_000)
    assert {sent.address for sent in world.inbox} == {"a:1"}
    world.inbox.clear()
    world.wait(LEADER_CHECK_MS - 1)
    assert world.inbox == []
    world.wait(1)
    assert [sent.address for sent in world.inbox] == ["b:2"], "a silent broker is avoided"
    next_leads(world)
    for sent in list(world.inbox):
        assert sent.address == "b:2"
    world.reply(world.take(ApiKey.GROUP_HEARTBEAT), GroupHeartbeatResponse(1, 1, GroupSettings()))
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    for one in (beat, request):
        response = world.answer_of(one) or pytest.fail("no response")
        assert (response.error, response.lost, response.address) == (None, True, "b:2")


def test_slow_leader_causes_metadata_refreshes_but_no_resend() -> None:
    world = world_of_two()
    request = world.ask(LEADER, ID, timeout_ms=30_000)
    sent = world.take(ApiKey.INIT_PRODUCER_ID)
    for _ in range(5):
        world.wait(LEADER_CHECK_MS)
        world.reply_metadata()
        assert world.inbox == []
    world.reply(sent, GIVEN)
    response = world.answer_of(request) or pytest.fail("no response")
    assert (response.error, response.lost) == (None, False)
    world.wait(30_000)
    assert world.inbox == []


def test_broker_that_responds_again_keeps_its_other_requests() -> None:
    world = world_of_two()
    first = world.ask(LEADER, ID, timeout_ms=30_000)
    world.wait(LEADER_CHECK_MS)
    world.ask(LEADER, HEARTBEAT, timeout_ms=15_000)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    assert world.answer_of(first) is not None
    next_leads(world)
    assert [sent.address for sent in world.inbox] == ["a:1"]


@pytest.mark.parametrize("look_ms", [333, LEADER_CHECK_MS])
def test_long_poll_is_overdue_only_after_its_wait_time(look_ms: int) -> None:
    world = world_of_two()
    world.ask(LEADER, HEARTBEAT, timeout_ms=15_000, look_ms=look_ms)
    world.take(ApiKey.GROUP_HEARTBEAT)
    world.wait(WAIT_MS + look_ms - 1)
    assert world.inbox == []
    world.wait(1)
    world.reply_metadata()
    world.wait(look_ms)
    next_leads(world)
    assert world.take(ApiKey.GROUP_HEARTBEAT).address == "b:2"


def test_request_queued_for_a_hung_leader_goes_to_the_new_leader() -> None:
    world = world_of_two()
    world.lose("a:1")
    world.wait(LEADER_CHECK_MS)
    world.ask(LEADER, ID, timeout_ms=30_000)
    assert world.opening == ["a:1"]
    world.inbox.clear()
    world.wait(LEADER_CHECK_MS)
    next_leads(world)
    assert world.take(ApiKey.INIT_PRODUCER_ID).address == "b:2"


def test_second_connection_is_opened_when_the_only_one_hangs() -> None:
    world = ready()
    world.ask(LEADER, ID, timeout_ms=30_000)
    world.inbox.clear()
    world.wait(LEADER_CHECK_MS)
    world.open(world.opening[0])
    world.wait(LEADER_CHECK_MS)
    assert any(sent.address != "a:1" for sent in world.inbox)


MOVING = [TransferState(is_arriving=True), TransferState(is_leaving=True)]


@pytest.mark.parametrize("moving", MOVING)
def test_timeout_is_extended_until_a_transfer_ends(moving: TransferState) -> None:
    world = ready()
    request = world.ask(LEADER, ID)
    world.transit = moving
    world.wait(60_000)
    assert (request.attempts, request.done) == (1, False)
    world.transit = TransferState()
    world.wait(TRANSFER_CHECK_MS)
    assert not request.done, "the response may be the next message"
    world.wait(TRANSFER_CHECK_MS)
    assert request.done


def test_timeout_is_not_extended_once_a_later_request_gets_a_response() -> None:
    world = ready()
    request = world.ask(LEADER, ID, retry=False)
    world.inbox.clear()
    world.transit = TransferState(is_arriving=True)
    for is_up in (False, True):
        world.ask(LEADER, ID, retry=False)
        world.wait(6_000)
        assert not request.done
        world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
        world.wait(TRANSFER_CHECK_MS)
        assert request.done == is_up


def test_caller_is_notified_whether_a_transfer_delays_the_response() -> None:
    world, reported = ready(), list[bool]()
    request = Request(LEADER, ID, timeout_ms=30_000, on_done=lambda *_: None, retry=False)
    request.on_transfer_check = reported.append
    world.session.submit(request, world.now_ms)
    world.apply_effects()
    for is_arriving in (False, True, False, False):
        world.transit = TransferState(is_arriving=is_arriving)
        world.wait(TRANSFER_CHECK_MS)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    world.wait(TRANSFER_CHECK_MS)
    assert reported == [False, True, True, False]


def test_heartbeats_are_resent_during_a_download() -> None:
    world = ready()
    beat = world.ask(LEADER, HEARTBEAT, timeout_ms=15_000)
    world.transit = TransferState(is_arriving=True)
    world.wait(14_000)
    assert beat.attempts == 3


@pytest.mark.parametrize(("unsent_bytes", "closed"), [(50_000, []), (60_000, ["a:1"])])
def test_expired_unsent_payload_closes_the_connection(unsent_bytes: int, closed: list[str]) -> None:
    world = ready()
    first, second = (
        Request(
            LEADER, ID, [bytes(1_000)] * 50, timeout_ms=ms, on_done=lambda *_: None, retry=False
        )
        for ms in (1_000, 9_000)
    )
    first.hard_timeout_ms = 1_700
    for request in (first, second):
        world.session.submit(request, world.now_ms)
    world.transit = TransferState(is_leaving=True, unsent_bytes=unsent_bytes)
    world.wait(1_699)
    assert not first.done
    world.wait(1)
    assert world.closed == closed
    assert (first.done, first.lost) == (True, True)
    assert first.expired_in_transit == second.done == second.lost == bool(closed)
