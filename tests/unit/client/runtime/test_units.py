"""Tests for parsing durations, sizes and times."""

from datetime import datetime

import pytest

from ringlog.client.runtime.units import parse_integer, parse_time

NOW_MS = 1_769_846_400_000  # 2026-01-31 08:00:00 UTC


@pytest.mark.parametrize(
    ("name", "text", "number"),
    [
        ("retention.ms", "-1", -1),
        ("retention.ms", "500", 500),
        ("retention.ms", "7d", 604_800_000),
        ("retention.ms", "7 Days", 604_800_000),
        ("timeout_ms", "1h30m", 5_400_000),
        ("timeout_ms", "1.1s", 1100),
        ("timeout_ms", "0.1ms", 1),
        ("segment.bytes", "1GiB", 1 << 30),
        ("segment.bytes", "512Mi", 1 << 29),
        ("segment.bytes", "1.5 kb", 1500),
        ("copy_bytes_per_second", "2MiB/s", 2 << 20),
    ],
)
def test_units_are_converted_and_plain_numbers_are_kept(name, text, number):
    assert parse_integer(name, text) == number


@pytest.mark.parametrize("name", ["retention.ms", "retention.bytes", "max_topics"])
@pytest.mark.parametrize("text", ["", "1M", "1G", "1,5h", "1.5", "-1d", "1h30", "1s1B", "1MB/s"])
def test_ambiguous_or_malformed_amounts_are_rejected(name, text):
    with pytest.raises(ValueError, match="is not an integer"):
        parse_integer(name, text)


@pytest.mark.parametrize(
    ("text", "shift_ms"),
    [
        ("now", 0),
        ("-1h", -3_600_000),
        ("now-90s", -90_000),
        ("+1m", 60_000),
        ("-9999w", -NOW_MS),
        (str(NOW_MS), 0),
        ("2026-01-31 08:00:00 UTC", 0),
        ("2026-01-31T08:00:00.123Z", 123),
        ("2026-01-31 09:00+01:00", 0),
    ],
)
def test_times(text, shift_ms):
    assert parse_time(text, NOW_MS) == NOW_MS + shift_ms


def test_time_without_a_zone_is_local():
    local = datetime(2026, 1, 31).astimezone()
    assert parse_time("2026-01-31", NOW_MS) == local.timestamp() * 1000


@pytest.mark.parametrize(
    "text", ["", "1h", "-1", "-1M", "01/02/2026", "1769846400", "1769846400000000"]
)
def test_ambiguous_times_are_rejected(text):
    with pytest.raises(ValueError, match="such as"):
        parse_time(text, NOW_MS)
