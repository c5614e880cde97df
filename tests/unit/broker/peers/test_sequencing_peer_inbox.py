"""Announcements as they are heard: the table of the module, state by state."""

from collections.abc import Sequence
from unittest.mock import patch

import pytest

from ringlog.broker.peers import sequencing
from ringlog.broker.peers.messages import Announce, Digest, Refusal, RefusedMessage
from ringlog.broker.peers.replica_states import Holding, Holdings, HoldingState, Key, RowSet
from ringlog.broker.peers.sequencing import Inbox

TOPIC = b"t" * 16
PEER = 7


def row(partition: int, epoch: int = 1) -> Holding:
    return Holding(TOPIC, partition, HoldingState.LEADING, epoch)


def announce(
    place: tuple[int, int],
    rows: Sequence[Holding] = (),
    *,
    last: bool = False,
    removed: Sequence[Key] = (),
    version: int = 5,
) -> Announce:
    return Announce(*place, version, last, list(rows), list(removed))


def digest(place: tuple[int, int], *rows: Holding, version: int = 5) -> Digest:
    expected = RowSet(rows)
    return Digest(*place, version, len(expected), expected.digest)


class Heard:
    """An inbox and what it shows."""

    def __init__(self) -> None:
        self.holdings = Holdings()
        self.inbox = Inbox(PEER, self.holdings)

    @property
    def shown(self) -> dict[int, int]:
        """Partition -> epoch."""
        return {key[1]: row.leader_epoch for key, row in self.holdings.of(PEER).rows.items()}


@pytest.fixture
def heard() -> Heard:
    return Heard()


@pytest.fixture
def in_step() -> Heard:
    """Round 1 is complete: partitions 0 and 1; the next number is 2."""
    heard = Heard()
    heard.inbox.on_announce(announce((1, 0), [row(0)]))
    heard.inbox.on_announce(announce((1, 1), [row(1)], last=True))
    return heard


def test_a_round_shows_only_when_it_is_whole(heard: Heard) -> None:
    inbox = heard.inbox
    assert inbox.lost
    assert not inbox.on_announce(announce((3, 0), [row(0)]))
    assert (heard.shown, inbox.confirmed, inbox.version, inbox.lost) == ({}, False, -1, False)
    assert inbox.on_announce(announce((3, 1), [row(1)], last=True))
    assert (heard.shown, inbox.confirmed, inbox.version) == ({0: 1, 1: 1}, True, 5)


def test_an_empty_round_confirms_that_there_is_nothing(heard: Heard) -> None:
    assert heard.inbox.on_announce(announce((1, 0), last=True))
    assert heard.inbox.confirmed


def test_changes_follow_in_order(in_step: Heard) -> None:
    change = announce((1, 2), [row(1, 4), row(2)], removed=[(TOPIC, 0)], version=6)
    assert in_step.inbox.on_announce(change)
    assert (in_step.shown, in_step.inbox.version) == ({1: 4, 2: 1}, 6)
    assert not in_step.inbox.on_announce(announce((1, 3), [row(2)], version=6))
    assert in_step.inbox.on_announce(announce((1, 4), version=7))
    assert not in_step.inbox.lost


@pytest.mark.parametrize("place", [(1, 0), (1, 1), (0, 2), (0, 9)])
def test_old_news_changes_nothing(in_step: Heard, place: tuple[int, int]) -> None:
    assert not in_step.inbox.on_announce(announce(place, [row(9)], version=99))
    assert not in_step.inbox.on_digest(digest(place, version=99))
    assert (in_step.shown, in_step.inbox.version) == ({0: 1, 1: 1}, 5)
    assert not in_step.inbox.lost


@pytest.mark.parametrize("place", [(1, 3), (2, 1)])
def test_a_gap_shows_nothing_new_until_the_next_round(
    in_step: Heard, place: tuple[int, int]
) -> None:
    inbox = in_step.inbox
    assert not inbox.on_announce(announce(place, [row(9)], last=True))
    assert inbox.lost
    assert in_step.shown == {0: 1, 1: 1}
    inbox.asked = True
    inbox.on_announce(announce((3, 0), [row(4)], last=True))
    assert (inbox.lost, inbox.asked, in_step.shown) == (False, False, {4: 1})


