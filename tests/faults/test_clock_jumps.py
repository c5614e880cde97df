"""A broker's wall clock jumps forward or backward by an hour or by ten years."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from ringlog.client.errors import InvalidTimestamp
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.idempotency import SQLiteStore, idempotent
from ringlog.pubsub import duplicates
from ringlog.storage.types import ProducerId
from tests.faults.brokers import VALUES, Brokers
from tests.unit.broker import core_bench
from tests.unit.broker.core_bench import NOW_MS, Bench, batch
from tests.unit.broker.groups.group_broker import ScriptedMember, described, group_broker

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
YEAR_MS = 365 * DAY_MS
JUMPS = [HOUR_MS, -HOUR_MS, 10 * YEAR_MS, -10 * YEAR_MS]


def filled() -> Bench:
    """Return a broker with five current records, one per segment, and two days of retention."""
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
@pytest.mark.usefixtures("rare_health_checks")
def test_clock_jump_neither_hastens_nor_prevents_retention(jump_ms: int) -> None:
    bench = filled()
    bench.wall_ms += jump_ms
    bench.advance(6 * HOUR_MS)
    assert bench.offset_at(m.EARLIEST) == 0
    # Close a segment while the clock is wrong. A future close time must not delay its expiry.
    bench.produce(batch(b"x" * 16_000, at_ms=min(NOW_MS, bench.wall_ms)))
    bench.wall_ms -= jump_ms
    bench.advance(DAY_MS)
    assert bench.offset_at(m.EARLIEST) == 0
    bench.advance(DAY_MS)
    assert bench.offset_at(m.EARLIEST) >= 4
    bench.advance(3 * DAY_MS)
    assert bench.offset_at(m.EARLIEST) >= 5


def test_restart_with_the_clock_ten_years_ahead_deletes_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench = filled()
    bench.advance(HOUR_MS)
    monkeypatch.setattr(core_bench, "NOW_MS", NOW_MS + 10 * YEAR_MS)
    after = bench.restarted()
    assert after.wall_ms > NOW_MS + 9 * YEAR_MS
    after.advance(6 * HOUR_MS)
    assert after.offset_at(m.EARLIEST) == 0


@pytest.mark.usefixtures("rare_health_checks")
def test_records_written_while_the_clock_is_behind_are_kept():
    bench = Bench(disk_check_interval_ms=600_000, scrub_bytes_per_second=0)
    bench.create(segment_bytes="16384", retention_ms=str(2 * DAY_MS))
    bench.wall_ms -= YEAR_MS
    for _ in range(5):
        bench.produce(batch(b"x" * 16_000, at_ms=bench.wall_ms))
    bench.wall_ms += YEAR_MS
    bench.advance(HOUR_MS)
    assert bench.offset_at(m.EARLIEST) == 0


@pytest.mark.usefixtures("rare_health_checks")
def test_a_group_that_empties_after_a_start_with_an_old_date_is_kept(monkeypatch):
    bench, _, _ = group_broker(group_offsets_retention_ms=2 * HOUR_MS)
    bench.advance(4 * HOUR_MS)
    monkeypatch.setattr(core_bench, "NOW_MS", NOW_MS - YEAR_MS)
    bench = bench.restarted()
    user = ScriptedMember(bench)
    user.join()
    bench.advance(8_000)
    user.heartbeat(epoch=g.LEAVING)
    bench.advance(HOUR_MS)
    assert described(bench).state == "empty"


def test_lasting_clock_change_is_accepted_after_a_day(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = filled()
    bench.wall_ms += 8 * DAY_MS
    bench.advance(20 * HOUR_MS)
    assert bench.offset_at(m.EARLIEST) == 0
    assert caplog.text.count("the system clock jumped from 2023-11-1") == 1
    bench.advance(6 * HOUR_MS)
    assert bench.offset_at(m.EARLIEST) == 5


def test_clock_jump_does_not_expire_group_offsets() -> None:
    bench, _, _ = group_broker(group_offsets_retention_ms=7 * DAY_MS)
    user = ScriptedMember(bench)
    user.join()
    bench.advance(8_000)
    user.heartbeat(epoch=g.LEAVING)
    bench.wall_ms += 10 * YEAR_MS
    bench.advance(6 * HOUR_MS)
    assert described(bench).state == "empty"


@pytest.mark.parametrize("jump_ms", JUMPS)
def test_clock_jump_causes_no_election_and_no_duplicate(jump_ms: int) -> None:
    brokers = Brokers()
    epoch = brokers.partition_on(1).leader_epoch
    sent = batch(b"once", producer_id=ProducerId(5), producer_epoch=0, base_sequence=0)
    (offset,) = brokers.send(sent)
    for number in (1, 2, 3):
        brokers.bench(number).wall_ms += jump_ms * (number - 2)
        brokers.advance(5_000)
    assert brokers.leader == 1
    assert brokers.partition_on(1).leader_epoch == epoch
    assert brokers.send(sent) == [offset]
    assert brokers.partition_on(1).log.end.offset == len(VALUES) + 1


def test_record_far_ahead_of_the_broker_clock_is_rejected() -> None:
    bench = filled()
    bench.wall_ms -= 10 * YEAR_MS
    with pytest.raises(InvalidTimestamp, match="ahead of the broker's clock"):
        bench.produce(batch(b"today"))


def test_a_moment_with_a_wrong_date_leaves_the_recent_ids_of_duplicate_filters(
    tmp_path, monkeypatch
):
    now_ms = NOW_MS
    monkeypatch.setattr(duplicates, "time", SimpleNamespace(time=lambda: now_ms / 1000))
    with (
        SQLiteStore(tmp_path / "ids", clock_ms=lambda: now_ms) as store,
        closing(duplicates.DuplicateFilter(tmp_path, "test")) as acked,
    ):
        calls = []
        handle = idempotent(store, key=str, name="test")(calls.append)
        for number, error_ms in ((1, 0), (2, 0), (3, 0), (4, YEAR_MS)):
            now_ms = NOW_MS + number + error_ms
            handle(number)
            acked.add("t", "s", str(number))
        now_ms = NOW_MS + 5
        handle(3)
        assert (calls, acked.contains("t", "s", "3")) == ([1, 2, 3, 4], True)
