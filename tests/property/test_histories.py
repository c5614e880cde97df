"""The history checker finds every injected anomaly, and reports none in correct histories."""

import random
from pathlib import Path

from ringlog.tools.history.report import CheckResult, check_file
from tests.fixtures.seeds import seeds
from tests.property.random_history import ANOMALIES, RandomHistory

HISTORIES = 20


def check_history(history: RandomHistory, path: Path) -> CheckResult:
    history.write(path)
    return check_file(path)


@seeds(0)
def test_correct_histories_have_no_anomalies(seed: int, tmp_path: Path) -> None:
    checked_records = 0
    for number in range(seed, seed + HISTORIES):
        history = RandomHistory(random.Random(number))
        verdict = check_history(history, tmp_path / "history")
        assert verdict.anomalies == {}, (number, verdict.examples)
        assert verdict.not_judged == 0
        checked_records += verdict.judged
    assert checked_records > 50 * HISTORIES


@seeds(0)
def test_every_injected_anomaly_is_found(seed: int, tmp_path: Path) -> None:
    for kind, inject in ANOMALIES.items():
        for number in range(seed, seed + HISTORIES):
            history = RandomHistory(random.Random(number))
            inject(history)
            verdict = check_history(history, tmp_path / "history")
            assert kind in verdict.anomalies, (number, verdict)
