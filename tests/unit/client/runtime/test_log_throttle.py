"""How often the same trouble is told."""

from ringlog.client.runtime.log_throttle import MAX_KEYS, Pace


def test_what_comes_often_is_told_once_a_minute_with_its_number() -> None:
    pace = Pace(every_ms=60_000)
    told = [pace.count("key", now_ms) for now_ms in range(0, 120_001, 1_000)]
    assert [(second, count) for second, count in enumerate(told) if count] == [
        (0, 1),
        (60, 60),
        (120, 60),
    ]


def test_some_are_told_at_once_and_what_was_left_out_is_counted_however_late() -> None:
    pace = Pace(every_ms=100, at_once=2)
    assert [pace.count("key", 0) for _ in range(5)] == [1, 1, 0, 0, 0]
    assert [pace.count("key", 10_000) for _ in range(3)] == [4, 1, 0]


def test_what_lasts_less_than_after_ms_is_not_told() -> None:
    pace = Pace(after_ms=5_000)
    assert [pace.count("key", now_ms) for now_ms in (0, 2_000, 4_999)] == [0, 0, 0]
    assert not pace.over("key"), "nobody has heard of it"
    assert pace.count("key", 5_000) == 0, "it began anew"
    assert pace.count("key", 10_000) == 2
    assert pace.lasts_ms("key", 10_000) == 5_000
    assert pace.over("key")
    assert pace.lasts_ms("key", 10_000) == 0


def test_what_did_not_come_for_long_begins_anew() -> None:
    pace = Pace(after_ms=5_000, every_ms=10_000)
    assert pace.count("key", 0) == 0
    assert pace.count("key", 20_000) == 0


def test_keys_are_bounded() -> None:
    pace = Pace()
    for key in range(MAX_KEYS + 1):
        assert pace.count(key, 0) == 1
    assert pace.count(MAX_KEYS, 1) == 0
    assert pace.count(0, 1) == 1, "forgotten, so told again"
