"""Runs the simulation of the shared journal."""

from collections import Counter

import pytest

from ringlog.storage.log import recovery_point
from tests.simulation.journal_world import run


@pytest.mark.parametrize("recovery_points", ["rare", "frequent"])
@pytest.mark.parametrize(
    "seeds",
    [
        range(3),
        range(3, 30),
        pytest.param(range(30, 1000), marks=pytest.mark.long),
    ],
    ids=["few", "more", "many"],
)
def test_stored_records_survive(seeds, recovery_points, monkeypatch):
    if recovery_points == "frequent":
        monkeypatch.setattr(recovery_point, "INTERVAL_BATCHES", 0)
        monkeypatch.setattr(recovery_point, "MIN_POINT_BYTES", 0)
    counts = sum(map(run, seeds), Counter())
    assert min(counts["journaled"], counts["flushed"], counts["SimulatedCrash"]) > 0
