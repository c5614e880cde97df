"""Tests of CPU accounting for a broker that is given only a fraction of the records."""

from pathlib import Path
from unittest.mock import Mock

from ringlog.tools.bench.peers import _Brokers


def test_cpu_time_is_scaled_by_the_fraction_of_records() -> None:
    world = _Brokers(Path(), "", [(Mock(PART=50), Mock())])
    for records in (8, 75, 1_000):
        (side,) = world.sides(lambda _connection, count: count, records)
        assert side.run() * side.cpu_scale == records
