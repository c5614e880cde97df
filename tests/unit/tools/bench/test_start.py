"""What `ringlog bench start` asks of the disk before it fills it."""

from pathlib import Path

import pytest

from ringlog.client.errors import RinglogError
from ringlog.tools.bench.start import measure


def test_a_run_without_room_is_refused_with_a_way_out(tmp_path: Path) -> None:
    with pytest.raises(RinglogError, match="--data-dir"):
        measure(tmp_path, partitions=1, megabytes=10**12, value_bytes=1000, runs=1, cold=False)
