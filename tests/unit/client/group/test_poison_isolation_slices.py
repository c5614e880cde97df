"""The time slices of poison-record isolation. `test_suspect_records` tests a whole client."""

from ringlog.client.group.poison_isolation import BREAK_MS, SLICE_MS, TimeSlices


def test_slice_lasts_as_long_as_the_break_before_it() -> None:
    slices = TimeSlices()
    slices.on_announced(0)
    assert [slices.is_break(at, has_suspects=True) for at in (SLICE_MS - 1, SLICE_MS)] == [
        False,
        True,
    ]
    end_ms = SLICE_MS + BREAK_MS
    assert not slices.is_break(end_ms, has_suspects=True)
    slices.on_announced(end_ms + 5_000)
    times = (end_ms + 9_999, end_ms + 10_000)
    assert [slices.is_break(at, has_suspects=True) for at in times] == [False, True]
    assert not slices.is_break(times[1], has_suspects=False)


def test_batch_does_not_yield_to_a_job_that_started_in_the_break() -> None:
    slices = TimeSlices()
    assert [slices.yield_to_others(serial, 0) for serial in (0, 7, 7, 8)] == [
        False,
        True,
        True,
        False,
    ]
    slices.on_announced(0)
    assert slices.yield_to_others(8, 0)
