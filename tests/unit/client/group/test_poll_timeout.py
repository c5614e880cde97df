"""The timeouts of a poll batch: first for one record, and then for the rest."""

from ringlog.client.group.poll_timeout import Listing, Overdue


def overdue(listing: Listing, *times_ms: int) -> list[Overdue]:
    """Check at each time, allowing 100 ms for a record and 1,000 ms more for the batch."""
    return [listing.overdue(now_ms, 100, 1_000) for now_ms in times_ms]


def test_record_and_then_the_batch_time_out_once_each() -> None:
    said = overdue(Listing(5), 104, 105, 205, 1_104, 1_105)
    assert said == [
        Overdue.NOTHING,
        Overdue.RECORD,
        Overdue.NOTHING,
        Overdue.NOTHING,
        Overdue.LIST,
    ]


def test_progress_restarts_the_timeout() -> None:
    listing = Listing(0)
    assert overdue(listing, 100) == [Overdue.RECORD]
    listing.goes_on = True
    assert overdue(listing, 900, 999, 1_000) == [Overdue.NOTHING, Overdue.NOTHING, Overdue.RECORD]


def test_failure_does_not_shorten_the_time_of_a_batch_acked_as_a_whole() -> None:
    listing = Listing(900)  # ten records
    listing.note_verdict(1, 1)
    assert overdue(listing, 200, 999, 1_000) == [Overdue.NOTHING, Overdue.NOTHING, Overdue.RECORD]


def test_nothing_times_out_while_the_current_record_is_extended() -> None:
    listing = Listing(0)
    said = [listing.overdue(now_ms, 100, 1_000, 600) for now_ms in (599, 600)]
    assert said == [Overdue.NOTHING, Overdue.RECORD]
    said = [listing.overdue(now_ms, 100, 1_000, 5_000) for now_ms in (1_600, 4_999, 5_000)]
    assert said == [Overdue.NOTHING, Overdue.NOTHING, Overdue.LIST]
