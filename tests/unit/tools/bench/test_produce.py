"""What `ringlog bench` sends at once."""

import pytest

from ringlog.tools.bench.produce import fitting


@pytest.mark.parametrize(
    ("value_bytes", "fit"), [(0, 1024), (100, 1024), (1_100, 876), (100_000, 10), (1_000_000, 1)]
)
def test_no_side_gets_larger_batches_than_another(value_bytes: int, fit: int) -> None:
    assert fitting(1024, value_bytes) == fit
    assert fitting(4, 100) == 4