def test_a_message_that_was_late_fills_the_gap_but_a_round_is_wanted_all_the_same(
    in_step: Heard,
) -> None:
    inbox = in_step.inbox
    inbox.on_announce(announce((1, 3), [row(9)]))
    assert inbox.on_announce(announce((1, 2), [row(8)]))
    assert inbox.lost
    assert 9 not in in_step.shown


def test_a_new_round_hides_nothing_while_it_is_on_its_way(in_step: Heard) -> None:
    inbox = in_step.inbox
    assert not inbox.on_announce(announce((2, 0), [row(5)], version=9))
    assert (in_step.shown, inbox.version, inbox.confirmed) == ({0: 1, 1: 1}, 5, True)
    assert inbox.on_announce(announce((2, 1), [row(6)], last=True, version=9))
    assert (in_step.shown, inbox.version) == ({5: 1, 6: 1}, 9)


def test_a_round_that_breaks_off_is_dropped_for_the_next(in_step: Heard) -> None:
    in_step.inbox.on_announce(announce((2, 0), [row(5)]))
    in_step.inbox.on_announce(announce((3, 0), [row(6)], last=True))
    assert in_step.shown == {6: 1}


def test_a_digest_that_agrees_confirms(in_step: Heard) -> None:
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
        Digest(1, 2, 5, 3, RowSet([row(0), row(1)]).digest),
    ],
)
def test_a_digest_that_differs_is_a_loss(in_step: Heard, message: Digest) -> None:
    in_step.inbox.confirmed = False
    assert not in_step.inbox.on_digest(message)
    assert in_step.inbox.lost
    assert not in_step.inbox.confirmed


def test_a_digest_is_no_help_to_whoever_has_missed_something(in_step: Heard) -> None:
    inbox = in_step.inbox
    inbox.on_announce(announce((1, 3)))
    inbox.confirmed = False
    assert not inbox.on_digest(digest((1, 2), row(0), row(1)))
    assert inbox.lost


def test_a_digest_in_the_middle_of_a_round_is_a_loss(in_step: Heard) -> None:
    in_step.inbox.on_announce(announce((2, 0), [row(0), row(1)]))
    assert not in_step.inbox.on_digest(digest((2, 1), row(0), row(1)))
    assert in_step.inbox.lost


def test_what_another_run_held_stays_until_a_round_of_the_new_one_is_whole(
    in_step: Heard,
) -> None:
    inbox = in_step.inbox
    inbox.begin_run()
    assert (in_step.shown, inbox.lost, inbox.confirmed) == ({0: 1, 1: 1}, True, False)
    # Rounds of the new run count from 1 again.
    inbox.on_announce(announce((1, 0), [row(5)]))
    assert in_step.shown == {0: 1, 1: 1}
    inbox.on_announce(announce((1, 1), [row(6)], last=True))
    assert in_step.shown == {5: 1, 6: 1}


def test_more_rows_than_are_kept_are_refused(heard: Heard) -> None:
    with patch.object(sequencing, "MAX_KEPT_ROWS", 3):
        heard.inbox.on_announce(announce((1, 0), [row(0), row(1)]))
        with pytest.raises(RefusedMessage) as caught:
            heard.inbox.on_announce(announce((1, 1), [row(2), row(3)]))
        assert caught.value.refusal is Refusal.TOO_MANY_ROWS
        assert heard.inbox.lost
        heard.inbox.on_announce(announce((2, 0), [row(0), row(1), row(2)], last=True))
        with pytest.raises(RefusedMessage):
            heard.inbox.on_announce(announce((2, 1), [row(4)]))
    assert heard.shown == {0: 1, 1: 1, 2: 1}
