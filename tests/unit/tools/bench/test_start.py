"""Tests of the free-space check of `ringlog bench start`."""

from pathlib import Path

import pytest

from ringlog.client.errors import RinglogError
from ringlog.tools.bench.scenarios.start import measure


def test_run_too_large_for_the_disk_is_rejected_with_a_hint(tmp_path: Path) -> None:
    with pytest.raises(RinglogError, match="--data-dir"):
        measure(tmp_path, partitions=1, megabytes=10**12, value_bytes=1000, runs=1, cold=False)
