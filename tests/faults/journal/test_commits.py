"""Small appends commit in the journal, and survive whatever happens before their checkpoint."""

import errno
import random
from contextlib import suppress

import pytest

from ringlog.broker.replicas.journal import CHECKPOINT_INTERVAL_MS, RETRY_MS
from ringlog.client.errors import DiskFull
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.compaction import CompactRequest
from ringlog.storage.errors import LogDirFailed
from ringlog.storage.journal.format import MIN_JOURNAL_BYTES
from ringlog.storage.segments.rewrite import RewrittenSegment
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash
from tests.faults.journal.benches import SEGMENT, journaling, power_cut, values_of, write
from tests.unit.broker.core_bench import NOW_MS, Bench, batch


def test_a_record_is_acknowledged_and_served_only_after_its_frame_is_durable():
    bench = journaling()
    bench.hold_flushes = True
    reply = bench.send_produce(batch(b"record"))
    bench.settle()
    assert (reply.done, values_of(bench)) == (False, [])
    bench.hold_flushes = False
    bench.settle()
    assert (reply.done, values_of(bench)) == (True, [b"record"])
    assert bench.disk.durable_bytes(f"t-0/{SEGMENT}") == b""
    assert values_of(bench.crashed()) == [b"record"]


@pytest.mark.parametrize("partitions", [6, 200])
def test_concurrent_requests_share_flushes_however_many_partitions_they_write(partitions):
    bench = journaling(partitions, journal_bytes=4 << 20)
    flushes, replies = bench.disk.flush_count, []
    for number in range(640):
        replies.append(bench.send_produce(batch(), partition=number % partitions))
        if number % 64 == 63:
            bench.settle()
    assert all(one.result(m.ProduceResponse).results[0].error is None for one in replies)
    assert (bench.disk.flush_count - flushes) / len(replies) <= 0.05


def test_reads_and_time_searches_span_the_segment_and_the_journal():
    bench = journaling()
    values = [bytes(5000) if number == 4 else b"%d" % number for number in range(10)]
    for number, value in enumerate(values):
        bench.produce(batch(value, at_ms=NOW_MS + number))
    assert bench.partition().log.tail.begin.offset == 5, "a large batch takes the others with it"
    assert bench.fetch() == list(range(10)), "one fetch has both"
    for number in range(10):
        assert bench.offset_at(NOW_MS + number) == number
        for max_bytes in (1, 150, 10_000):
            assert values_of(bench, offset=number, max_bytes=max_bytes) == values[number:]


def test_a_retry_after_a_crash_is_recognized():
    bench = journaling()
    sent = batch(b"once", producer_id=5, producer_epoch=0, base_sequence=0)
    assert bench.produce(sent) == [0]
    after = bench.crashed()
    assert (after.produce(sent), values_of(after)) == ([0], [b"once"])


def life_of_a_journal(bench, acked):
    """Create it, fill both halves with a roll in between, erase it, and remove it."""
    for number in range(22):
        write(bench, b"%d" % number, partition=number % 2)
        acked[number % 2].append(b"%d" % number)
        if number == 8:
            bench.partition().close_segment(bench.wall_ms)
        if number == 18:
            bench.advance(CHECKPOINT_INTERVAL_MS)
    bench.stop()


@pytest.mark.usefixtures("rare_health_checks")
def test_a_power_cut_at_any_disk_call_and_another_during_recovery_lose_nothing():
    for call in range(1, 10_000):
        rng, acked = random.Random(call), ([], [])
        bench = Bench(journal_bytes=MIN_JOURNAL_BYTES)
        bench.create("t", 2)
        bench.disk.crash_at(bench.disk.call_count + call, after=True)
        try:
            life_of_a_journal(bench, acked)
            break
        except SimulatedCrash:
            disk = bench.disk.crash(rng, rng.choice([CrashMode.KILL, CrashMode.POWER_CUT]))
        disk.crash_at(rng.randint(1, 50), after=True)
        with suppress(SimulatedCrash):
            bench.restart_on(disk)
        after = bench.restart_on(disk.crash(rng, CrashMode.POWER_CUT))
        for partition, values in enumerate(acked):
            assert values_of(after, partition)[: len(values)] == values, call
    assert call > 100
    assert not bench.disk.directory().exists("journal")


@pytest.mark.usefixtures("rare_health_checks")
def test_a_power_cut_while_a_half_is_erased_loses_nothing():
    values = [b"a", b"b", b"c", b"d"]
    for call in range(1, 1_000):
        bench = journaling()
        write(bench, *values)
        bench.hold_calls = True  # the old half is released only after a write to the new one
        bench.advance(CHECKPOINT_INTERVAL_MS + 100)
        write(bench, b"e")
        bench.hold_calls = False
        bench.disk.crash_at(bench.disk.call_count + call, after=True)
        with suppress(SimulatedCrash):
            bench.settle()
            break
        disk = bench.disk.crash(random.Random(call), CrashMode.LOSE_ALL)
        after = bench.restart_on(disk)
        assert values_of(after) == [*values, b"e"]
    assert call > 5


