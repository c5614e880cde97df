"""Compares Spans with a dictionary, and checks that its representation is canonical."""

import random
from itertools import pairwise

import pytest

from ringlog.broker.groups.state.spans import Spans

SIZE = 14


def of(spans: Spans[str]) -> dict[int, str]:
    return {at: value for start, end, value in spans for at in range(start, end)}


def assert_shape(spans: Spans[str]) -> None:
    pieces = list(spans)
    assert all(start < end for start, end, _ in pieces)
    for (_, end, value), (start, _, following) in pairwise(pieces):
        assert end < start or (end == start and value != following)


@pytest.mark.parametrize("seed", range(30))
def test_spans_behave_like_a_dictionary(seed: int) -> None:
    rng = random.Random(seed)
    spans, model = Spans[str](), dict[int, str]()
    for _ in range(60):
        start = rng.randrange(SIZE)
        end = rng.randint(start + 1, SIZE)
        if rng.random() < 0.6:
            value = rng.choice("xyz")
            spans.put(start, end, value)
            model |= dict.fromkeys(range(start, end), value)
        else:
            spans.cut(start, end)
            model = {at: value for at, value in model.items() if not start <= at < end}
        assert of(spans) == model
        assert spans.record_count == len(model)
        assert_shape(spans)
        for at in range(SIZE):
            assert spans.get(at) == model.get(at)
            assert (at in spans) == (at in model)
            assert spans.first_gap(at) == next(low for low in range(at, 99) if low not in model)
        within = list(spans.within(start, end))
        assert {at: value for low, high, value in within for at in range(low, high)} == {
            at: value for at, value in model.items() if start <= at < end
        }
        gaps = list(spans.gaps(start, end))
        assert [at for low, high in gaps for at in range(low, high)] == [
            at for at in range(start, end) if at not in model
        ]
        assert [at for low, high in pairwise_flat(spans) for at in range(low, high)] == sorted(
            model
        )


def pairwise_flat(spans: Spans[str]) -> list[tuple[int, int]]:
    flat = spans.flat()
    assert flat == sorted(set(flat)), "adjacent ranges are merged"
    return list(zip(flat[::2], flat[1::2], strict=True))


def test_next_start_is_strictly_above_the_offset() -> None:
    spans = Spans[str]()
    spans.put(3, 5, "x")
    spans.put(5, 6, "y")
    assert [spans.next_start(at) for at in (2, 3, 5)] == [3, 5, None]


def test_equal_neighbours_are_merged() -> None:
    spans = Spans[str]()
    for start in (1, 3, 2):
        spans.put(start, start + 1, "x")
    assert list(spans) == [(1, 4, "x")]
    spans.clear()
    assert len(spans) == 0
