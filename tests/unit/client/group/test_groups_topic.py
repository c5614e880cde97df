"""Checking for and creating the `__groups` topic before a member joins."""

import random

from ringlog.client.errors import ErrorInfo, InvalidGroup, NoBrokerReachable, RegistryUnavailable
from ringlog.client.group.groups_topic import Preparation
from ringlog.client.group.membership import Member, MemberState
from ringlog.client.network.requests import ANY_BROKER, AT_CONTROLLER, Answer
from ringlog.client.protocol.groups import GroupSettings, PrepareGroupRequest, PrepareGroupResponse
from ringlog.client.protocol.messages import MetadataRequest, MetadataResponse, TopicMetadata
from ringlog.client.runtime.backoff import Backoff


class World:
    def __init__(self) -> None:
        self.member = Member(
            "g", "c", GroupSettings(), new_id=lambda: "id", backoff=Backoff(), rng=random.Random(1)
        )
        self.preparation = Preparation(self.member, 3_000)
        self.preparation.start(["t", "u"])

    def look(self, *, missing: bool = False) -> None:
        ((route, body, _, on_answer),) = self.preparation.turn()
        assert route == ANY_BROKER
        assert body == MetadataRequest(["__groups"])
        info = ErrorInfo(4, "not there") if missing else None
        row = TopicMetadata("__groups", b"", [], info)
        on_answer(Answer(MetadataResponse("c", 0, [], [row])), 0)


def test_member_joins_without_the_controller_if_the_groups_topic_exists() -> None:
    world = World()
    under_way = [world.preparation.is_under_way]
    world.look()
    under_way.append(world.preparation.is_under_way)
    assert under_way == [True, False]
    assert world.member.state is MemberState.JOINING
    assert world.preparation.turn() == []


def test_controller_is_asked_for_the_groups_topic_but_no_dead_letter_topic() -> None:
    world = World()
    world.look(missing=True)
    ((route, body, _, on_answer),) = world.preparation.turn()
    assert route == AT_CONTROLLER
    assert body == PrepareGroupRequest("g", [], "", 3_000)
    assert world.member.is_out
    on_answer(Answer(PrepareGroupResponse([])), 0)
    assert world.member.state is MemberState.JOINING


def test_failed_check_fails_the_member() -> None:
    world = World()
    world.look(missing=True)
    error = RegistryUnavailable("away")
    world.preparation.turn()[0][3](Answer(error=error), 0)
    failures = [world.member.failure]
    assert not world.preparation.is_under_way
    world.preparation.start(["t"])
    failures.append(world.member.failure)
    gone = NoBrokerReachable("nobody")
    world.preparation.turn()[0][3](Answer(error=gone), 0)
    failures.append(world.member.failure)
    assert isinstance(failures[0], RegistryUnavailable)
    assert failures[0].cause == (
        "cannot create topic '__groups', which stores the offsets of all groups: away"
    )
    assert failures[1:] == [None, gone]


def test_missing_groups_topic_is_rechecked_at_most_once_a_second() -> None:
    world = World()
    world.look()
    world.preparation.again(5_000)
    world.look()
    world.preparation.again(5_999)
    assert world.preparation.turn() == []
    world.preparation.again(6_000)
    assert world.preparation.turn() != []
    assert world.member.member_id == "id"


def test_invalid_group_name_is_not_blamed_on_the_groups_topic() -> None:
    world = World()
    world.look(missing=True)
    error = InvalidGroup("'my group' is no group id")
    world.preparation.turn()[0][3](Answer(error=error), 0)
    assert world.member.failure is error
