"""One member against answers that are values."""

import itertools
import random

import pytest

from ringlog.client.errors import (
    Busy,
    CoordinatorNotReady,
    GroupSettingsDiffer,
    GroupTaken,
    RinglogError,
    UnknownMember,
)
from ringlog.client.group.membership import AllLost, Granted, Key, Member, MemberState, Revoked
from ringlog.client.protocol.groups import (
    JOINING,
    LEAVING,
    Grant,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupSettings,
    LedgerView,
    PartitionSet,
)
from ringlog.client.runtime.backoff import Backoff

UUID = b"u" * 16
LEDGER = LedgerView(0, -1, [], [], [], 0)


class World:
    """A member, and the heartbeats it sends."""

    def __init__(self) -> None:
        ids = itertools.count(1)
        self.settings = GroupSettings(max_attempts=9)
        self.member = Member(
            "g",
            "me",
            self.settings,
            new_id=lambda: f"id{next(ids)}",
            backoff=Backoff(),
            rng=random.Random(3),
        )
        self.now_ms = 100

    def due(self) -> GroupHeartbeatRequest | None:
        due = self.member.due(self.now_ms)
        if due is None:
            return None
        self.number, body = due
        return body

    def reply(
        self, epoch: int, *held: int, fresh: tuple[int, ...] = (), number: int | None = None
    ) -> None:
        """An assignment of partitions `held`, those in `fresh` with a ledger."""
        grants = [Grant("t", UUID, one, epoch, LEDGER if one in fresh else None) for one in held]
        self.say(GroupHeartbeatResponse(epoch, 3_000, GroupSettings(), grants), number)

    def nothing_new(self, epoch: int, number: int | None = None) -> None:
        self.say(GroupHeartbeatResponse(epoch, 3_000, GroupSettings()), number)

    def say(self, answer: GroupHeartbeatResponse | RinglogError, number: int | None = None) -> None:
        number = self.number if number is None else number
        self.member.on_answer(number, answer, self.now_ms)


def owned(*partitions: int) -> list[PartitionSet]:
    return [PartitionSet("t", UUID, list(partitions))] if partitions else []


def joined(*partitions: int) -> World:
    """A member that holds those and has told so; a heartbeat waits at the coordinator."""
    world = World()
    world.member.join(["t"])
    world.due()
    world.reply(1, *partitions, fresh=partitions)
    if partitions:
        world.due()
        world.nothing_new(1)
    parked = world.due()
    assert parked is not None
    assert parked.wait_ms == 3_000
    world.member.take_events()
    return world


def test_joining_names_everything_and_waits_for_nothing() -> None:
    world = World()
    assert world.due() is None
    world.member.join(["t", "u"])
    body = world.due()
    assert body == GroupHeartbeatRequest(
        "g", "id1", JOINING, "me", 0, ["t", "u"], world.settings, []
    )
    assert world.due() is None
    world.reply(1, 0, 2, fresh=(0, 2))
    assert world.member.state is MemberState.IN
    events = world.member.take_events()
    assert [one.grant.partition for one in events if isinstance(one, Granted)] == [0, 2]
    body = world.due()
    assert body == GroupHeartbeatRequest("g", "id1", 1, "me", 0, None, None, owned(0, 2))
    world.nothing_new(1)
    body = world.due()
    assert body == GroupHeartbeatRequest("g", "id1", 1, "me", 3_000)


def test_a_revoked_partition_is_owned_until_it_is_released() -> None:
    world = joined(0, 1)
    world.reply(2, 1)
    assert world.member.take_events() == [Revoked(Key(UUID, 0))]
    assert world.member.owned == {Key(UUID, 0), Key(UUID, 1)}
    parked = world.due()
    assert parked is not None
    assert parked.owned is None
    number = world.number
    world.member.release([Key(UUID, 0)])
    news = world.due()
    assert news is not None
    assert (news.owned, news.wait_ms, news.member_epoch) == (owned(1), 0, 2)
    # Two are under way: a third has to wait.
    world.member.release([Key(UUID, 1)])
    assert world.due() is None
    world.nothing_new(2, number)
    news = world.due()
    assert news is not None
    assert news.owned == []


def test_an_answer_of_an_older_epoch_changes_nothing() -> None:
    world = joined(0)
    parked = world.number
    world.member.join(["t", "u"])
    world.due()
    world.reply(5, 0)
    world.reply(4, number=parked)
    assert world.member.take_events() == []
    assert world.member.epoch == 5


def test_a_newer_grant_of_what_is_held_is_held_anew_once() -> None:
    world = joined(0, 1)
    world.reply(2, 0, 1, fresh=(0,))
    revoked, granted = world.member.take_events()
    assert (revoked, isinstance(granted, Granted)) == (Revoked(Key(UUID, 0)), True)
    news = world.due()
    assert news is not None
    assert (news.member_epoch, news.owned) == (2, owned(0, 1))
    world.reply(2, 0, 1, fresh=(0,))
    assert world.member.take_events() == [], "told again until its epoch was named"


def test_what_is_being_given_back_and_granted_anew_is_held() -> None:
    world = joined(0)
    world.reply(2)
    assert world.member.take_events() == [Revoked(Key(UUID, 0))]
    world.due()
    world.reply(3, 0, fresh=(0,))
    (granted,) = world.member.take_events()
    assert isinstance(granted, Granted)
    world.due()
    world.reply(4)
    assert world.member.take_events() == [Revoked(Key(UUID, 0))]


