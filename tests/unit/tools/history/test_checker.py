"""Tests that the history checker finds each kind of anomaly and accepts valid histories."""

import pytest

from ringlog.storage.types import TopicPartition
from ringlog.tools.history.checker import Final, History

T0 = TopicPartition("t", 0)
T1 = TopicPartition("t", 1)


def value(number: int) -> bytes:
    return b"c1.%d." % number


def stored(count: int = 4) -> History:
    """Return a history with `count` records of one producer, acknowledged from offset 0."""
    history = History()
    for number in range(count):
        history.invoke(value(number), "c1", number, T0)
        history.stored(value(number), number)
    return history


def final(*numbers: int, log_start: int = 0) -> dict[TopicPartition, Final]:
    """Return final contents that hold the given records, starting at `log_start`."""
    records = {log_start + place: value(number) for place, number in enumerate(numbers)}
    return {T0: Final(log_start, log_start + len(numbers), records)}


def kinds(anomalies: list[str]) -> set[str]:
    return {anomaly.split(":")[0] for anomaly in anomalies}


def test_valid_history_has_no_anomalies() -> None:
    history = stored()
    for offset in range(4):
        history.read("r1", T0, offset, value(offset))
        history.read("r2", T0, offset, value(offset))
    assert history.check(final(0, 1, 2, 3)) == []


def test_write_with_unknown_outcome_may_be_present_or_absent() -> None:
    for there in ((0, 1), (0, 1, 2)):
        history = stored(2)
        history.invoke(value(2), "c1", 2, T0)
        history.failed(value(2), is_known=False)
        assert history.check(final(*there)) == []


def test_validly_deleted_records_are_not_lost() -> None:
    history = stored()
    history.may_delete(T0, 2)
    history.observed_start(T0, 2)
    history.read("r1", T0, 0, value(0))
    history.deleted("r1", T0, 1, 2)
    history.read("r1", T0, 2, value(2))
    assert history.check(final(2, 3, log_start=2)) == []
    assert history.excused == 2


def test_unexplained_log_start_does_not_excuse_missing_records() -> None:
    history = stored()
    history.may_delete(T0, 1)
    history.may_delete(T0, 0)
    history.observed_start(T0, 2)
    assert kinds(history.anomalies) == {"deleted"}
    found = history.check(final(2, 3, log_start=2))
    assert [one for one in found if one.startswith("lost")] == [
        "lost: c1.1., acknowledged at t-0@1"
    ]
    assert history.excused == 1


def test_missing_acknowledged_record_is_lost() -> None:
    assert "lost" in kinds(stored().check(final(0, 1, 2)))


def test_weak_topic_may_lose_records() -> None:
    history = stored()
    history.weak.add("t")
    assert history.check(final(0, 1, 2)) == []


def test_record_at_another_offset_than_acknowledged_is_inconsistent() -> None:
    history = stored(2)
    assert "inconsistent" in kinds(history.check(final(1, 0)))


@pytest.mark.parametrize("was_invoked", [True, False])
def test_failed_or_unsent_record_is_a_phantom(*, was_invoked: bool) -> None:
    history = stored(1)
    if was_invoked:
        history.invoke(value(1), "c1", 1, T0)
        history.failed(value(1), is_known=True)
    assert kinds(history.check(final(0, 1))) == {"phantom"}


def test_record_in_the_wrong_partition_is_a_phantom() -> None:
    history = History()
    history.invoke(value(0), "c1", 0, T1)
    history.failed(value(0), is_known=False)
    assert kinds(history.check(final(0))) == {"phantom"}


def test_phantom_is_detected_even_if_deleted_later() -> None:
    history = stored(1)
    history.read("r1", T0, 0, b"nobody's")
    history.may_delete(T0, 1)
    assert kinds(history.check({T0: Final(1, 1, {})})) == {"phantom"}


def test_record_at_two_offsets_is_a_duplicate() -> None:
    assert "duplicate" in kinds(stored(2).check(final(0, 1, 1)))


def test_records_out_of_producer_order_are_a_reorder() -> None:
    history = History()
    for number in range(2):
        history.invoke(value(number), "c1", number, T0)
        history.failed(value(number), is_known=False)
    assert kinds(history.check(final(1, 0))) == {"reorder"}


