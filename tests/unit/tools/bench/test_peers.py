"""A peer that moves fewer records is charged for as many as it has moved."""

from pathlib import Path
from unittest.mock import Mock

from ringlog.tools.bench.peers import _World


def test_a_peers_processor_time_is_scaled_by_what_it_moves() -> None:
    world = _World(Path(), "", [(Mock(PART=50), Mock())])
    for records in (8, 75, 1_000):
        (side,) = world.sides(lambda _connection, count: count, records)
        assert side.run() * side.part == records
