"""Compaction on brokers in virtual time: when it runs, and how replicas stay in agreement."""

import errno
from functools import partial

import pytest
from msgspec.structs import replace

from ringlog.client.errors import DiskFull, InvalidConfig, PartitionDamaged
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.compaction import CompactRequest, CompactResponse
from ringlog.client.protocol.replicas import DigestReplicaRequest, DigestReplicaResponse
from ringlog.storage.records.batch import HEADER_SIZE, pack_header, read_header
from ringlog.storage.records.compression import CODEC_LZ4
from ringlog.storage.segments.segment import segment_name
from ringlog.tools.cli.clusters.comparison import Comparison
from ringlog.tools.simulator.disk.files import Call
from tests.fixtures.compaction import batches_of, latest_values, records_of
from tests.unit.broker.core_bench import Bench, batch
from tests.unit.broker.replicated import UUID, Replicated

CHECK_MS = 1000
BIG = bytes(5000)
FIRST = f"t-0/{segment_name(0)}"


def compact(bench, advance):
    """Compact `t-0` on its leader, and return the last response."""
    end = -1
    for _ in range(1000):
        reply = bench.send(m.ApiKey.COMPACT, CompactRequest("t", b"", 0, end, 100))
        while not reply.done:
            advance(50)
        response = reply.result(CompactResponse)
        if response.is_done and not response.followers_behind:
            return response
        end = response.end_offset
    raise AssertionError("the compaction did not finish")


def standalone(settings=None, **config):
    bench = Bench(retention_check_interval_ms=CHECK_MS, **(settings or {}))
    bench.create(**{"cleanup_policy": "compact", "segment_bytes": "16384", **config})
    return bench


def put(bench, key, value=BIG, count=1):
    for _ in range(count):
        bench.produce(batch(value, keys=[key], at_ms=bench.wall_ms))


def offsets(bench):
    return [record.offset for record in records_of(bench.partition().log)]


def test_compaction_starts_at_the_dirty_ratio_and_spares_the_active_segment():
    bench = standalone()
    for key in range(13):
        put(bench, b"%d" % key)
    bench.advance(3 * CHECK_MS)
    put(bench, b"0", count=6)
    bench.advance(3 * CHECK_MS)
    assert offsets(bench) == list(range(19)), "two of six closed segments are dirty"
    put(bench, b"0", count=10)
    bench.advance(3 * CHECK_MS)
    assert offsets(bench) == [*range(1, 13), 26, 27, 28]


def test_records_younger_than_the_lag_are_kept():
    bench = standalone(min_compaction_lag_ms="10000")
    put(bench, b"k", count=3)
    assert compact(bench, bench.advance).compacted_offset == 0
    bench.advance(8000)
    put(bench, b"k", count=2)
    bench.advance(2000)
    assert compact(bench, bench.advance).compacted_offset == 3
    assert offsets(bench) == [2, 3, 4]


@pytest.mark.parametrize("is_closed", [False, True])
def test_max_lag_erases_a_deleted_value_whatever_the_dirty_ratio(is_closed):
    bench = standalone(max_compaction_lag_ms="20000")
    for key in range(12):
        put(bench, b"%d" % key)
    compact(bench, bench.advance)
    put(bench, b"0", None)
    put(bench, b"1", count=4 * is_closed)
    bench.advance(18_000)
    assert offsets(bench)[0] == 0
    bench.advance(2000 + 2 * CHECK_MS)
    assert offsets(bench)[0] > 0


def test_max_lag_below_min_lag_is_refused():
    with pytest.raises(InvalidConfig, match="is less than"):
        standalone(max_compaction_lag_ms="1", min_compaction_lag_ms="2")


def test_a_tombstone_stays_for_delete_retention_ms_even_across_a_restart():
    bench = standalone(delete_retention_ms="20000")
    put(bench, b"k")
    put(bench, b"k", None)
    put(bench, b"last")
    bench.advance(30_000)
    compact(bench, bench.advance)
    bench.advance(15_000)
    bench = bench.crashed()
    compact(bench, bench.advance)
    assert offsets(bench) == [1, 2]
    bench.advance(80_000)
    assert offsets(bench) == [2]