def test_two_values_at_one_offset_are_inconsistent() -> None:
    history = stored(2)
    history.read("r1", T0, 0, value(0))
    history.read("r2", T0, 0, value(1))
    assert kinds(history.anomalies) == {"inconsistent"}


def test_record_replaced_after_being_read_is_inconsistent() -> None:
    history = History()
    for number in range(2):
        history.invoke(value(number), "c1", number, T0)
        history.failed(value(number), is_known=False)
    history.read("r1", T0, 0, value(0))
    assert kinds(history.check(final(1))) == {"inconsistent"}


def test_record_missing_after_being_read_is_inconsistent() -> None:
    history = stored(1)
    history.read("r1", T0, 0, value(0))
    assert {"inconsistent", "lost"} <= kinds(history.check(final()))


def test_reader_skipping_records_is_a_skip() -> None:
    history = stored()
    history.read("r1", T0, 0, value(0))
    history.read("r1", T0, 2, value(2))
    assert kinds(history.anomalies) == {"skip"}


def test_reader_repeating_an_offset_is_backwards() -> None:
    history = stored()
    history.read("r1", T0, 1, value(1))
    history.read("r1", T0, 1, value(1))
    assert kinds(history.anomalies) == {"backwards"}


def test_log_end_below_reader_position_is_backwards() -> None:
    history = stored()
    history.log_ended_before("r1", T0, 3, 2)
    assert kinds(history.anomalies) == {"backwards"}


def test_gap_in_final_contents_is_a_skip() -> None:
    history = stored(2)
    assert "skip" in kinds(history.check({T0: Final(0, 3, {0: value(0), 1: value(1)})}))


def test_writes_without_an_outcome_are_counted() -> None:
    history = stored(2)
    assert history.open == 0
    history.invoke(value(2), "c1", 2, T0)
    assert history.open == 1
    history.failed(value(2), is_known=False)
    assert history.open == 0


def test_end_offset_below_a_known_end_is_stale() -> None:
    history = stored(3)
    assert history.end(T0) == 3
    history.observed_end(T0, 3, 3)
    history.observed_end(T0, 2, 2)
    assert history.anomalies == []
    history.observed_end(T0, 3, 2)
    assert kinds(history.anomalies) == {"stale"}


def test_reads_and_reported_ends_advance_the_known_end() -> None:
    history = stored(1)
    history.observed_end(T0, 1, 5)
    assert history.end(T0) == 5
    history.read("r1", T0, 8, value(0))
    assert history.end(T0) == 9


def test_acks_of_a_weak_topic_do_not_advance_the_known_end() -> None:
    history = History()
    history.weak.add("t")
    history.invoke(value(0), "c1", 0, T0)
    history.stored(value(0), 7)
    assert history.end(T0) == 0


def test_uncommitted_read_or_end_offset_is_dirty() -> None:
    for is_read in (True, False):
        history = stored(3)
        history.committed_end = lambda _: 2
        history.read("r1", T0, 1, value(1))
        history.observed_end(T0, 0, 2)
        assert history.anomalies == []
        if is_read:
            history.read("r2", T0, 2, value(2))
        else:
            history.observed_end(T0, 0, 3)
        assert kinds(history.anomalies) == {"dirty"}


def test_group_may_receive_records_repeatedly() -> None:
    history = stored(3)
    history.expect_group()
    for offset in (0, 1, 0, 2):
        history.delivered("m1", T0, offset, value(offset))
    assert history.check(final(0, 1, 2)) == []


def test_record_delivered_to_no_member_is_missed() -> None:
    history = stored(3)
    history.expect_group()
    history.delivered("m1", T0, 0, value(0))
    history.delivered("m2", T0, 2, value(2))
    assert kinds(history.check(final(0, 1, 2))) == {"missed"}


def test_prefetched_records_may_follow_the_report_of_a_later_gap() -> None:
    history, partition = History(), TopicPartition("t", 0)
    history.read("reader", partition, 0, b"0")
    history.deleted("reader", partition, 2, 5)
    for offset in (1, 5, 7):
        history.read("reader", partition, offset, b"%d" % offset)
    assert history.anomalies == ["skip: reader read t-0@7, 6 was next"]
