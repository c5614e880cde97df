"""The verdict on random histories: each planted lie is found, and no clean history accused."""

import random
from pathlib import Path

import pytest

from ringlog.tools.history.report import Verdict, judge_file
from tests.property.random_history import LIES, RandomHistory

HISTORIES = 100


def judged(history: RandomHistory, path: Path) -> Verdict:
    history.write(path)
    return judge_file(path)


def test_a_hundred_clean_histories_are_not_accused(tmp_path: Path) -> None:
    judged_records = 0
    for seed in range(HISTORIES):
        history = RandomHistory(random.Random(seed))
        verdict = judged(history, tmp_path / "history")
        assert verdict.anomalies == {}, (seed, verdict.examples)
        assert verdict.not_judged == 0
        judged_records += verdict.judged
    assert judged_records > 50 * HISTORIES


@pytest.mark.parametrize("kind", LIES)
def test_each_of_a_hundred_lies_is_found(tmp_path: Path, kind: str) -> None:
    for seed in range(HISTORIES):
        history = RandomHistory(random.Random(seed))
        LIES[kind](history)
        verdict = judged(history, tmp_path / "history")
        assert kind in verdict.anomalies, (seed, verdict)
