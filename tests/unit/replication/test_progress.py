"""Tests for follower progress: sending modes, log incarnations and stale responses."""

from ringlog.replication.progress import Progress
from ringlog.storage.types import LOG_BEGIN, Offset, Position


def at(offset: int, own: int = 1) -> Position:
    return Position(Offset(offset), own)


def pipeline() -> Progress:
    """Return a progress record with appends up to offsets 10, 20 and 30 in flight."""
    progress = Progress(at(5), 0)
    progress.record_response(0, 0, may_vote=True)
    for end in (10, 20, 30):
        progress.sent(at(end), 100, progress.budget.live)
    return progress


def test_ack_releases_the_in_flight_bytes_that_it_covers() -> None:
    progress = pipeline()
    assert progress.in_flight_bytes == 300
    assert progress.acked(at(20))
    assert progress.in_flight_bytes == 100
    assert (progress.match, progress.next) == (at(20), at(30))


def test_match_never_decreases_within_an_incarnation() -> None:
    progress = pipeline()
    progress.acked(at(20))
    assert not progress.acked(at(10))
    assert progress.match == at(20)


def test_new_incarnation_resets_match_and_old_one_is_ignored() -> None:
    progress = pipeline()
    progress.acked(at(20))
    assert progress.record_response(1, 7, may_vote=False)
    assert progress.match == LOG_BEGIN
    assert progress.in_flight_bytes == 0
    assert not progress.record_response(0, 8, may_vote=True)
    assert progress.heard_ms == 8, "the response still counts as contact"
    assert not progress.may_vote


def test_restriction_can_only_end_within_an_incarnation() -> None:
    progress = pipeline()
    assert progress.may_vote
    progress.record_response(1, 7, may_vote=False)
    progress.record_response(1, 8, may_vote=True)
    progress.record_response(1, 9, may_vote=False)
    assert progress.may_vote


def test_re_added_member_is_ignored_in_an_earlier_incarnation() -> None:
    progress = Progress(at(5), 0, 2)
    assert not progress.record_response(1, 7, may_vote=True)
    assert not progress.may_vote, "restricted until it reports otherwise"
    assert progress.record_response(2, 8, may_vote=True)


def test_rejection_is_handled_once() -> None:
    progress = pipeline()
    progress.acked(at(10))
    assert progress.is_stale(at(10), is_blank=False), "that position was already acked"
    assert not progress.is_stale(at(20), is_blank=False)
    progress.rewind(at(15), reset=False)
    assert progress.sending.value == "probe"
    assert progress.is_stale(at(20), is_blank=False), "rejects an append sent before the probe"
    assert not progress.is_stale(at(15), is_blank=False)
    progress.accepted()
    assert progress.sending.value == "pipeline"


def test_blank_rejection_at_the_log_start_is_not_stale() -> None:
    progress = Progress(LOG_BEGIN, 0)
    assert not progress.is_stale(LOG_BEGIN, is_blank=True)
    progress.rewind(LOG_BEGIN, reset=True)
    assert progress.is_stale(LOG_BEGIN, is_blank=True), "a reset is in progress"


def test_blank_rejection_from_before_the_reset_is_stale() -> None:
    progress = pipeline()
    progress.acked(at(20))
    assert progress.is_stale(at(30), is_blank=True)


def test_reset_ends_only_when_its_base_is_acked() -> None:
    progress = Progress(at(5), 0)
    progress.rewind(at(50), reset=True)
    progress.accepted()
    assert progress.sending.value == "reset"
    progress.acked(at(50))
    progress.accepted()
    assert progress.sending.value == "pipeline"


def test_follower_is_stuck_if_it_acked_nothing_since_the_last_heartbeat() -> None:
    progress = pipeline()
    assert not progress.is_stuck()
    assert progress.is_stuck()
    progress.acked(at(10))
    assert not progress.is_stuck()
    assert progress.is_stuck()