def test_an_expired_tombstone_stays_while_it_is_the_last_record():
    bench = standalone(delete_retention_ms="0")
    bench.produce(batch(b"v", None, None, keys=[b"a", b"a", b"b"]))
    compact(bench, bench.advance)
    bench.advance(3 * CHECK_MS)
    assert offsets(bench) == [2]
    put(bench, b"c")
    bench.advance(3 * CHECK_MS)
    assert offsets(bench) == [3]


def undecodable_batch(key):
    """Return a batch that claims to be compressed but is not, as release 0.2.0 accepted it."""
    plain = batch(b"v", keys=[key])
    data, header = plain[HEADER_SIZE:], replace(read_header(plain), attributes=CODEC_LZ4)
    return pack_header(header, data) + data


def test_tombstones_stay_after_a_batch_that_cannot_be_decoded(caplog):
    def left():
        compact(bench, bench.advance)
        bench.advance(3 * CHECK_MS)
        log = bench.partition().log
        headers = [header for header, _data in batches_of(log) if header.record_count]
        return [one.base_offset for one in headers if one.base_offset >= log.log_start]

    bench = standalone(cleanup_policy="delete", delete_retention_ms="0", segment_bytes="1MiB")
    put(bench, b"earlier", None)
    bench.partition().produce(undecodable_batch(b"k"), bench.now_ms())
    bench.partition().pump()
    bench.settle()
    bench.alter(cleanup_policy="compact")
    put(bench, b"k", None)
    put(bench, b"last")
    assert left() == [1, 2, 3]
    assert caplog.text.count("t-0 has batches from offset 1 to 1 that cannot be decoded") == 1
    bench = bench.crashed()
    assert left() == [1, 2, 3]
    bench.delete_records(2)
    assert left() == [3]


def test_changing_back_to_delete_stops_running_and_queued_compactions():
    bench = standalone({"compaction_bytes_per_second": 100_000}, min_cleanable_dirty_ratio="1")
    bench.create("queued", cleanup_policy="compact")
    put(bench, b"k", count=100)
    bench.produce(batch(b"1", b"2", keys=[b"k", b"k"]), topic="queued")
    bench.send(m.ApiKey.COMPACT, CompactRequest("t", b"", 0, -1, 0))
    bench.advance(7000)
    waiting = bench.send(m.ApiKey.COMPACT, CompactRequest("queued", b"", 0, -1, 1000))
    bench.advance(50)
    for name in ("t", "queued"):
        bench.alter(name, cleanup_policy="delete", retention_ms="-1")
    before = offsets(bench)
    bench.advance(20_000)
    with pytest.raises(InvalidConfig, match="not compacted"):
        waiting.result(CompactResponse)
    bench = bench.crashed()
    bench.advance(20_000)
    assert offsets(bench) == before
    assert len(before) > 50
    assert len(records_of(bench.partition("queued").log)) == 2
    bench.alter(cleanup_policy="compact")
    compact(bench, bench.advance)
    assert offsets(bench) == [99]


@pytest.mark.parametrize(("policy", "left"), [("compact", [2]), ("compact,delete", [])])
def test_retention_applies_only_with_delete(policy, left):
    bench = standalone(cleanup_policy=policy, retention_ms="5000")
    put(bench, b"k", count=3)
    compact(bench, bench.advance)
    bench.advance(10_000)
    assert offsets(bench) == left


def test_reads_are_throttled_and_small_segments_are_merged():
    bench = standalone({"compaction_bytes_per_second": 100_000}, min_cleanable_dirty_ratio="1")
    put(bench, b"k", count=100)
    began_ms = bench.clock_ms
    compact(bench, bench.advance)
    assert 10_000 <= bench.clock_ms - began_ms < 13_000, "500 kB are read twice"
    assert offsets(bench) == [99]
    assert len(bench.partition().log.segments()) == 2


