"""Tests for the health reports about slow deserializers."""

import pytest

from ringlog.client.consumer.record_decoder import RecordDecoder
from ringlog.client.errors import DeserializationFailed
from ringlog.client.fetch.deserializing import DeserializerMonitor
from ringlog.client.health import Health
from ringlog.client.network.requests import LEADER_CHECK_MS
from ringlog.client.runtime.signal_safe import Monitor
from tests.unit.client.consumer.test_record_decoder import filled
from tests.unit.client.group.scheduler_world import record

OK = Health("ok", 1, "", "")
LATE_MS = 5 * LEADER_CHECK_MS


def test_slow_deserializer_is_reported_as_waiting_then_stuck() -> None:
    shown = DeserializerMonitor()
    assert shown.health(OK, LATE_MS, LATE_MS) == OK
    shown.current = "key_deserializer", record(7), 100, lambda _record: []
    times = (LEADER_CHECK_MS - 1, LEADER_CHECK_MS, LATE_MS - 1, LATE_MS)
    output = [shown.health(OK, 100 + time_ms, LATE_MS) for time_ms in times]
    assert [one.state for one in output] == ["ok", "waiting", "waiting", "stuck"]
    assert output[-1].since_ms == 100
    assert output[-1].why == (
        f"key_deserializer has been running for more than {LATE_MS} ms on t-0 at offset 7"
    )
    stuck = Health("stuck", 1, "something else", "")
    assert shown.health(stuck, 100 + LEADER_CHECK_MS, LATE_MS) == stuck


def test_each_call_is_published_and_cleared_even_after_an_error() -> None:
    shown, seen = DeserializerMonitor(), []

    def note(data: bytes | None) -> None:
        assert shown.call is not None
        seen.append((shown.call.name[0], shown.call.record.offset))
        if data == b"0:1":
            raise ValueError

    hand_out = RecordDecoder(filled().fetcher, Monitor(), note, note, deserializing=shown)
    assert hand_out.take(5, len) == 1
    assert (seen, shown.call) == ([("k", 0), ("v", 0), ("k", 1), ("v", 1)], None)
    with pytest.raises(DeserializationFailed):
        hand_out.take(5, len)
    assert shown.current is None
