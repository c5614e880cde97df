"""The failure policy still gives the outcomes in `outcomes.csv`, which programs rely on.

A change elsewhere can shift the jitter of retries, and so an outcome. Write the file again with
`compare_releases.py` only if its `compare` shows that nothing is worse.
"""

import logging
from pathlib import Path

import pytest

from tests.failures.compare_releases import name_of, outcome_of, read, regressions, scenarios

PINNED = read(Path(__file__).with_name("outcomes.csv"))
SAMPLE_STRIDE = 11
"""The other scenarios are `long`. A prime, so that the sample has every error and form."""


def test_every_scenario_is_pinned():
    assert list(PINNED) == list(map(name_of, scenarios()))


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(one, id=name_of(one), marks=pytest.mark.long if at % SAMPLE_STRIDE else ())
        for at, one in enumerate(scenarios())
    ],
)
def test_the_outcome_has_not_changed(scenario, caplog):
    caplog.set_level(logging.ERROR, "ringlog")  # for speed
    outcome = outcome_of(*scenario)
    pinned = PINNED[name_of(scenario)]
    assert regressions(outcome, pinned) == regressions(pinned, outcome) == [], (outcome, pinned)
