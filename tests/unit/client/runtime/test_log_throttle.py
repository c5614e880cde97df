"""Rate limiting of repeated log messages."""

from ringlog.client.runtime.log_throttle import MAX_KEYS, LogThrottle


def test_frequent_fault_is_logged_once_a_minute_with_its_count() -> None:
    throttle = LogThrottle(every_ms=60_000)
    reported = [throttle.count("key", now_ms) for now_ms in range(0, 120_001, 1_000)]
    assert [(second, count) for second, count in enumerate(reported) if count] == [
        (0, 1),
        (60, 60),
        (120, 60),
    ]


def test_burst_is_logged_and_suppressed_occurrences_are_counted() -> None:
    throttle = LogThrottle(every_ms=100, at_once=2)
    assert [throttle.count("key", 0) for _ in range(5)] == [1, 1, 0, 0, 0]
    assert [throttle.count("key", 10_000) for _ in range(3)] == [4, 1, 0]


def test_fault_shorter_than_after_ms_is_not_logged() -> None:
    throttle = LogThrottle(after_ms=5_000)
    assert [throttle.count("key", now_ms) for now_ms in (0, 2_000, 4_999)] == [0, 0, 0]
    assert not throttle.clear("key"), "it was never logged"
    assert throttle.count("key", 5_000) == 0, "the fault starts over"
    assert throttle.count("key", 10_000) == 2
    assert throttle.duration_ms("key", 10_000) == 5_000
    assert throttle.clear("key")
    assert throttle.duration_ms("key", 10_000) == 0


def test_fault_starts_over_after_a_quiet_interval() -> None:
    throttle = LogThrottle(after_ms=5_000, every_ms=10_000)
    assert throttle.count("key", 0) == 0
    assert throttle.count("key", 20_000) == 0


def test_number_of_keys_is_bounded() -> None:
    throttle = LogThrottle()
    for key in range(MAX_KEYS + 1):
        assert throttle.count(key, 0) == 1
    assert throttle.count(MAX_KEYS, 1) == 0
    assert throttle.count(0, 1) == 1, "an evicted key is logged again"
