"""Tests of medians, percentiles and ratios."""

import pytest

from ringlog.tools.bench.stats import percentile, ratios, spread


def test_spread_is_minimum_median_and_maximum() -> None:
    assert spread([3.0, 1.0, 2.0]) == (1.0, 2.0, 3.0)
    assert spread([4.0, 1.0, 2.0, 3.0]) == (1.0, 2.5, 4.0)


@pytest.mark.parametrize(
    ("share", "value"), [(0.0, 1), (0.01, 1), (0.5, 50), (0.99, 99), (0.995, 100), (1.0, 100)]
)
def test_percentile_uses_nearest_rank(share: float, value: float) -> None:
    assert percentile([float(i) for i in range(100, 0, -1)], share) == value


def test_ratios_are_pairwise_and_need_equal_lengths() -> None:
    assert ratios([1.0, 9.0], [2.0, 3.0]) == [0.5, 3.0]
    with pytest.raises(ValueError, match="argument 2"):
        ratios([1.0, 2.0], [1.0])
