"""The sparse index: boundary lookups and invalid index files."""

import pytest

from ringlog.storage.segments.index import Coverage, SparseIndex, decode_index
from ringlog.storage.types import Offset

COVERED = Coverage(Offset(100), 900, Offset(200), 77, 5, 9)


def filled() -> SparseIndex:
    """Index every second 50-byte batch of 10 offsets, from offset 100, with timestamps 0, 1, ..."""
    index = SparseIndex(Offset(100), 100)
    for i in range(10):
        index.note(Offset(100 + 10 * i), 50 * i, i - 1)
    return index


def test_one_entry_per_interval_including_the_first_batch() -> None:
    assert list(filled().entries()) == [(100 + 20 * i, 100 * i) for i in range(5)]


@pytest.mark.parametrize(
    ("offset", "expected"),
    [(100, (100, 0, -1)), (119, (100, 0, -1)), (120, (120, 100, 1)), (10_000, (180, 400, 7))],
)
def test_at_offset_returns_the_last_entry_at_or_below(
    offset: int, expected: tuple[int, int, int]
) -> None:
    assert filled().before_offset(Offset(offset)) == expected
    assert filled().at_offset(Offset(offset)) == expected[:2]


@pytest.mark.parametrize(
    ("time_ms", "expected"), [(-1, (100, 0)), (1, (100, 0)), (2, (120, 100)), (99, (180, 400))]
)
def test_at_timestamp_never_skips_a_matching_batch(time_ms: int, expected: tuple[int, int]) -> None:
    assert filled().at_timestamp(time_ms) == expected


def test_empty_index_returns_the_segment_start() -> None:
    index = SparseIndex(Offset(100), 100)
    assert index.before_offset(Offset(170)) == (100, 0, -1)
    assert index.at_timestamp(5) == (100, 0)
    assert index.position_at_or_after(Offset(100)) is None
    assert index.boundary_near(0, 50) is None


def test_boundaries_for_ending_a_read() -> None:
    index = filled()
    assert index.position_at_or_after(Offset(101)) == 100
    assert index.position_at_or_after(Offset(120)) == 100
    assert index.position_at_or_after(Offset(181)) is None
    assert index.boundary_near(0, 350) == 300
    assert index.boundary_near(100, 150) == 200  # no entry in range, so use the next one
    assert index.boundary_near(400, 500) is None
    assert index.offset_after(100) == 140
    assert index.offset_after(400) is None


def test_prefix_behaves_as_if_later_entries_never_existed() -> None:
    index = filled().prefix(250)
    assert list(index.entries()) == [(100, 0), (120, 100), (140, 200)]
    index.note(Offset(150), 250, 4)
    index.note(Offset(160), 300, 4)
    assert list(index.entries())[-1] == (160, 300)


def test_inserted_entry_keeps_timestamp_lookups_safe() -> None:
    index = filled()
    more = index.with_entry(Offset(130), 150, 99).with_entry(Offset(190), 450, 99)
    assert list(more.entries()) == sorted([*index.entries(), (130, 150), (190, 450)])
    assert more.before_offset(Offset(135))[2] == index.before_offset(Offset(140))[2]
    assert more.before_offset(Offset(190))[2] == 99


def test_index_files_round_trip() -> None:
    offsets, times = filled().encode(COVERED, seed=3)
    decoded = decode_index(offsets, times, interval_bytes=100, seed=3)
    assert decoded is not None
    index, covered = decoded
    assert covered == COVERED
    assert list(index.entries()) == list(filled().entries())
    assert index.at_timestamp(2) == (120, 100)
    index.note(Offset(999), 450, 9)  # within the interval of the last entry
    assert len(index) == 5


def test_foreign_corrupt_or_truncated_files_are_ignored() -> None:
    offsets, times = filled().encode(COVERED, seed=3)
    assert decode_index(offsets, times, interval_bytes=100, seed=4) is None
    assert decode_index(times, offsets, interval_bytes=100, seed=3) is None
    for i in range(len(offsets)):
        flipped = offsets[:i] + bytes([offsets[i] ^ 4]) + offsets[i + 1 :]
        assert decode_index(flipped, times, interval_bytes=100, seed=3) is None
        assert decode_index(offsets[:i], times, interval_bytes=100, seed=3) is None
    for i in range(len(times)):
        flipped = times[:i] + bytes([times[i] ^ 4]) + times[i + 1 :]
        assert decode_index(offsets, flipped, interval_bytes=100, seed=3) is None
        assert decode_index(offsets, times[:i], interval_bytes=100, seed=3) is None


def test_index_files_from_different_saves_are_ignored() -> None:
    offsets, _times = filled().encode(COVERED, seed=3)
    other = Coverage(Offset(100), 901, Offset(200), 77, 5, 9)
    _offsets, times = filled().encode(other, seed=3)
    assert decode_index(offsets, times, interval_bytes=100, seed=3) is None
