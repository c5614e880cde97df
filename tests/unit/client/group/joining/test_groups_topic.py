"""Checking for and creating the `__groups` topic before a member joins."""

import random

from ringlog.client.errors import ErrorInfo, InvalidGroup, NoBrokerReachable, RegistryUnavailable
from ringlog.client.group.joining.groups_topic import GroupsTopicCheck
from ringlog.client.group.joining.membership import Member, MemberState
from ringlog.client.network.requests import ANY_BROKER, AT_CONTROLLER, Response
from ringlog.client.protocol.groups import GroupSettings, PrepareGroupRequest, PrepareGroupResponse
from ringlog.client.protocol.messages import MetadataRequest, MetadataResponse, TopicMetadata
from ringlog.client.runtime.backoff import Backoff


class World:
    def __init__(self) -> None:
        self.member = Member(
            "g", "c", GroupSettings(), new_id=lambda: "id", backoff=Backoff(), rng=random.Random(1)
        )
        self.preparation = GroupsTopicCheck(self.member, 3_000)
        self.preparation.start(["t", "u"])

    def look(self, *, missing: bool = False) -> None:
        ((route, body, _, on_answer),) = self.preparation.take_requests()
        assert route == ANY_BROKER
        assert body == MetadataRequest(["__groups"])
        info = ErrorInfo(4, "not there") if missing else None
        row = TopicMetadata("__groups", b"", [], info)
        on_answer(Response(MetadataResponse("c", 0, [], [row])), 0)


def test_member_joins_without_the_controller_if_the_groups_topic_exists() -> None:
    world = World()
    under_way = [world.preparation.is_running]
    world.look()
    under_way.append(world.preparation.is_running)
    assert under_way == [True, False]
    assert world.member.state is MemberState.JOINING
    assert world.preparation.take_requests() == []


def test_controller_is_asked_for_the_groups_topic_but_no_dead_letter_topic() -> None:
    world = World()
    world.look(missing=True)
    ((route, body, _, on_answer),) = world.preparation.take_requests()
    assert route == AT_CONTROLLER
    assert body == PrepareGroupRequest("g", [], "", 3_000)
    assert world.member.is_out
    on_answer(Response(PrepareGroupResponse([])), 0)
    assert world.member.state is MemberState.JOINING


def test_failed_check_fails_the_member() -> None:
    world = World()
    world.look(missing=True)
    error = RegistryUnavailable("away")
    world.preparation.take_requests()[0][3](Response(error=error), 0)
    failures = [world.member.failure]
    assert not world.preparation.is_running
    world.preparation.start(["t"])
    failures.append(world.member.failure)
    gone = NoBrokerReachable("nobody")
    world.preparation.take_requests()[0][3](Response(error=gone), 0)
    failures.append(world.member.failure)
    assert isinstance(failures[0], RegistryUnavailable)
    assert failures[0].cause == (
        "cannot create topic '__groups', which stores the offsets of all groups: away"
    )
    assert failures[1:] == [None, gone]


def test_missing_groups_topic_is_rechecked_at_most_once_a_second() -> None:
    world = World()
    world.look()
    world.preparation.recheck(5_000)
    world.look()
    world.preparation.recheck(5_999)
    assert world.preparation.take_requests() == []
    world.preparation.recheck(6_000)
    assert world.preparation.take_requests() != []
    assert world.member.member_id == "id"


def test_invalid_group_name_is_not_blamed_on_the_groups_topic() -> None:
    world = World()
    world.look(missing=True)
    error = InvalidGroup("'my group' is not a valid group id")
    world.preparation.take_requests()[0][3](Response(error=error), 0)
    assert world.member.failure is error