def test_a_full_disk_is_reported_and_the_next_attempt_succeeds():
    bench = standalone()
    put(bench, b"k", count=3)
    bench.disk.fail(Call.WRITE, name="cleaner", code=errno.ENOSPC)
    with pytest.raises(DiskFull):
        compact(bench, bench.advance)
    compact(bench, bench.advance)
    assert offsets(bench) == [2]


def test_a_damaged_segment_is_reported_and_not_rewritten():
    bench = standalone()
    put(bench, b"k", count=4)
    bench.disk.damage(FIRST, 200, b"damage")
    before = bench.disk.durable_bytes(FIRST)
    with pytest.raises(PartitionDamaged):
        compact(bench, bench.advance)
    assert bench.disk.durable_bytes(FIRST) == before


class Compacted(Replicated):
    """Three replicas of a compacted partition whose tombstones expire at once."""

    def __init__(self):
        super().__init__(retention_check_interval_ms=CHECK_MS, scrub_interval_ms=60_000)
        config = {
            "cleanup.policy": "compact",
            "delete.retention.ms": "0",
            "min.cleanable.dirty.ratio": "1",
        }
        self.registries[self.shared.controller_id].alter_topic("t", UUID, config)
        self.settle()

    def put(self, *rows):
        for key, value in rows:
            reply = self.bench(self.leader).send_produce(batch(value, keys=[key]))
            self.until(lambda: reply.done)  # noqa: B023  used in this iteration

    def compact(self):
        compact(self.bench(self.leader), self.advance)

    def records(self, number):
        slot = self.bench(number).core.partitions.topics["t"].slots[0]
        found = records_of(slot.partition.log) if slot.partition else []
        return [(record.offset, record.key, record.value) for record in found]

    def compare(self):
        def digest(broker, offset, end, max_bytes):
            body = DigestReplicaRequest("t", b"", 0, offset, end, max_bytes)
            return self.bench(broker).request(m.ApiKey.DIGEST_REPLICA, body, DigestReplicaResponse)

        comparison = Comparison([1, 2, 3], digest, partial(self.advance, 250))
        assert sum(comparison.run()) == self.partition_on(1).high_watermark
        return comparison.differences, comparison.missing


def test_a_replica_that_was_away_does_not_bring_back_a_deleted_key():
    cluster = Compacted()
    cluster.put((b"gone", b"1"), (b"kept", b"1"), (b"kept", b"2"))
    cluster.kill(3)
    cluster.put((b"kept", b"3"), (b"gone", None), (b"kept", b"4"))
    cluster.compact()
    cluster.advance(10 * CHECK_MS)
    assert cluster.records(1) == [(4, b"gone", None), (5, b"kept", b"4")], "broker 3 needs it"
    cluster.start(3)
    cluster.until(lambda: all(cluster.records(n) == [(5, b"kept", b"4")] for n in (1, 2, 3)))
    assert cluster.bench(3).core.metrics.renewed_replicas == 0
    assert cluster.compare() == ([], {})


def test_a_new_replica_copies_the_gaps_and_detects_duplicates():
    cluster = Compacted()
    retried = batch(b"1", keys=[b"a"], producer_id=7, producer_epoch=0, base_sequence=0)
    cluster.put((b"b", b"1"))
    cluster.bench(1).send_produce(retried)
    cluster.put((b"a", None), (b"b", b"2"))
    cluster.compact()
    cluster.until(lambda: cluster.records(1) == [(3, b"b", b"2")])
    cluster.refetch(2)
    cluster.until(lambda: cluster.records(2) == [(3, b"b", b"2")])
    assert cluster.compare() == ([], {})
    cluster.bench(1).send(m.ApiKey.TRANSFER_LEADER, m.TransferLeaderRequest("t", b"", 0, 2, 5000))
    cluster.until(lambda: cluster.leaders() == [2] and cluster.partition_on(2).is_ready)
    assert cluster.bench(2).produce(retried) == [1]


