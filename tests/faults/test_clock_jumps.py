"""T1: the wall clock of a broker jumps by an hour or ten years, forward or back."""

import pytest

from ringlog.client.errors import InvalidTimestamp
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.storage.types import ProducerId
from tests.faults.brokers import VALUES, Brokers
from tests.unit.broker import core_bench
from tests.unit.broker.core_bench import NOW_MS, Bench, batch
from tests.unit.broker.groups.office_bench import User, described, office

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
YEAR_MS = 365 * DAY_MS
JUMPS = [HOUR_MS, -HOUR_MS, 10 * YEAR_MS, -10 * YEAR_MS]


def filled() -> Bench:
    """Five records of today, in segments of their own, kept for two days."""
    bench = Bench(
        disk_check_interval_ms=600_000,
        digest_interval_ms=600_000,
        leader_balance_interval_ms=600_000,
        scrub_bytes_per_second=0,
    )
    bench.create(segment_bytes="16384", retention_ms=str(2 * DAY_MS))
    for _ in range(5):
        bench.produce(batch(b"x" * 16_000))
    return bench


@pytest.mark.parametrize("jump_ms", JUMPS)
def test_t01_no_record_expires_by_a_jump_and_all_do_in_their_time(jump_ms: int) -> None:
    bench = filled()
    bench.wall_ms += jump_ms
    bench.advance(6 * HOUR_MS)
    assert bench.offset_at(m.EARLIEST) == 0
    # Closed while the clock is wrong: a close ten years ahead must not keep it for ten years.
    bench.produce(batch(b"x" * 16_000, at_ms=min(NOW_MS, bench.wall_ms)))
    bench.wall_ms -= jump_ms
    bench.advance(DAY_MS)
    assert bench.offset_at(m.EARLIEST) == 0
    bench.advance(DAY_MS)
    assert bench.offset_at(m.EARLIEST) >= 4
    bench.advance(3 * DAY_MS)
    assert bench.offset_at(m.EARLIEST) >= 5


def test_t01_a_start_with_a_clock_ten_years_ahead_drops_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench = filled()
    bench.advance(HOUR_MS)
    monkeypatch.setattr(core_bench, "NOW_MS", NOW_MS + 10 * YEAR_MS)
    after = bench.restarted()
    assert after.wall_ms > NOW_MS + 9 * YEAR_MS
    after.advance(6 * HOUR_MS)
    assert after.offset_at(m.EARLIEST) == 0


def test_t01_a_clock_that_is_put_right_is_followed_after_a_day(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = filled()
    bench.wall_ms += 8 * DAY_MS
    bench.advance(20 * HOUR_MS)
    assert bench.offset_at(m.EARLIEST) == 0
    assert caplog.text.count("the clock of this machine stepped from 2023-11-1") == 1
    bench.advance(6 * HOUR_MS)
    assert bench.offset_at(m.EARLIEST) == 4


def test_t01_no_groups_offsets_expire_by_a_jump() -> None:
    bench, _, _ = office(group_offsets_retention_ms=7 * DAY_MS)
    user = User(bench)
    user.join()
    bench.advance(8_000)
    user.beat(epoch=g.LEAVING)
    bench.wall_ms += 10 * YEAR_MS
    bench.advance(6 * HOUR_MS)
    assert described(bench).state == "empty"


@pytest.mark.parametrize("jump_ms", JUMPS)
def test_t01_nobody_is_elected_and_no_retry_is_stored_twice(jump_ms: int) -> None:
    brokers = Brokers()
    epoch = brokers.part_of(1).leader_epoch
    sent = batch(b"once", producer_id=ProducerId(5), producer_epoch=0, base_sequence=0)
    (offset,) = brokers.send(sent)
    for number in (1, 2, 3):
        brokers.bench(number).wall_ms += jump_ms * (number - 2)
        brokers.advance(5_000)
    assert brokers.leader == 1
    assert brokers.part_of(1).leader_epoch == epoch
    assert brokers.send(sent) == [offset]
    assert brokers.part_of(1).log.end.offset == len(VALUES) + 1


def test_t01_a_record_far_ahead_of_the_brokers_clock_is_refused_by_name() -> None:
    bench = filled()
    bench.wall_ms -= 10 * YEAR_MS
    with pytest.raises(InvalidTimestamp, match="ahead of the broker's clock"):
        bench.produce(batch(b"today"))