def test_a_grant_without_its_ledger_is_asked_for_again() -> None:
    world = joined()
    world.reply(2, 3)
    assert world.member.take_events() == []
    world.due()
    assert world.due() is None
    world.now_ms += 1_000
    again = world.due()
    assert again is not None
    assert again.owned == []
    world.reply(2, 3, fresh=(3,))
    assert len(world.member.take_events()) == 1


@pytest.mark.parametrize("how", ["heartbeat", "settle"])
def test_who_is_unknown_joins_anew_under_a_new_id(how: str) -> None:
    world = joined(0)
    if how == "settle":
        world.member.forget("gone")
    else:
        world.say(UnknownMember("gone"))
    assert world.member.take_events() == [AllLost("gone")]
    body = world.due()
    assert body is not None
    assert (body.member_id, body.member_epoch, body.topics, body.owned) == ("id2", 0, ["t"], [])
    old, world.number = world.number, world.number + 100
    states = []
    world.nothing_new(9)
    states.append(world.member.state)
    world.nothing_new(1, old)
    states.append(world.member.state)
    assert states == [MemberState.JOINING, MemberState.IN]


def test_a_failed_heartbeat_is_repeated_after_a_pause_with_all_it_may_not_have_told() -> None:
    world = joined(0)
    world.say(CoordinatorNotReady("reading"))
    assert world.due() is None
    assert world.member.trouble is not None
    again_ms = world.member.next_deadline_ms(world.now_ms)
    assert again_ms is not None
    assert again_ms > world.now_ms
    world.now_ms = again_ms
    body = world.due()
    assert body is not None
    assert body.owned == owned(0)
    world.nothing_new(1)
    assert world.member.trouble is None


@pytest.mark.parametrize("error", [GroupTaken("in use"), GroupSettingsDiffer("4 and 9")])
def test_who_is_not_let_in_is_told_why(error: RinglogError) -> None:
    world = World()
    world.member.join(["t"])
    world.due()
    world.say(error)
    failures = [world.member.failure]
    assert world.member.is_out
    assert world.due() is None
    world.member.join(["t"])
    failures.append(world.member.failure)
    assert failures == [error, None]
    assert world.due() is not None


def test_a_busy_coordinator_is_waited_for() -> None:
    world = World()
    world.member.join(["t"])
    world.due()
    world.say(Busy("full"))
    assert world.member.state is MemberState.JOINING
    assert world.member.failure is None


def test_leaving_says_goodbye_once_and_ends_whatever_comes_of_it() -> None:
    for answer in (None, Busy("full")):
        world = joined(0)
        parked = world.number
        world.member.leave()
        body = world.due()
        assert body is not None
        assert (body.member_epoch, body.owned) == (LEAVING, owned(0))
        if answer is None:
            world.nothing_new(0)
        else:
            world.say(answer)
        # The one that waits at the coordinator is not waited for.
        assert world.member.is_out
        world.nothing_new(1, parked)
        assert world.member.is_out
        assert world.due() is None


def test_leaving_before_it_is_in() -> None:
    world = World()
    world.member.join(["t"])
    world.member.leave()
    assert world.member.is_out
    world.member.join(["t"])
    world.due()
    world.member.leave()
    world.reply(1)
    body = world.due()
    assert body is not None
    assert body.member_epoch == LEAVING


def test_a_session_lapses_by_the_time_its_last_heartbeat_left() -> None:
    world = joined(0)
    sent_ms = world.now_ms
    world.now_ms += 3_000
    world.nothing_new(1)
    assert not world.member.is_lapsed(sent_ms + 9_999)
    assert world.member.is_lapsed(sent_ms + 10_000)
    world.due()
    world.nothing_new(1)
    assert not world.member.is_lapsed(sent_ms + 10_000)


def test_a_member_that_stood_still_for_longer_than_its_session_says_so(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """As with a coroutine that blocks the loop; not while its coordinator is away."""
    world = joined(0)
    for _ in range(3):
        world.now_ms += 9_999
        world.due()
    assert not caplog.records
    for _ in range(2):
        world.nothing_new(1)
        world.due()
    world.now_ms += 12_000
    world.due()
    assert "stood still for 12000 ms" in caplog.text


def test_a_lapsed_member_asks_at_once_whether_it_is_still_in() -> None:
    world = joined(0)
    world.say(Busy("full"))
    world.now_ms += 20_000
    body = world.due()
    assert body is not None
    assert body.wait_ms == 0
    world.nothing_new(1)
    body = world.due()
    assert body is not None
    assert body.wait_ms == 3_000


def test_who_is_told_the_same_again_says_what_it_holds() -> None:
    """It was granted, and lost, what it never heard of: nobody else gets that before it is told."""
    world = joined(0)
    world.reply(3, 0)
    parked = world.due()
    assert parked is not None
    assert parked.owned is None
    world.reply(3, 0)
    told = world.due()
    assert told is not None
    assert (told.member_epoch, told.owned) == (3, owned(0))
    world.reply(3, 0)
    again = world.due()
    assert again is not None
    assert again.owned is None, "once for each epoch"


def test_a_heartbeat_waits_for_half_of_what_is_left_of_the_session_at_most() -> None:
    world = joined(0)
    world.now_ms += 8_000
    world.nothing_new(1)
    body = world.due()
    assert body is not None
    assert body.wait_ms == 1_000
