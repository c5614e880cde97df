"""Tests for the gossip inbox, following the state table in `broker.peers.sequencing`."""

from collections.abc import Sequence
from unittest.mock import patch

import pytest

from ringlog.broker.peers import sequencing
from ringlog.broker.peers.messages import Announce, Digest, Refusal, RefusedMessage
from ringlog.broker.peers.replica_states import (
    Key,
    ReplicaState,
    ReplicaStateSet,
    ReplicaStateTable,
    ReplicaStatus,
)
from ringlog.broker.peers.sequencing import Inbox

TOPIC = b"t" * 16
PEER = 7


def row(partition: int, epoch: int = 1) -> ReplicaState:
    return ReplicaState(TOPIC, partition, ReplicaStatus.LEADING, epoch)


def announce(
    place: tuple[int, int],
    rows: Sequence[ReplicaState] = (),
    *,
    last: bool = False,
    removed: Sequence[Key] = (),
    version: int = 5,
) -> Announce:
    return Announce(*place, version, last, list(rows), list(removed))


def digest(place: tuple[int, int], *rows: ReplicaState, version: int = 5) -> Digest:
    expected = ReplicaStateSet(rows)
    return Digest(*place, version, len(expected), expected.digest)


class InboxHarness:
    """An inbox and the table that it updates."""

    def __init__(self) -> None:
        self.holdings = ReplicaStateTable()
        self.inbox = Inbox(PEER, self.holdings)

    @property
    def shown(self) -> dict[int, int]:
        """Return the visible leader epoch of each partition."""
        return {key[1]: row.leader_epoch for key, row in self.holdings.of(PEER).states.items()}


@pytest.fixture
def heard() -> InboxHarness:
    return InboxHarness()


@pytest.fixture
def in_step() -> InboxHarness:
    """Return an inbox that has partitions 0 and 1 from round 1 and expects number 2."""
    heard = InboxHarness()
    heard.inbox.on_announce(announce((1, 0), [row(0)]))
    heard.inbox.on_announce(announce((1, 1), [row(1)], last=True))
    return heard


def test_snapshot_is_visible_only_when_complete(heard: InboxHarness) -> None:
    inbox = heard.inbox
    assert inbox.lost
    assert not inbox.on_announce(announce((3, 0), [row(0)]))
    assert (heard.shown, inbox.confirmed, inbox.version, inbox.lost) == ({}, False, -1, False)
    assert inbox.on_announce(announce((3, 1), [row(1)], last=True))
    assert (heard.shown, inbox.confirmed, inbox.version) == ({0: 1, 1: 1}, True, 5)


def test_empty_snapshot_confirms_that_there_are_no_states(heard: InboxHarness) -> None:
    assert heard.inbox.on_announce(announce((1, 0), last=True))
    assert heard.inbox.confirmed


def test_changes_are_applied_in_order(in_step: InboxHarness) -> None:
    change = announce((1, 2), [row(1, 4), row(2)], removed=[(TOPIC, 0)], version=6)
    assert in_step.inbox.on_announce(change)
    assert (in_step.shown, in_step.inbox.version) == ({1: 4, 2: 1}, 6)
    assert not in_step.inbox.on_announce(announce((1, 3), [row(2)], version=6))
    assert in_step.inbox.on_announce(announce((1, 4), version=7))
    assert not in_step.inbox.lost


@pytest.mark.parametrize("place", [(1, 0), (1, 1), (0, 2), (0, 9)])
def test_stale_messages_are_ignored(in_step: InboxHarness, place: tuple[int, int]) -> None:
    assert not in_step.inbox.on_announce(announce(place, [row(9)], version=99))
    assert not in_step.inbox.on_digest(digest(place, version=99))
    assert (in_step.shown, in_step.inbox.version) == ({0: 1, 1: 1}, 5)
    assert not in_step.inbox.lost


@pytest.mark.parametrize("place", [(1, 3), (2, 1)])
def test_changes_after_a_gap_are_ignored_until_the_next_round(
    in_step: InboxHarness, place: tuple[int, int]
) -> None:
    inbox = in_step.inbox
    assert not inbox.on_announce(announce(place, [row(9)], last=True))
    assert inbox.lost
    assert in_step.shown == {0: 1, 1: 1}
    inbox.resend_requested = True
    inbox.on_announce(announce((3, 0), [row(4)], last=True))
    assert (inbox.lost, inbox.resend_requested, in_step.shown) == (False, False, {4: 1})


