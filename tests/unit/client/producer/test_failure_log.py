"""Tests for the rate-limited log of failed deliveries."""

import pytest

from ringlog.client.errors import DiskFull, UnknownTopic
from ringlog.client.producer.failures import FailureLog


def test_each_failed_record_is_counted_once_within_a_minute(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def logged() -> list[int]:
        return [int(line.removeprefix("failed to deliver ").split()[0]) for line in caplog.messages]

    failures = FailureLog()
    for records in (1, 2, 4):
        failures.record("t", 0, records, DiskFull("full"), 0)
    failures.record("t", 0, 8, UnknownTopic("gone"), 10)
    failures.record("u", 0, 16, DiskFull("full"), 10)
    assert (failures.log_due(59_999), logged()) == (60_000, [1, 8, 16])
    assert (failures.log_due(60_000), logged()[3:]) == (60_010, [6])
    failures.record("t", 1, 32, DiskFull("full"), 60_001)
    assert (failures.log_due(60_010), logged()[4:]) == (120_000, [])
    assert (failures.log_due(120_000), logged()[4:]) == (180_000, [32])
    assert failures.log_due(180_000) is None
    assert {one.levelname for one in caplog.records} == {"ERROR"}
    assert [one.undelivered_records for one in caplog.records] == logged()
