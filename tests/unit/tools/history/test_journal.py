"""Tests of the history file format and of record values that encode their identity."""

import json
from pathlib import Path

import pytest

from ringlog.tools.history.journal import FOREIGN, Journal, RecordId, parse_record_id, value_of


def written(path: Path) -> list[list[object]]:
    """Return the events after the header line, without their timestamps."""
    lines = path.read_text(encoding="utf-8").splitlines()
    assert json.loads(lines[0]) == {"history": 1, "topic": "t", "group": "g"}
    return [json.loads(line)[1:] for line in lines[1:]]


def test_consecutive_records_are_merged_into_one_line(tmp_path: Path) -> None:
    with Journal(tmp_path / "h", "t", lambda: 5, group="g") as journal:
        rows = [
            (0, 7, RecordId("p1", 0, 3)),
            (0, 8, RecordId("p1", 0, 4)),
            (0, 9, RecordId("p2", 0, 5)),
        ]
        rows += [(0, 11, RecordId("p2", 0, 6)), (1, 12, RecordId("p2", 1, 7))]
        journal.add_read("read", "r1", rows)
        journal.add_read("there", "", [])
    assert written(tmp_path / "h") == [
        ["read", "r1", 0, 7, "p1", 3, 2],
        ["read", "r1", 0, 9, "p2", 5, 1],
        ["read", "r1", 0, 11, "p2", 6, 1],
        ["read", "r1", 1, 12, "p2", 7, 1],
    ]


@pytest.mark.parametrize("size", [0, 5, 7, 100, 101])
def test_record_identity_round_trips_through_its_value(size: int) -> None:
    record = RecordId("p1", 2, 31)
    value = value_of(record, size)
    assert len(value) == max(size, len(b"p1/2/31|"))
    assert parse_record_id(value, 2) == record


def test_corrupt_or_misplaced_value_is_not_recognized() -> None:
    value = value_of(RecordId("p1", 2, 31), 50)
    for place in range(len(value)):
        flipped = bytearray(value)
        flipped[place] ^= 1
        found = parse_record_id(bytes(flipped), 2)
        assert found != RecordId("p1", 2, 31), place
    for strange, partition in ((value, 1), (b"", 0), (None, 0), (b"a|b", 0), (b"p/\xb2/1|", 0)):
        assert parse_record_id(strange, partition).number == FOREIGN