def test_late_message_fills_the_gap_but_a_new_round_is_still_needed(
    in_step: InboxHarness,
) -> None:
    inbox = in_step.inbox
    inbox.on_announce(announce((1, 3), [row(9)]))
    assert inbox.on_announce(announce((1, 2), [row(8)]))
    assert inbox.lost
    assert 9 not in in_step.shown


def test_old_states_stay_visible_during_a_new_snapshot(in_step: InboxHarness) -> None:
    inbox = in_step.inbox
    assert not inbox.on_announce(announce((2, 0), [row(5)], version=9))
    assert (in_step.shown, inbox.version, inbox.confirmed) == ({0: 1, 1: 1}, 5, True)
    assert inbox.on_announce(announce((2, 1), [row(6)], last=True, version=9))
    assert (in_step.shown, inbox.version) == ({5: 1, 6: 1}, 9)


def test_incomplete_snapshot_is_discarded_for_the_next_round(in_step: InboxHarness) -> None:
    in_step.inbox.on_announce(announce((2, 0), [row(5)]))
    in_step.inbox.on_announce(announce((3, 0), [row(6)], last=True))
    assert in_step.shown == {6: 1}


def test_matching_digest_confirms_the_states(in_step: InboxHarness) -> None:
    inbox = in_step.inbox
    inbox.confirmed = False
    assert inbox.on_digest(digest((1, 2), row(0), row(1)))
    assert inbox.confirmed
    assert not inbox.on_digest(digest((1, 2), row(0), row(1)))
    assert inbox.on_digest(digest((1, 2), row(0), row(1), version=6))
    assert inbox.version == 6


@pytest.mark.parametrize(
    "message",
    [
        digest((1, 2), row(0)),
        digest((1, 2), row(0), row(1, 2)),
        digest((1, 3), row(0), row(1)),
        digest((2, 2), row(0), row(1)),
        Digest(1, 2, 5, 3, ReplicaStateSet([row(0), row(1)]).digest),
    ],
)
def test_differing_digest_marks_the_inbox_as_lost(in_step: InboxHarness, message: Digest) -> None:
    in_step.inbox.confirmed = False
    assert not in_step.inbox.on_digest(message)
    assert in_step.inbox.lost
    assert not in_step.inbox.confirmed


def test_digest_does_not_recover_a_lost_inbox(in_step: InboxHarness) -> None:
    inbox = in_step.inbox
    inbox.on_announce(announce((1, 3)))
    inbox.confirmed = False
    assert not inbox.on_digest(digest((1, 2), row(0), row(1)))
    assert inbox.lost


def test_digest_during_a_snapshot_marks_the_inbox_as_lost(in_step: InboxHarness) -> None:
    in_step.inbox.on_announce(announce((2, 0), [row(0), row(1)]))
    assert not in_step.inbox.on_digest(digest((2, 1), row(0), row(1)))
    assert in_step.inbox.lost


def test_states_of_the_previous_incarnation_stay_until_the_new_snapshot_is_complete(
    in_step: InboxHarness,
) -> None:
    inbox = in_step.inbox
    inbox.begin_incarnation()
    assert (in_step.shown, inbox.lost, inbox.confirmed) == ({0: 1, 1: 1}, True, False)
    # The new incarnation numbers its rounds from 1 again.
    inbox.on_announce(announce((1, 0), [row(5)]))
    assert in_step.shown == {0: 1, 1: 1}
    inbox.on_announce(announce((1, 1), [row(6)], last=True))
    assert in_step.shown == {5: 1, 6: 1}


def test_too_many_states_are_rejected(heard: InboxHarness) -> None:
    with patch.object(sequencing, "MAX_STATES", 3):
        heard.inbox.on_announce(announce((1, 0), [row(0), row(1)]))
        with pytest.raises(RefusedMessage) as caught:
            heard.inbox.on_announce(announce((1, 1), [row(2), row(3)]))
        assert caught.value.refusal is Refusal.TOO_MANY_ROWS
        assert heard.inbox.lost
        heard.inbox.on_announce(announce((2, 0), [row(0), row(1), row(2)], last=True))
        with pytest.raises(RefusedMessage):
            heard.inbox.on_announce(announce((2, 1), [row(4)]))
    assert heard.shown == {0: 1, 1: 1, 2: 1}
