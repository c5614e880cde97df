"""The timeouts of a poll batch: first for one record, and then for the rest."""

from ringlog.client.group.acks.poll_timeout import Overdue, PollBatch


def overdue(poll_batch: PollBatch, *times_ms: int) -> list[Overdue]:
    """Check at each time, allowing 100 ms for a record and 1,000 ms more for the batch."""
    return [poll_batch.overdue(now_ms, 100, 1_000) for now_ms in times_ms]


def test_record_and_then_the_batch_time_out_once_each() -> None:
    response = overdue(PollBatch(5), 104, 105, 205, 1_104, 1_105)
    assert response == [
        Overdue.NOTHING,
        Overdue.RECORD,
        Overdue.NOTHING,
        Overdue.NOTHING,
        Overdue.BATCH,
    ]


def test_progress_restarts_the_timeout() -> None:
    poll_batch = PollBatch(0)
    assert overdue(poll_batch, 100) == [Overdue.RECORD]
    poll_batch.has_progress = True
    assert overdue(poll_batch, 900, 999, 1_000) == [
        Overdue.NOTHING,
        Overdue.NOTHING,
        Overdue.RECORD,
    ]


def test_failure_does_not_shorten_the_time_of_a_batch_acked_as_a_whole() -> None:
    poll_batch = PollBatch(900)  # ten records
    poll_batch.note_ack(1, 1)
    assert overdue(poll_batch, 200, 999, 1_000) == [
        Overdue.NOTHING,
        Overdue.NOTHING,
        Overdue.RECORD,
    ]


def test_nothing_times_out_while_the_current_record_is_extended() -> None:
    poll_batch = PollBatch(0)
    response = [poll_batch.overdue(now_ms, 100, 1_000, 600) for now_ms in (599, 600)]
    assert response == [Overdue.NOTHING, Overdue.RECORD]
    response = [poll_batch.overdue(now_ms, 100, 1_000, 5_000) for now_ms in (1_600, 4_999, 5_000)]
    assert response == [Overdue.NOTHING, Overdue.NOTHING, Overdue.BATCH]
