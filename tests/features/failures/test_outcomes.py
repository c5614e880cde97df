"""The failure policy gives the outcomes in `outcomes.csv`.

A change elsewhere can shift the jitter of retries, and so an outcome. Write the file again with
`compare_releases.py` only if its `compare` shows that nothing is worse, or if other seeds show that
jitter alone makes as large a difference.
"""

import logging
from pathlib import Path

import pytest

from tests.features.failures.compare_releases import (
    name_of,
    outcome_of,
    read,
    regressions,
    scenarios,
)

PINNED = read(Path(__file__).with_name("outcomes.csv"))
IN_GATE = {
    "down 2 s | refused | run | 1 attempt | 0",
    "down 2 s | 404 | named batches | default | 0",
    "down 20 s | 422 | run | shared | 0",
    "down 20 s | refused | batches | key order | 0",
    "down 20 s, 1 record | 429 | run | key order | 0",
    "down 20 s, 5 records | unknown | named batches | 10 ms backoff | 0",
    "1 bad | value | batches | 1 attempt | 10",
    "scattered bad | value | named batches | default | 0",
    "6 bad in a row | 404 | run | 2 attempts | 0",
    "last 10 bad | 404 | named batches | 1 min pause | 10",
    "rate limit | refused | named batches | 10 ms backoff | 0",
    "size limit | 404 | batches | key order | 0",
    "flapping | 503 | run | pause_on_outage | 0",
    "late successes, 16 calls of 2 s | 500 | run | default | 0",
    "one success, 8 records | unknown | run | default | 0",
}
"""Quick scenarios with every error, form and setting. The others are `long`."""


def test_every_scenario_is_pinned():
    assert list(PINNED) == list(map(name_of, scenarios()))
    assert IN_GATE.issubset(PINNED)


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(
            one, id=name_of(one), marks=() if name_of(one) in IN_GATE else pytest.mark.long
        )
        for one in scenarios()
    ],
)
def test_the_outcome_has_not_changed(scenario, caplog):
    caplog.set_level(logging.ERROR, "ringlog")  # for speed
    outcome = outcome_of(*scenario)
    pinned = PINNED[name_of(scenario)]
    assert regressions(outcome, pinned) == regressions(pinned, outcome) == [], (outcome, pinned)
