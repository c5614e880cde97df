"""The time of a list: who is in turn, who is stuck, and when it is given up."""

from ringlog.client.group.poll_timeout import Listing, Overdue


def overdue(listing: Listing, *times_ms: int) -> list[Overdue]:
    """What it says at these times, with 100 ms for a record and 1,000 ms more for the list."""
    return [listing.overdue(now_ms, 100, 1_000) for now_ms in times_ms]


def test_one_record_fails_then_the_list_and_each_is_told_once() -> None:
    said = overdue(Listing(5), 104, 105, 205, 1_104, 1_105)
    assert said == [
        Overdue.NOTHING,
        Overdue.RECORD,
        Overdue.NOTHING,
        Overdue.NOTHING,
        Overdue.LIST,
    ]


def test_time_begins_anew_when_the_application_goes_on() -> None:
    listing = Listing(0)
    assert overdue(listing, 100) == [Overdue.RECORD]
    listing.goes_on = True
    assert overdue(listing, 900, 999, 1_000) == [Overdue.NOTHING, Overdue.NOTHING, Overdue.RECORD]


def test_a_failure_takes_no_time_from_a_list_that_gets_one_verdict() -> None:
    listing = Listing(900)  # ten records
    listing.note_verdict(1, 1)
    assert overdue(listing, 200, 999, 1_000) == [Overdue.NOTHING, Overdue.NOTHING, Overdue.RECORD]


def test_nothing_is_overdue_while_the_record_in_turn_has_time_that_was_asked_for() -> None:
    listing = Listing(0)
    said = [listing.overdue(now_ms, 100, 1_000, 600) for now_ms in (599, 600)]
    assert said == [Overdue.NOTHING, Overdue.RECORD]
    said = [listing.overdue(now_ms, 100, 1_000, 5_000) for now_ms in (1_600, 4_999, 5_000)]
    assert said == [Overdue.NOTHING, Overdue.NOTHING, Overdue.LIST]
