"""Few lines, whose numbers add up."""

import pytest

from ringlog.client.errors import DiskFull, UnknownTopic
from ringlog.client.producer.failures import FailureLog


def test_each_record_is_in_one_line_within_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    def told() -> list[int]:
        return [int(line.split()[0]) for line in caplog.messages]

    failures = FailureLog()
    for records in (1, 2, 4):
        failures.note("t", 0, records, DiskFull("full"), 0)
    failures.note("t", 0, 8, UnknownTopic("gone"), 10)
    failures.note("u", 0, 16, DiskFull("full"), 10)
    assert (failures.tell_due(59_999), told()) == (60_000, [1, 8, 16])
    assert (failures.tell_due(60_000), told()[3:]) == (60_010, [6])
    failures.note("t", 1, 32, DiskFull("full"), 60_001)
    assert (failures.tell_due(60_010), told()[4:]) == (120_000, [])
    assert (failures.tell_due(120_000), told()[4:]) == (180_000, [32])
    assert failures.tell_due(180_000) is None
