"""The size of a member's next isolation batch."""

import pytest

from ringlog.broker.groups.state.poison_isolation import (
    FAST_BATCH_MS,
    MAX_BATCH_RECORDS,
    IsolationBatchSizer,
)

ZERO, ONE = (b"u" * 16, 0), (b"u" * 16, 1)


def test_isolation_can_be_abandoned_three_times_per_committed_offset() -> None:
    batches = IsolationBatchSizer()
    assert [batches.waive(ZERO, 7) for _ in range(5)] == [True, True, True, False, False]
    assert batches.waive(ONE, 7)
    assert [batches.waive(ZERO, 8) for _ in range(4)] == [True, True, True, False]


def test_batch_size_doubles_when_fast_and_halves_when_slow() -> None:
    batches, now_ms, sizes = IsolationBatchSizer(), 5, []
    for took_ms in (*[FAST_BATCH_MS] * 11, 2 * FAST_BATCH_MS, 1):
        sizes.append(batches.size("m", now_ms))
        batches.note_delivered("m", now_ms)
        now_ms += took_ms
    assert sizes == [
        1,
        2,
        4,
        8,
        16,
        32,
        64,
        128,
        256,
        MAX_BATCH_RECORDS,
        MAX_BATCH_RECORDS,
        MAX_BATCH_RECORDS,
        MAX_BATCH_RECORDS // 2,
    ]
    assert batches.size("m", now_ms) == MAX_BATCH_RECORDS
    assert batches.size("n", now_ms) == 1


def test_querying_the_size_changes_nothing() -> None:
    batches = IsolationBatchSizer()
    batches.note_delivered("m", 0)
    assert [batches.size("m", 1) for _ in range(3)] == [2, 2, 2]


@pytest.mark.parametrize(
    ("batch_ms", "record_ms", "most"), [(3_000, 1, MAX_BATCH_RECORDS), (0, 3_000, 2)]
)
def test_slow_batches_grow_if_their_duration_does_not(
    batch_ms: int, record_ms: int, most: int
) -> None:
    batches, now_ms, sizes = IsolationBatchSizer(), 0, []
    for _ in range(12):
        sizes.append(batches.size("m", now_ms))
        batches.note_delivered("m", now_ms)
        now_ms += batch_ms + sizes[-1] * record_ms
    assert max(sizes) == most
