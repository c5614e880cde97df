"""The heartbeat protocol of one member, driven by hand-built responses."""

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
from ringlog.client.group.joining.membership import (
    AllLost,
    Granted,
    Key,
    Member,
    MemberState,
    Revoked,
)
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
        due = self.member.next_heartbeat(self.now_ms)
        if due is None:
            return None
        self.number, body = due
        return body

    def reply(
        self, epoch: int, *assigned: int, fresh: tuple[int, ...] = (), number: int | None = None
    ) -> None:
        """Respond with `assigned`. The partitions in `fresh` include their progress."""
        grants = [
            Grant("t", UUID, one, epoch, LEDGER if one in fresh else None) for one in assigned
        ]
        self.say(GroupHeartbeatResponse(epoch, 3_000, GroupSettings(), grants), number)

    def nothing_new(self, epoch: int, number: int | None = None) -> None:
        self.say(GroupHeartbeatResponse(epoch, 3_000, GroupSettings()), number)

    def say(self, answer: GroupHeartbeatResponse | RinglogError, number: int | None = None) -> None:
        number = self.number if number is None else number
        self.member.on_response(number, answer, self.now_ms)


def owned(*partitions: int) -> list[PartitionSet]:
    return [PartitionSet("t", UUID, list(partitions))] if partitions else []


def joined(*partitions: int) -> World:
    """Return a member that has reported owning these partitions and is long-polling."""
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


def test_join_request_carries_everything_and_does_not_long_poll() -> None:
    world = World()
    assert world.due() is None
    world.member.join(["t", "u"])
    body = world.due()
    assert body == GroupHeartbeatRequest(
        "g", "id1", JOINING, "me", 0, ["t", "u"], world.settings, [], release=""
    )
    assert world.due() is None
    world.reply(1, 0, 2, fresh=(0, 2))
    assert world.member.state is MemberState.IN
    events = world.member.take_events()
    assert [one.grant.partition for one in events if isinstance(one, Granted)] == [0, 2]
    body = world.due()
    assert body == GroupHeartbeatRequest(
        "g", "id1", 1, "me", 0, None, None, owned(0, 2), release=""
    )
    world.nothing_new(1)
    body = world.due()
    assert body == GroupHeartbeatRequest("g", "id1", 1, "me", 3_000, release="")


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
    # Two heartbeats are outstanding, so a third has to wait.
    world.member.release([Key(UUID, 1)])
    assert world.due() is None
    world.nothing_new(2, number)
    news = world.due()
    assert news is not None
    assert news.owned == []


def test_response_with_an_older_epoch_is_ignored() -> None:
    world = joined(0)
    parked = world.number
    world.member.join(["t", "u"])
    world.due()
    world.reply(5, 0)
    world.reply(4, number=parked)
    assert world.member.take_events() == []
    assert world.member.epoch == 5


def test_newer_grant_restarts_an_owned_partition_once() -> None:
    world = joined(0, 1)
    world.reply(2, 0, 1, fresh=(0,))
    revoked, granted = world.member.take_events()
    assert (revoked, isinstance(granted, Granted)) == (Revoked(Key(UUID, 0)), True)
    news = world.due()
    assert news is not None
    assert (news.member_epoch, news.owned) == (2, owned(0, 1))
    world.reply(2, 0, 1, fresh=(0,))
    assert world.member.take_events() == [], "repeated until the member reports the epoch"


def test_partition_granted_again_during_revocation_stays_owned() -> None:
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


def test_grant_without_progress_is_requested_again() -> None:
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
def test_unknown_member_rejoins_with_a_new_id(how: str) -> None:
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


def test_failed_heartbeat_is_resent_in_full_after_a_backoff() -> None:
    world = joined(0)
    world.say(CoordinatorNotReady("reading"))
    assert world.due() is None
    assert world.member.last_error is not None
    again_ms = world.member.next_deadline_ms(world.now_ms)
    assert again_ms is not None
    assert again_ms > world.now_ms
    world.now_ms = again_ms
    body = world.due()
    assert body is not None
    assert body.owned == owned(0)
    world.nothing_new(1)
    assert world.member.last_error is None


@pytest.mark.parametrize("error", [GroupTaken("in use"), GroupSettingsDiffer("4 and 9")])
def test_refused_member_records_the_error(error: RinglogError) -> None:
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


def test_leave_request_is_sent_once_whatever_its_outcome() -> None:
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
        # Leaving does not wait for the outstanding long poll.
        assert world.member.is_out
        world.nothing_new(1, parked)
        assert world.member.is_out
        assert world.due() is None


def test_leaving_while_still_joining() -> None:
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


def test_session_is_measured_from_the_send_time_of_the_last_heartbeat() -> None:
    world = joined(0)
    sent_ms = world.now_ms
    world.now_ms += 3_000
    world.nothing_new(1)
    assert not world.member.is_lapsed(sent_ms + 9_999)
    assert world.member.is_lapsed(sent_ms + 10_000)
    world.due()
    world.nothing_new(1)
    assert not world.member.is_lapsed(sent_ms + 10_000)


def test_member_stalled_for_longer_than_its_session_logs_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A blocked event loop causes the warning, but an unavailable coordinator does not."""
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
    assert "stalled for 12000 ms" in caplog.text


def test_lapsed_member_sends_a_heartbeat_without_long_polling() -> None:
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


def test_repeated_assignment_makes_the_member_report_what_it_owns() -> None:
    """A partition granted and revoked without the member noticing is withheld until it reports."""
    world = joined(0)
    world.reply(3, 0)
    parked = world.due()
    assert parked is not None
    assert parked.owned is None
    world.reply(3, 0)
    reported = world.due()
    assert reported is not None
    assert (reported.member_epoch, reported.owned) == (3, owned(0))
    world.reply(3, 0)
    again = world.due()
    assert again is not None
    assert again.owned is None, "once for each epoch"


def test_heartbeat_waits_at_most_half_of_the_remaining_session() -> None:
    world = joined(0)
    world.now_ms += 8_000
    world.nothing_new(1)
    body = world.due()
    assert body is not None
    assert body.wait_ms == 1_000
