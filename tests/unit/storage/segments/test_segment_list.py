"""`SegmentList`: lookup and removal of segments."""

import pytest

from ringlog.storage.segments.segment import Segment
from ringlog.storage.segments.segment_list import SegmentList
from ringlog.storage.types import Offset


def segments(*bases: int) -> SegmentList:
    made = [
        Segment(Offset(base), created_ms=0, index=None, size_bytes=10, next_offset=Offset(end))
        for base, end in zip(bases, (*bases[1:], bases[-1] + 5), strict=True)
    ]
    return SegmentList(made)


def bases(found: SegmentList | list[Segment]) -> list[int]:
    return [segment.base_offset for segment in found]


@pytest.mark.parametrize(("offset", "base"), [(3, 3), (9, 3), (10, 10), (20, 20), (99, 20)])
def test_containing_finds_the_segment_for_an_offset(offset: int, base: int) -> None:
    assert segments(3, 10, 20).containing(Offset(offset)).base_offset == base


def test_offset_below_the_first_segment_fails_an_assertion() -> None:
    with pytest.raises(AssertionError):
        segments(3, 10).containing(Offset(2))


@pytest.mark.parametrize(
    ("offset", "kept", "dropped"), [(10, [3, 10], [20]), (9, [3], [10, 20]), (25, [3, 10, 20], [])]
)
def test_cut_keeps_the_segment_that_starts_at_the_offset(
    offset: int, kept: list[int], dropped: list[int]
) -> None:
    found = segments(3, 10, 20)
    assert bases(found.cut(Offset(offset))) == dropped
    assert bases(found) == kept
    assert found.active.base_offset == kept[-1]


@pytest.mark.parametrize(
    ("offset", "dropped"), [(3, []), (9, []), (10, [3]), (19, [3]), (99, [3, 10])]
)
def test_only_whole_segments_below_an_offset_are_dropped(offset: int, dropped: list[int]) -> None:
    found = segments(3, 10, 20)
    assert bases(found.drop_below(Offset(offset))) == dropped
    assert bases(found) == [base for base in (3, 10, 20) if base not in dropped]


def test_segments_must_be_contiguous() -> None:
    found = segments(3)
    with pytest.raises(AssertionError, match="contiguous"):
        found.append(Segment(Offset(9), created_ms=0, index=None))
    found.append(Segment(Offset(8), created_ms=0, index=None))
    assert bases(found) == [3, 8]
    assert len(found) == 2
    assert found.size_bytes == 10
    with pytest.raises(AssertionError, match="must not change"):
        found.replace_active(Segment(Offset(3), created_ms=0, index=None))
    new = Segment(Offset(8), created_ms=0, index=None)
    found.replace_active(new)
    assert found.snapshot()[-1] is new
