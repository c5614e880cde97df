"""Tests of the batch size that the produce benchmarks use."""

import pytest

from ringlog.tools.bench.scenarios.produce import cap_batch_records


@pytest.mark.parametrize(
    ("value_bytes", "fit"), [(0, 1024), (100, 1024), (1_100, 876), (100_000, 10), (1_000_000, 1)]
)
def test_batch_size_is_capped_at_what_fits_in_a_producer_batch(value_bytes: int, fit: int) -> None:
    assert cap_batch_records(1024, value_bytes) == fit
    assert cap_batch_records(4, 100) == 4
