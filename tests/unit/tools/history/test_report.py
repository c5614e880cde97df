"""Tests of checking a history file: counts, anomalies and invalid input."""

from pathlib import Path

import pytest

from ringlog.client.errors import InvalidArgument
from ringlog.tools.history.journal import Journal
from ringlog.tools.history.report import check_file


def history(path: Path, *events: tuple[str | int, ...], **header: int) -> Path:
    with Journal(path, "t", lambda: 0, **header) as journal:
        for event in events:
            journal.add(str(event[0]), *event[1:])
    return path


ROUND = (
    ("send", "p1", 0, 0, 4),
    ("stored", "p1", 0, 0, 2, 10),
    ("unknown", "p1", 0, 2, 1),
    ("failed", "p1", 0, 3, 1),
    ("note", "broker 2 was killed"),
    ("read", "r1", 0, 10, "p1", 0, 2),
    ("there", 0, 10, "p1", 0, 2),
    ("rest", 0, 10, 12),
    ("judge",),
)


def test_outcomes_are_counted_and_unknown_is_not_an_anomaly(tmp_path: Path) -> None:
    verdict = check_file(history(tmp_path / "h", *ROUND))
    assert (verdict.sent, verdict.acknowledged, verdict.failed, verdict.unknown) == (4, 2, 1, 1)
    assert (verdict.judged, verdict.read, verdict.found) == (4, 2, 2)
    assert verdict.anomalies == {}


def test_records_never_read_back_are_not_checked(tmp_path: Path) -> None:
    more = (("send", "p1", 0, 4, 3), ("stored", "p1", 0, 4, 1, 12))
    verdict = check_file(history(tmp_path / "h", *ROUND, *more))
    assert (verdict.sent, verdict.judged, verdict.not_judged) == (7, 4, 3)
    assert verdict.anomalies == {}


def test_each_phase_is_checked_separately(tmp_path: Path) -> None:
    second = (("send", "p1", 0, 4, 1), ("stored", "p1", 0, 4, 1, 12), ("rest", 0, 12, 12))
    verdict = check_file(history(tmp_path / "h", *ROUND, *second, ("judge",)))
    assert verdict.anomalies == {"lost": 1}
    assert verdict.examples == ["lost: p1/0/4, acknowledged at t-0@12"]


def test_write_with_unknown_outcome_may_appear_once_in_a_later_phase(tmp_path: Path) -> None:
    late = (("there", 0, 12, "p1", 2, 1), ("rest", 0, 12, 13), ("judge",))
    assert check_file(history(tmp_path / "h", *ROUND, *late)).anomalies == {}
    again = (("there", 0, 13, "p1", 2, 1), ("rest", 0, 13, 14), ("judge",))
    assert check_file(history(tmp_path / "h", *ROUND, *late, *again)).anomalies == {"phantom": 1}
    failed = (("there", 0, 12, "p1", 3, 1), ("rest", 0, 12, 13), ("judge",))
    assert check_file(history(tmp_path / "h", *ROUND, *failed)).anomalies == {"phantom": 1}


START = ("start", 0, 10)
GONE = (START, *ROUND[:6], ("start", 0, 12), ("rest", 0, 12, 12), ("judge",))


def test_unexpected_deletion_reports_lost_records_and_the_log_start(
    tmp_path: Path,
) -> None:
    verdict = check_file(history(tmp_path / "h", *GONE))
    assert verdict.anomalies["lost"] == 2
    assert verdict.examples[0] == "deleted: t-0 begins at 12, and nothing explains more than 10"
    assert (verdict.judged, verdict.deleted) == (4, 0)


def test_validly_deleted_records_are_counted_but_not_checked(tmp_path: Path) -> None:
    verdict = check_file(history(tmp_path / "h", *GONE, keeps_ms=0))
    assert verdict.anomalies == {}
    assert (verdict.sent, verdict.deleted, verdict.judged) == (4, 2, 2)


@pytest.mark.parametrize(
    ("at_ms", "kinds"), [(4_999, {"lost", "deleted", "inconsistent"}), (5_000, set())]
)
def test_retention_excuses_deletion_only_after_keeps_ms(
    tmp_path: Path, at_ms: int, kinds: set[str]
) -> None:
    now_ms = 0
    with Journal(tmp_path / "h", "t", lambda: now_ms, keeps_ms=5_000) as journal:
        for event in GONE:
            journal.add(str(event[0]), *event[1:])
            now_ms = at_ms
    assert set(check_file(tmp_path / "h").anomalies) == kinds


def test_unexpected_log_start_is_reported_once(tmp_path: Path) -> None:
    later = (("start", 0, 12), ("rest", 0, 12, 12), ("judge",))
    verdict = check_file(history(tmp_path / "h", START, *ROUND, *later, *later))
    assert verdict.anomalies == {"deleted": 1}


def test_incomplete_last_line_is_ignored(tmp_path: Path) -> None:
    path = history(tmp_path / "h", *ROUND)
    path.write_bytes(path.read_bytes() + b'[12,"se')
    assert check_file(path).judged == 4


def test_altered_record_is_a_phantom(tmp_path: Path) -> None:
    events = (("there", 0, 0, "p1/0", -1, 1), ("rest", 0, 0, 1), ("judge",))
    assert check_file(history(tmp_path / "h", *events)).anomalies == {"phantom": 1}


def test_back_event_is_an_anomaly_but_gone_event_is_not(tmp_path: Path) -> None:
    events = (("gone", "r1", 0, 0, 10), ("back", "r1", 0, 12, 11), ("judge",))
    assert check_file(history(tmp_path / "h", *events)).anomalies == {"backwards": 1}


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "not a history file"),
        ("[]\n", "not a history file"),
        ('{"history": 2, "topic": "t"}\n', "a history of version 2"),
        ('{"history": 1, "topic": "t"}\n[0, "sent"]\n', ":2 is not a valid"),
        ('{"history": 1, "topic": "t"}\n[0, "send", "p1"]\n', ":2 is not a valid"),
        ('{"history": 1, "topic": "t"}\n[0, "stored", "p1", 0, 0, 1, 0]\n', ":2 is not a valid"),
        ('{"history": 1, "topic": "t"}\n{}\n', ":2 is not a valid"),
    ],
)
def test_invalid_history_is_rejected_with_its_line_number(
    tmp_path: Path, text: str, why: str
) -> None:
    (tmp_path / "h").write_text(text)
    with pytest.raises(InvalidArgument, match="ringlog soak") as refused:
        check_file(tmp_path / "h")
    assert why in str(refused.value)
