"""Routing, timeouts and error tracking of coordinator requests."""

import random

import pytest

from ringlog.client.errors import Busy, FencedMember, RinglogError, UnknownMember
from ringlog.client.group.coordinator_client import PAUSE_MS, Line
from ringlog.client.group.membership import Member, MemberState
from ringlog.client.network.requests import ATTEMPTS_IN_TIME, PATIENCE_MS, Answer, AtLeader
from ringlog.client.protocol.groups import (
    GROUPS_TOPIC,
    AcquireRequest,
    AcquireResponse,
    GroupHeartbeatResponse,
    GroupSettings,
    SettleRequest,
    coordinator_partition,
)
from ringlog.client.runtime.backoff import Backoff


def line_of() -> Line:
    member = Member(
        "g", "c", GroupSettings(), new_id=lambda: "id", backoff=Backoff(), rng=random.Random(1)
    )
    member.join(["t"])
    due = member.due(0)
    assert due is not None
    member.on_answer(due[0], GroupHeartbeatResponse(1, 3_000, GroupSettings()), 0)
    return Line(member, 3_000)


def test_requests_go_to_the_leader_of_the_groups_partition() -> None:
    line = line_of()
    ask = line.ask(AcquireRequest("g", "id", 1, 5, 0), lambda _answer, _now: None)
    assert ask.route == AtLeader(GROUPS_TOPIC, coordinator_partition("g"))
    assert ask.timeout_ms == 3_000


def test_timeout_allows_a_long_poll_in_every_attempt() -> None:
    body = AcquireRequest("g", "id", 1, 5, 3_000)
    ask = line_of().ask(body, lambda _answer, _now: None, held_ms=body.wait_ms)
    assert ask.timeout_ms // ATTEMPTS_IN_TIME > 3_000


@pytest.mark.parametrize(("interval_ms", "look_ms"), [(333, 333), (3_333, PATIENCE_MS)])
def test_short_session_checks_for_a_new_coordinator_sooner(interval_ms: int, look_ms: int) -> None:
    line = line_of()
    line.member.wait_ms = interval_ms
    assert line.ask(SettleRequest("g", "id", 1, []), lambda _answer, _now: None).look_ms == look_ms


@pytest.mark.parametrize("error", [UnknownMember("gone"), FencedMember("older")])
def test_unknown_member_rejoins(error: RinglogError) -> None:
    line = line_of()
    line.on_error(Answer(error=error), 50)
    assert line.member.state is MemberState.JOINING
    assert line.trouble is None


def test_other_errors_are_recorded_and_start_a_backoff() -> None:
    line = line_of()
    for answer in (Answer(error=Busy("full")), Answer(GroupSettings())):
        line.on_error(answer, 50)
        assert line.not_before_ms == 50 + PAUSE_MS
        assert line.trouble is not None
    assert line.member.state is MemberState.IN


def test_error_persists_through_other_responses_the_backoff_and_the_retry() -> None:
    line, settle, error = line_of(), SettleRequest("g", "id", 1, []), Busy("full")
    line.ask(settle, line.on_error).on_answer(Answer(error=error), 0)
    other = line.ask(AcquireRequest("g", "id", 1, 5, 0), lambda _answer, _now: None)
    other.on_answer(Answer(AcquireResponse([])), 1)
    line.on_turn_ended(PAUSE_MS - 1, has_sent_all=True)
    line.on_turn_ended(PAUSE_MS, has_sent_all=False)
    line.ask(settle, line.on_error)
    line.on_turn_ended(PAUSE_MS, has_sent_all=True)
    assert line.trouble is error
