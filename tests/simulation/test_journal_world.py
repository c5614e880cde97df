"""Runs the simulation of the shared journal."""

from collections import Counter

import pytest

from ringlog.storage.log import recovery_point
from tests.fixtures.seeds import seeds
from tests.simulation.journal_world import run


@pytest.mark.parametrize("recovery_points", ["rare", "frequent"])
@seeds(0)
def test_stored_records_survive(seed, recovery_points, monkeypatch):
    if recovery_points == "frequent":
        monkeypatch.setattr(recovery_point, "INTERVAL_BATCHES", 0)
        monkeypatch.setattr(recovery_point, "MIN_POINT_BYTES", 0)
    counts = sum(map(run, range(6 * seed, 6 * seed + 6)), Counter())
    assert min(counts["journaled"], counts["flushed"], counts["SimulatedCrash"]) > 0
