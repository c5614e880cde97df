"""The size of a partition's next isolation batch."""

import pytest

from ringlog.broker.groups.state.poison_isolation import MAX_LOT, QUICK_MS, Lots

ZERO, ONE = (b"u" * 16, 0), (b"u" * 16, 1)


def test_isolation_can_be_abandoned_three_times_per_committed_offset() -> None:
    lots = Lots()
    assert [lots.waive(ZERO, 7) for _ in range(5)] == [True, True, True, False, False]
    assert lots.waive(ONE, 7)
    assert [lots.waive(ZERO, 8) for _ in range(4)] == [True, True, True, False]


def test_batch_size_doubles_when_fast_and_halves_when_slow() -> None:
    lots, now_ms, sizes = Lots(), 5, []
    for took_ms in (*[QUICK_MS] * 11, 2 * QUICK_MS, 1):
        sizes.append(lots.size(ZERO, now_ms))
        lots.given(ZERO, now_ms, "m")
        now_ms += took_ms
    assert sizes == [1, 2, 4, 8, 16, 32, 64, 128, 256, MAX_LOT, MAX_LOT, MAX_LOT, MAX_LOT // 2]
    assert lots.size(ZERO, now_ms) == MAX_LOT
    assert lots.size(ONE, now_ms) == 1


def test_querying_the_size_changes_nothing() -> None:
    lots = Lots()
    lots.given(ZERO, 0, "m")
    assert [lots.size(ZERO, 1) for _ in range(3)] == [2, 2, 2]


@pytest.mark.parametrize(("lot_ms", "record_ms", "most"), [(3_000, 1, MAX_LOT), (0, 3_000, 2)])
def test_slow_batches_grow_if_their_duration_does_not(
    lot_ms: int, record_ms: int, most: int
) -> None:
    lots, now_ms, sizes = Lots(), 0, []
    for _ in range(12):
        sizes.append(lots.size(ZERO, now_ms))
        lots.given(ZERO, now_ms, "m")
        now_ms += lot_ms + sizes[-1] * record_ms
    assert max(sizes) == most


def test_time_spent_on_other_partitions_is_not_counted() -> None:
    lots = Lots()
    lots.given(ZERO, 0, "m")
    lots.given(ONE, 10, "m")
    assert [lots.size(key, 5 * QUICK_MS) for key in (ZERO, ONE)] == [2, 1]
