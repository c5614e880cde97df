"""A log is the same, on disk and in memory, whether its batches came alone or in runs."""

import dataclasses
import random

import pytest

from ringlog.archive.packs import checked_extent
from ringlog.replication.follower import parse_entries
from ringlog.replication.messages import Append, BadMessage
from ringlog.storage.log.segment_times import SegmentAge
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.records.runs import Run, iter_runs
from ringlog.storage.types import Position
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.faults.crash.log_harness import CONFIG
from tests.fixtures.compaction import KeyedLog, batches_of, compact_log, records_of, run_passes
from tests.unit.replication.follower_bench import FollowerBench, term_start
from tests.unit.replication.raft_bench import at
from tests.unit.speedups.test_runs import batch_by_batch
from tests.unit.speedups.test_small_batches import single


def small_batches(rng, offset, count):
    """Return the batches, and their base offsets."""
    data, offsets = b"", []
    for _ in range(count):
        rows = range(rng.choice((1, 1, 1, 3)))
        data += encode_batch(
            [rng.choice((None, b"v", b"w" * 40)) for _ in rows],
            keys=[b"%d" % rng.randrange(300) for _ in rows],
            timestamps=rng.randrange(offset + 9),
            base_offset=offset,
            producer_id=rng.choice((-1, 1, 1, 2)),
            producer_epoch=0,
            base_sequence=offset,
        )
        offsets.append(offset)
        offset += len(rows)
    return data, offsets


def state_of(log):
    indexes = [
        one.index(log.files, log.raft_log.epoch_at).encode(one.coverage(0), seed=0)
        for one in log.segments()
    ]
    return batches_of(log), indexes, log.producers.snapshot()


def history(seed):
    """Append, truncate, crash and compact. Return the states in between, and the runs' number."""
    rng, states, runs = random.Random(seed), [], 0
    config = dataclasses.replace(CONFIG, segment_size_bytes=rng.choice((9_000, 60_000)))
    one = KeyedLog(config=config)
    for _ in range(6):
        log = one.log
        data, offsets = small_batches(rng, log.end.offset, rng.choice((6, 40, 300)))
        age = SegmentAge(rng.choice((0, offsets[3])), 10**6, 1_000, 0, 0)
        is_copy, options = (
            rng.random() < 0.5,
            {"leader_epoch": log.raft_log.last_term, "now_ms": 1_000},
        )
        for position, header in iter_runs(data):
            runs += isinstance(header, Run)
            batch = data[position : position + header.size_bytes]
            if is_copy:
                log.append_copy(batch, header, age, **options)
            else:
                log.append(batch, header, **options)
        if rng.random() < 0.3:
            one.flush()
        if rng.random() < 0.6:
            log.truncate(Position(rng.choice(offsets), log.end.own))
        one.new_term()
        states.append((state_of(log), checked_extent(0, data)[0]))
        if rng.random() < 0.4:
            compact_log(log, purge=rng.random() < 0.5)
        one = KeyedLog(one.crashed(rng.choice(list(CrashMode))), config)
        states.append(state_of(one.log))
    return states, runs


@pytest.mark.parametrize("seed", range(8))
def test_appends_truncation_recovery_and_compaction_agree(seed):
    states, runs = history(seed)
    assert runs == 6
    with batch_by_batch():
        assert history(seed) == (states, 0)


def log_of_one_key(count):
    one = KeyedLog(config=dataclasses.replace(CONFIG, segment_size_bytes=60_000))
    for _ in range(count):
        one.append([(b"key", b"value")])
    return one


def test_recovery_accepts_a_durable_mark_inside_a_run():
    one = log_of_one_key(10)
    log = one.log
    ((_, run),) = iter_runs(singles(10, 20))
    log.append(run.data, run, leader_epoch=log.raft_log.last_term, now_ms=1_000)
    job = log.take_job(flush=True)
    job.write()
    job.sync()  # the crash comes before the mark moves
    for mode in CrashMode:
        recovered = KeyedLog(one.crashed(mode), log.config).log
        assert [record.offset for record in records_of(recovered)] == list(range(20))


def test_compaction_stops_at_a_target_inside_a_run():
    log = log_of_one_key(20).log
    log.set_compaction(log.compaction.advanced(10, 0))
    run_passes(log)
    assert [record.offset for record in records_of(log)] == list(range(9, 20))


def singles(begin, end):
    return b"".join(map(single, range(begin, end)))


def test_a_received_run_begins_after_the_local_log_and_ends_at_a_control_entry():
    message = Append(3, at(0, 1), 2, at(20, 2), at(0, 0), (term_start(9, 3),))
    entries = parse_entries(message, [singles(0, 20)], 2)
    assert [(one.end.offset, one.term) for one in entries] == [
        (1, 2),
        (2, 2),
        (9, 2),
        (9, 3),
        (20, 3),
    ]
    with pytest.raises(BadMessage, match="corrupt batch"):
        parse_entries(message, [singles(0, 15) + singles(15, 20).replace(b"vvv", b"vwv", 1)], 0)


def test_a_follower_truncates_inside_a_run_and_can_send_from_inside_one():
    one = FollowerBench()
    one.append((0, 0), 0, (12, 1), term_start(0, 1), payload=[singles(0, 12)], term=1)
    one.append((7, 1), 1, (12, 2), term_start(7, 2), payload=[singles(7, 12)], term=2)
    assert one.log == "[1]1111111[2]22222"
    assert [header.leader_epoch for header, _ in batches_of(one.replica.log)] == [1] * 7 + [2] * 5
    assert b"".join(one.replica.raft.view.slice(at(2, 1), 10**6).batches) == singles(2, 12)
