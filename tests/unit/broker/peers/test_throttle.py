"""Tests for the shared rate limit on copying logs to new replicas."""

from collections.abc import Callable
from functools import partial

import pytest

from ringlog.broker.peers.throttle import RECHECK_MS, CopyThrottle
from ringlog.broker.runtime.interface import Timer
from tests.unit.broker.core_bench import Bench


@pytest.mark.parametrize(("named", "taken_ms"), [(0, 3_000), (2_000, 1_500), (500, 6_000)])
def test_next_read_waits_until_the_previous_one_is_paid_off(named: int, taken_ms: int) -> None:
    bench = Bench()
    begin_ms = bench.monotonic_ms()
    pace = CopyThrottle(bench, bytes_per_second=1_000)
    passed: list[tuple[int, int]] = []

    def note(number: int) -> None:
        passed.append((number, bench.monotonic_ms() - begin_ms))

    for number in range(4):
        pace.acquire(1_000, lambda: named, partial(note, number))
    assert passed == [(0, 0)]
    for _ in range(100):
        bench.advance(100)
    assert [number for number, _ in passed] == [0, 1, 2, 3]
    assert taken_ms <= passed[-1][1] <= taken_ms + 200


def test_elapsed_time_pays_off_debt_but_earns_no_credit() -> None:
    bench = Bench()
    pace = CopyThrottle(bench, bytes_per_second=1_000)
    passed: list[int] = []
    bench.advance(10_000)
    pace.acquire(1_000, int, partial(passed.append, 1))
    pace.acquire(1_000, int, partial(passed.append, 2))
    assert passed == [1], "unused bandwidth does not accumulate"
    bench.advance(1_100)
    assert passed == [1, 2]
    bench.advance(1_000)
    pace.acquire(1_000, int, partial(passed.append, 3))
    assert passed == [1, 2, 3]


def test_changed_rate_applies_to_waiting_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench()
    asked: list[int] = []
    call_at = bench.call_at

    def counted(due_ms: int, callback: Callable[[], None]) -> Timer:
        asked.append(due_ms)
        return call_at(due_ms, callback)

    monkeypatch.setattr(bench, "call_at", counted)
    pace = CopyThrottle(bench, bytes_per_second=1)
    passed: list[int] = []
    speed = [1]
    for number in range(3):
        pace.acquire(1_000, lambda: speed[0], partial(passed.append, number))
    assert len(asked) == 1, "one timer for all that wait"
    bench.advance(10_000)
    assert passed == [0]
    speed[0] = 1_000_000
    bench.advance(RECHECK_MS + 10)
    assert passed == [0, 1, 2]


def test_request_from_inside_a_callback_is_throttled_too() -> None:
    bench = Bench()
    pace = CopyThrottle(bench, bytes_per_second=1_000)
    passed: list[str] = []

    def again() -> None:
        passed.append("a")
        pace.acquire(100, int, partial(passed.append, "c"))

    pace.acquire(100, int, again)
    pace.acquire(100, int, partial(passed.append, "b"))
    for _ in range(5):
        bench.advance(100)
    assert passed == ["a", "c", "b"]
