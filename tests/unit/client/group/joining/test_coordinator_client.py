"""Routing, timeouts and error tracking of coordinator requests."""

import random

import pytest

from ringlog.client.errors import Busy, FencedMember, RinglogError, UnknownMember
from ringlog.client.group.joining.coordinator_client import BACKOFF_MS, CoordinatorClient
from ringlog.client.group.joining.membership import Member, MemberState
from ringlog.client.network.requests import (
    ATTEMPTS_PER_TIMEOUT,
    LEADER_CHECK_MS,
    AtLeader,
    Response,
)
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


def coordinator_client() -> CoordinatorClient:
    member = Member(
        "g", "c", GroupSettings(), new_id=lambda: "id", backoff=Backoff(), rng=random.Random(1)
    )
    member.join(["t"])
    due = member.next_heartbeat(0)
    assert due is not None
    member.on_response(due[0], GroupHeartbeatResponse(1, 3_000, GroupSettings()), 0)
    return CoordinatorClient(member, 3_000)


def test_requests_go_to_the_leader_of_the_groups_partition() -> None:
    coordinator = coordinator_client()
    ask = coordinator.request(AcquireRequest("g", "id", 1, 5, 0), lambda _answer, _now: None)
    assert ask.route == AtLeader(GROUPS_TOPIC, coordinator_partition("g"))
    assert ask.timeout_ms == 3_000


def test_timeout_allows_a_long_poll_in_every_attempt() -> None:
    body = AcquireRequest("g", "id", 1, 5, 3_000)
    ask = coordinator_client().request(body, lambda _answer, _now: None, long_poll_ms=body.wait_ms)
    assert ask.timeout_ms // ATTEMPTS_PER_TIMEOUT > 3_000


@pytest.mark.parametrize(("interval_ms", "check_ms"), [(333, 333), (3_333, LEADER_CHECK_MS)])
def test_short_session_checks_for_a_new_coordinator_sooner(interval_ms: int, check_ms: int) -> None:
    coordinator = coordinator_client()
    coordinator.member.wait_ms = interval_ms
    assert (
        coordinator.request(
            SettleRequest("g", "id", 1, []), lambda _answer, _now: None
        ).leader_check_ms
        == check_ms
    )


@pytest.mark.parametrize("error", [UnknownMember("gone"), FencedMember("older")])
def test_unknown_member_rejoins(error: RinglogError) -> None:
    coordinator = coordinator_client()
    coordinator.on_error(Response(error=error), 50)
    assert coordinator.member.state is MemberState.JOINING
    assert coordinator.last_error is None


def test_other_errors_are_recorded_and_start_a_backoff() -> None:
    coordinator = coordinator_client()
    for answer in (Response(error=Busy("full")), Response(GroupSettings())):
        coordinator.on_error(answer, 50)
        assert coordinator.not_before_ms == 50 + BACKOFF_MS
        assert coordinator.last_error is not None
    assert coordinator.member.state is MemberState.IN


def test_error_persists_through_other_responses_the_backoff_and_the_retry() -> None:
    coordinator, settle, error = coordinator_client(), SettleRequest("g", "id", 1, []), Busy("full")
    coordinator.request(settle, coordinator.on_error).on_response(Response(error=error), 0)
    other = coordinator.request(AcquireRequest("g", "id", 1, 5, 0), lambda _answer, _now: None)
    other.on_response(Response(AcquireResponse([])), 1)
    coordinator.on_step_finished(BACKOFF_MS - 1, has_sent_all=True)
    coordinator.on_step_finished(BACKOFF_MS, has_sent_all=False)
    coordinator.request(settle, coordinator.on_error)
    coordinator.on_step_finished(BACKOFF_MS, has_sent_all=True)
    assert coordinator.last_error is error