@pytest.mark.usefixtures("rare_health_checks")
@pytest.mark.parametrize("writes_per_interval", [0, 1, 40])
def test_deleted_records_leave_the_journal(writes_per_interval):
    bench = journaling()
    write(bench, *[b"secret"] * 50)
    bench.delete()
    assert b"secret" in bench.disk.durable_bytes("journal")
    for _ in range(3):
        for _ in range(writes_per_interval):
            bench.produce(batch(), topic="warm")
        bench.advance(CHECKPOINT_INTERVAL_MS)
    assert b"secret" not in bench.disk.durable_bytes("journal")


@pytest.mark.usefixtures("rare_health_checks")
def test_an_idle_journal_writes_nothing():
    bench = journaling()
    write(bench, b"a")
    bench.advance(3 * CHECKPOINT_INTERVAL_MS)
    flushes = bench.disk.flush_count
    bench.advance(3 * CHECKPOINT_INTERVAL_MS)
    assert bench.disk.flush_count == flushes


def test_a_recreated_topic_does_not_get_the_old_records():
    bench = journaling()
    write(bench, b"old", b"older")
    bench.delete()
    bench.create()
    write(bench, b"new")
    after = bench.crashed()
    assert values_of(after) == [b"new"]
    assert not after.disk.directory().exists("journal")


def test_a_power_cut_while_a_compacted_segment_is_installed_keeps_journaled_records(monkeypatch):
    bench = journaling(cleanup_policy="compact")
    bench.produce(batch(b"old", b"new", keys=[b"k", b"k"]))
    acked, cuts, install = [], [], RewrittenSegment.install

    def cut_and_install(*arguments):
        assert bench.partition().log.tail is not None
        cuts.append((bench.disk.image(random.Random(0), CrashMode.LOSE_ALL), set(acked)))
        install(*arguments)

    monkeypatch.setattr(RewrittenSegment, "install", cut_and_install)
    bench.hold_calls = True  # a record is journaled between any two steps of the compaction
    bench.send(m.ApiKey.COMPACT, CompactRequest("t", b"", 0, -1, 0))
    for number in range(200):
        value = b"%d" % number
        bench.produce(batch(value, keys=[value]))
        acked.append(value)
        if bench.calls:
            bench.calls.popleft()()
        bench.advance(50)
        if cuts:
            break
    monkeypatch.undo()
    ((disk, expected),) = cuts
    assert expected <= set(values_of(bench.restart_on(disk), offset=2))


def test_a_weaker_flush_policy_keeps_what_was_acknowledged_before():
    bench = journaling()
    write(bench, b"durable")
    bench.alter(flush_policy="os")
    write(bench, b"later")
    bench.advance(2 * CHECKPOINT_INTERVAL_MS)
    assert values_of(bench.crashed())[0] == b"durable"


def test_a_failed_journal_write_stops_the_broker_and_is_not_acknowledged():
    bench = journaling()
    write(bench, b"acked")
    bench.disk.fail(Call.SYNC, name="journal")
    reply = bench.send_produce(batch(b"unknown"))
    bench.settle()
    assert isinstance(bench.failure, LogDirFailed)
    assert not reply.done
    after = bench.crashed(CrashMode.KILL)
    assert values_of(after) == values_of(after.crashed()) == [b"acked", b"unknown"]


def test_records_go_to_their_segments_while_the_journal_has_no_space():
    bench = journaling()
    write(bench, b"a")
    bench.disk.fail(Call.WRITE, name="journal", code=errno.ENOSPC, short=100)
    write(bench, b"b", b"c")
    assert not bench.disk.directory().exists("journal")
    bench.advance(RETRY_MS)
    write(bench, b"d", b"e")
    assert bench.core.partitions.journal.is_open
    assert values_of(bench.crashed()) == [b"a", b"b", b"c", b"d", b"e"]


def test_entries_are_kept_through_a_shutdown_and_a_start_on_a_full_disk():
    bench = journaling()
    write(bench, b"acked")
    bench.disk.capacity_bytes -= bench.disk.free_bytes()
    bench.advance(3 * CHECKPOINT_INTERVAL_MS)
    after = bench.restarted()
    with pytest.raises(DiskFull):
        values_of(after)
    after.disk.capacity_bytes += 1 << 30
    after.advance(2 * RETRY_MS)
    assert values_of(after) == [b"acked"]
    assert not after.disk.directory().exists("journal")


def test_entries_wait_for_a_partition_whose_directory_is_away():
    bench = journaling()
    write(bench, b"kept")
    write(bench, b"a", partition=1)
    disk = power_cut(bench)
    disk.directory().rename("t-0", "away")
    after = bench.restart_on(disk)
    write(after, b"b", partition=1)
    after.stop()
    disk.directory().rename("away", "t-0")
    last = after.restart_on(disk.crash(random.Random(0), CrashMode.KILL))
    assert (values_of(last), values_of(last, 1)) == ([b"kept"], [b"a", b"b"])
