"""Tests for the lossless JSON representation of records."""

import base64
import json

from ringlog.services.files.json_records import json_record


def test_utf8_is_text_and_other_bytes_are_base64() -> None:
    row = json_record(5, b"k", bytes(range(256)), [("h", b"\xff"), ("n", None), ("t", b"x")])
    assert json.loads(json.dumps(row)) == {
        "timestamp": 5,
        "key": "k",
        "value_base64": base64.b64encode(bytes(range(256))).decode(),
        "headers": [
            {"name": "h", "value_base64": "/w=="},
            {"name": "n", "value": None},
            {"name": "t", "value": "x"},
        ],
    }


def test_null_and_empty_values_stay_distinct() -> None:
    row = json_record(-1, None, b"", [])
    assert row == {"timestamp": -1, "key": None, "value": "", "headers": []}
