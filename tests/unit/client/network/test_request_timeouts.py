"""Brokers that hang, and brokers that are only slow."""

import pytest

from ringlog.client.network.request_timeouts import AGAIN_MS
from ringlog.client.network.requests import PATIENCE_MS, AtLeader, Request
from ringlog.client.network.traffic import Transit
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
    """Brokers a and b have greeted; a leads t-0, and has answered nothing since."""
    world = ready()
    world.ask(AtLeader("t", 1), ID)
    world.open("b:2")
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    return world


def next_leads(world: SessionWorld) -> None:
    """Another one leads from now on, and whoever asks is told."""
    world.leaders["t"], world.epoch = [2, 2], 2
    world.reply_metadata()


def test_what_one_request_finds_out_moves_all_that_a_hung_leader_owes() -> None:
    world = world_of_two()
    beat = world.ask(LEADER, HEARTBEAT, timeout_ms=15_000)
    request = world.ask(LEADER, ID, timeout_ms=30_000)
    assert {sent.address for sent in world.inbox} == {"a:1"}
    world.inbox.clear()
    world.wait(PATIENCE_MS - 1)
    assert world.inbox == []
    world.wait(1)
    assert [sent.address for sent in world.inbox] == ["b:2"], "a silent one is not asked"
    next_leads(world)
    for sent in list(world.inbox):
        assert sent.address == "b:2"
    world.reply(world.take(ApiKey.GROUP_HEARTBEAT), GroupHeartbeatResponse(1, 1, GroupSettings()))
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    for one in (beat, request):
        answer = world.answer_of(one) or pytest.fail("no answer")
        assert (answer.error, answer.lost, answer.address) == (None, True, "b:2")


def test_it_is_looked_again_and_again_and_a_slow_leader_is_asked_once() -> None:
    world = world_of_two()
    request = world.ask(LEADER, ID, timeout_ms=30_000)
    sent = world.take(ApiKey.INIT_PRODUCER_ID)
    for _ in range(5):
        world.wait(PATIENCE_MS)
        world.reply_metadata()
        assert world.inbox == []
    world.reply(sent, GIVEN)
    answer = world.answer_of(request) or pytest.fail("no answer")
    assert (answer.error, answer.lost) == (None, False)
    world.wait(30_000)
    assert world.inbox == []


def test_who_is_heard_of_again_keeps_what_is_not_late() -> None:
    world = world_of_two()
    first = world.ask(LEADER, ID, timeout_ms=30_000)
    world.wait(PATIENCE_MS)
    world.ask(LEADER, HEARTBEAT, timeout_ms=15_000)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    assert world.answer_of(first) is not None
    next_leads(world)
    assert [sent.address for sent in world.inbox] == ["a:1"]


@pytest.mark.parametrize("look_ms", [333, PATIENCE_MS])
def test_an_answer_that_may_be_held_back_is_late_after_that(look_ms: int) -> None:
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


def test_what_waits_for_a_connection_to_a_hung_leader_goes_to_the_next_one() -> None:
    world = world_of_two()
    world.lose("a:1")
    world.wait(PATIENCE_MS)
    world.ask(LEADER, ID, timeout_ms=30_000)
    assert world.opening == ["a:1"]
    world.inbox.clear()
    world.wait(PATIENCE_MS)
    next_leads(world)
    assert world.take(ApiKey.INIT_PRODUCER_ID).address == "b:2"


def test_who_knows_only_the_hung_one_by_a_connection_makes_another() -> None:
    world = ready()
    world.ask(LEADER, ID, timeout_ms=30_000)
    world.inbox.clear()
    world.wait(PATIENCE_MS)
    world.open(world.opening[0])
    world.wait(PATIENCE_MS)
    assert any(sent.address != "a:1" for sent in world.inbox)


MOVING = [Transit(is_arriving=True), Transit(is_leaving=True)]


@pytest.mark.parametrize("moving", MOVING)
def test_no_time_ends_while_a_message_moves_and_soon_after_it_does(moving: Transit) -> None:
    world = ready()
    request = world.ask(LEADER, ID)
    world.transit = moving
    world.wait(60_000)
    assert (request.attempts, request.done) == (1, False)
    world.transit = Transit()
    world.wait(AGAIN_MS)
    assert not request.done, "its answer may be right behind that message"
    world.wait(AGAIN_MS)
    assert request.done


def test_a_busy_link_does_not_excuse_a_broker_that_answers_later_questions() -> None:
    world = ready()
    request = world.ask(LEADER, ID, retry=False)
    world.inbox.clear()
    world.transit = Transit(is_arriving=True)
    for is_up in (False, True):
        world.ask(LEADER, ID, retry=False)
        world.wait(6_000)
        assert not request.done
        world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
        world.wait(AGAIN_MS)
        assert request.done == is_up


def test_who_asks_is_told_whether_the_link_holds_the_answer_up() -> None:
    world, told = ready(), list[bool]()
    request = Request(LEADER, ID, timeout_ms=30_000, on_done=lambda *_: None, retry=False)
    request.on_look = told.append
    world.session.submit(request, world.now_ms)
    world.act()
    for is_arriving in (False, True, False, False):
        world.transit = Transit(is_arriving=is_arriving)
        world.wait(AGAIN_MS)
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    world.wait(AGAIN_MS)
    assert told == [False, True, True, False]


def test_heartbeats_go_on_leaving_behind_a_download() -> None:
    world = ready()
    beat = world.ask(LEADER, HEARTBEAT, timeout_ms=15_000)
    world.transit = Transit(is_arriving=True)
    world.wait(14_000)
    assert beat.attempts == 3


@pytest.mark.parametrize(("unsent_bytes", "closed"), [(50_000, []), (60_000, ["a:1"])])
def test_a_payload_that_has_not_left_in_its_time_takes_the_connection_with_it(
    unsent_bytes: int, closed: list[str]
) -> None:
    world = ready()
    first, second = (
        Request(
            LEADER, ID, [bytes(1_000)] * 50, timeout_ms=ms, on_done=lambda *_: None, retry=False
        )
        for ms in (1_000, 9_000)
    )
    first.most_ms = 1_700
    for request in (first, second):
        world.session.submit(request, world.now_ms)
    world.transit = Transit(is_leaving=True, unsent_bytes=unsent_bytes)
    world.wait(1_699)
    assert not first.done
    world.wait(1)
    assert world.closed == closed
    assert (first.done, first.lost) == (True, True)
    assert first.outran == second.done == second.lost == bool(closed)