def test_a_new_replica_agrees_on_a_tombstone_that_stays_as_the_last_record():
    cluster = Compacted()
    cluster.bench(1).send_produce(batch(b"1", None, None, keys=[b"a", b"a", b"b"]))
    cluster.compact()
    cluster.until(lambda: cluster.records(1) == [(2, b"b", None)])
    cluster.refetch(2)
    cluster.until(lambda: all(cluster.records(n) == [(2, b"b", None)] for n in (1, 2, 3)))
    assert cluster.compare() == ([], {})
    cluster.put((b"c", b"1"))
    cluster.until(lambda: all(cluster.records(n) == [(3, b"c", b"1")] for n in (1, 2, 3)))
    assert cluster.compare() == ([], {})


def test_replicas_finish_a_compaction_after_changing_back_to_delete():
    cluster = Compacted()
    cluster.put((b"a", b"1"), (b"a", b"2"))
    cluster.kill(3)
    cluster.compact()
    registry = cluster.registries[cluster.shared.controller_id]
    registry.alter_topic("t", UUID, {"cleanup.policy": "delete"})
    cluster.start(3)
    cluster.until(lambda: cluster.records(3) == [(1, b"a", b"2")])
    assert not cluster.partition_on(3).settings.is_compacted
    assert cluster.compare() == ([], {})


def damage_a_record(cluster, number, value):
    disk = cluster.bench(number).disk
    disk.damage(FIRST, disk.durable_bytes(FIRST).index(value), b"damage")


def test_the_scrubber_finds_damage_and_replicas_with_different_files_repair_it():
    cluster = Compacted()
    cluster.put((b"a", b"old"), (b"b", b"old"))
    cluster.partition_on(2).close_segment(cluster.bench(2).wall_ms)
    cluster.put((b"a", b"first value"), (b"c", b"old"), (b"b", b"second value"), (b"c", b"third"))
    cluster.compact()
    expected = cluster.records(1)
    cluster.kill(3)
    damage_a_record(cluster, 1, b"first value")
    damage_a_record(cluster, 2, b"second value")
    metrics = [cluster.bench(number).core.metrics for number in (1, 2)]
    cluster.until(lambda: all(one.mended_segments for one in metrics), 400_000)
    cluster.kill(2)
    cluster.start(2)
    cluster.settle()
    assert cluster.records(1) == cluster.records(2) == expected


@pytest.mark.parametrize("loss", ["a batch", "the file"])
def test_a_damaged_replica_is_repaired_from_replicas_that_compacted_first(loss):
    cluster = Compacted()
    cluster.put((b"a", b"old value"), (b"a", None), (b"b", b"kept"))
    if loss == "a batch":
        damage_a_record(cluster, 3, b"old value")
    else:
        cluster.partition_on(3).close_segment(cluster.bench(3).wall_ms)
        cluster.put((b"b", b"kept"))
        cluster.bench(3).disk.directory().subdirectory("t-0").unlink(segment_name(0))
        cluster.kill(3)
        cluster.start(3)
    cluster.compact()
    cluster.until(lambda: len(cluster.records(3)) == 1)
    assert latest_values(records_of(cluster.partition_on(3).log)) == {b"b": b"kept"}
    assert cluster.bench(3).core.metrics.mended_segments == 1
    assert cluster.compare() == ([], {})


def test_compacted_replicas_that_hold_different_records_are_reported():
    cluster = Compacted()
    cluster.put((b"a", b"1"), (b"a", b"2"))
    log = cluster.partition_on(3).log
    log.set_compaction(log.compaction.for_copy(2))  # claims to be compacted, but is not
    cluster.compact()
    for number in (1, 2):
        log = cluster.partition_on(number).log
        log.set_compaction(log.compaction.advanced(2, 2))
    cluster.advance(3 * CHECK_MS)
    (difference,), missing = cluster.compare()
    assert (difference.outliers, missing) == ((3,), {})
