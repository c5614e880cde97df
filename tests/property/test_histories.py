"""The history checker finds every injected anomaly, and reports none in correct histories."""

import random
from pathlib import Path

import pytest

from ringlog.tools.history.report import CheckResult, check_file
from tests.property.random_history import ANOMALIES, RandomHistory

HISTORIES = 100


def check_history(history: RandomHistory, path: Path) -> CheckResult:
    history.write(path)
    return check_file(path)


def test_correct_histories_have_no_anomalies(tmp_path: Path) -> None:
    checked_records = 0
    for seed in range(HISTORIES):
        history = RandomHistory(random.Random(seed))
        verdict = check_history(history, tmp_path / "history")
        assert verdict.anomalies == {}, (seed, verdict.examples)
        assert verdict.not_judged == 0
        checked_records += verdict.judged
    assert checked_records > 50 * HISTORIES


@pytest.mark.parametrize("kind", ANOMALIES)
def test_every_injected_anomaly_is_found(tmp_path: Path, kind: str) -> None:
    for seed in range(HISTORIES):
        history = RandomHistory(random.Random(seed))
        ANOMALIES[kind](history)
        verdict = check_history(history, tmp_path / "history")
        assert kind in verdict.anomalies, (seed, verdict)
