"""The retention clock's response to jumps of the wall clock."""

import pytest

from ringlog.broker.replicas.retention_clock import (
    ACCEPT_JUMP_AFTER_MS,
    MAX_DOWNTIME_MS,
    MIN_JUMP_MS,
    SAVE_INTERVAL_MS,
    STATE_NAME,
    RetentionClock,
)
from tests.unit.broker.core_bench import NOW_MS, Bench

YEAR_MS = 365 * 86_400_000


@pytest.fixture
def bench() -> Bench:
    return Bench(start=False)


def clock_of(bench: Bench) -> RetentionClock:
    """Return a clock that has loaded the state saved by the last run."""
    clock = RetentionClock(bench, bench.disk.directory())
    clock.start(lambda: None)
    bench.settle()
    return clock


def pass_time(bench: Bench, time_ms: int) -> None:
    """Advance both the wall clock and the monotonic clock."""
    bench.clock_ms += time_ms
    bench.wall_ms += time_ms


def test_small_differences_are_followed(bench: Bench) -> None:
    clock = clock_of(bench)
    bench.clock_ms += 5_000
    for by_ms in (MIN_JUMP_MS, -MIN_JUMP_MS, 17):
        bench.wall_ms += by_ms
        assert clock.now_ms() == bench.wall_ms


@pytest.mark.parametrize("step_ms", [YEAR_MS, -YEAR_MS, MIN_JUMP_MS + 1])
def test_jump_is_accepted_after_a_day(
    bench: Bench, caplog: pytest.LogCaptureFixture, step_ms: int
) -> None:
    clock = clock_of(bench)
    bench.wall_ms += step_ms
    assert clock.now_ms() == NOW_MS
    pass_time(bench, ACCEPT_JUMP_AFTER_MS - 1)
    assert clock.now_ms() == NOW_MS + ACCEPT_JUMP_AFTER_MS - 1
    assert caplog.text.count("the system clock jumped") == 1
    pass_time(bench, 1)
    assert clock.now_ms() == bench.wall_ms
    pass_time(bench, 1)
    assert clock.now_ms() == bench.wall_ms


def test_reverted_jump_is_forgotten(bench: Bench) -> None:
    clock = clock_of(bench)
    for _ in range(2):
        bench.wall_ms += YEAR_MS
        assert clock.now_ms() < YEAR_MS + NOW_MS
        bench.wall_ms -= YEAR_MS
        pass_time(bench, ACCEPT_JUMP_AFTER_MS - 1)
        assert clock.now_ms() == bench.wall_ms


@pytest.mark.parametrize(
    ("first_ms", "then_ms"),
    [(-YEAR_MS, YEAR_MS // 2), (2 * MIN_JUMP_MS, YEAR_MS), (YEAR_MS, 2 * MIN_JUMP_MS)],
)
def test_second_jump_is_not_accepted_with_the_first(
    bench: Bench, first_ms: int, then_ms: int
) -> None:
    clock = clock_of(bench)
    bench.wall_ms += first_ms
    clock.now_ms()
    pass_time(bench, ACCEPT_JUMP_AFTER_MS - 1)
    bench.wall_ms += then_ms - first_ms
    clock.now_ms()
    pass_time(bench, 1)
    assert clock.now_ms() <= NOW_MS + ACCEPT_JUMP_AFTER_MS + max(0, min(first_ms, then_ms))
    clock.now_ms()
    pass_time(bench, ACCEPT_JUMP_AFTER_MS)
    assert clock.now_ms() == bench.wall_ms


def test_machine_that_sleeps_every_night_is_followed_two_nights_late(bench: Bench) -> None:
    clock = clock_of(bench)
    for _ in range(30):
        for _ in range(16):
            pass_time(bench, 3_600_000)
            clock.now_ms()
        bench.wall_ms += 8 * 3_600_000
    assert bench.wall_ms - clock.now_ms() <= 3 * 8 * 3_600_000


def test_restart_does_not_accept_a_pending_jump(bench: Bench) -> None:
    clock = clock_of(bench)
    clock.save()
    bench.settle()
    bench.wall_ms += MAX_DOWNTIME_MS // 2
    clock.save()
    bench.settle()
    pass_time(bench, MIN_JUMP_MS * 2)
    assert clock_of(bench).now_ms() == NOW_MS + MIN_JUMP_MS * 2


def test_time_outside_the_date_range_can_be_logged(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    clock = clock_of(bench)
    bench.wall_ms = 1 << 62
    clock.now_ms()
    assert f"{1 << 62} ms" in caplog.text


@pytest.mark.parametrize(
    ("away_ms", "is_believed"),
    [
        (-MIN_JUMP_MS, True),
        (MAX_DOWNTIME_MS, True),
        (MAX_DOWNTIME_MS + 1, False),
        (10 * YEAR_MS, False),
        (-YEAR_MS, False),
    ],
)
def test_time_at_startup_is_compared_with_the_last_run(
    bench: Bench, *, away_ms: int, is_believed: bool
) -> None:
    clock_of(bench).save()
    bench.settle()
    bench.wall_ms += away_ms
    clock = clock_of(bench)
    assert clock.now_ms() == (bench.wall_ms if is_believed else NOW_MS)
    pass_time(bench, ACCEPT_JUMP_AFTER_MS)
    assert clock.now_ms() == bench.wall_ms


def test_time_is_saved_once_an_hour(bench: Bench) -> None:
    clock = clock_of(bench)
    for _ in range(3):
        clock.save()
    assert len(bench.calls) == 1
    bench.clock_ms += SAVE_INTERVAL_MS
    clock.save()
    assert len(bench.calls) == 2


def test_lost_saved_time_is_harmless(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    clock_of(bench).save()
    bench.settle()
    bench.disk.damage(STATE_NAME, 0, bytes(10_000))
    assert clock_of(bench).now_ms() == NOW_MS
    assert "trusting the system clock" in caplog.text
