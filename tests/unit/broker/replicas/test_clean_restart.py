"""A clean restart writes nothing for each partition, and never reuses a leader epoch."""

import random

import pytest

from ringlog.client.protocol import messages as m
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.unit.broker.core_bench import Bench, batch


def partition_of(bench):
    return bench.core.partitions.find("t", b"", 0)


def restarted_with_a_record(partitions=1):
    bench = Bench()
    bench.create("t", partitions)
    for number in range(partitions):
        bench.produce(batch(b"1"), partition=number)
    bench.advance(80_000)  # a retention pass stores the time of the last append
    after = bench.restarted()
    after.wall_ms = bench.wall_ms
    return after


def writes_for_a_start_and_a_stop(partitions):
    bench = restarted_with_a_record(partitions)
    assert bench.offset_at(m.LATEST) == 1
    bench.advance(80_000)
    bench.stop()
    return bench.disk.call_count


def test_writes_do_not_grow_with_the_number_of_partitions():
    assert writes_for_a_start_and_a_stop(8) == writes_for_a_start_and_a_stop(1) > 0


def test_new_term_begins_with_the_first_record_and_is_announced():
    bench = restarted_with_a_record().restarted()
    assert partition_of(bench).leader_epoch == 1
    bench.produce(batch(b"2"))
    bench.produce(batch(b"3"))
    partition = partition_of(bench)
    assert list(partition.log.raft_log.epoch_starts()) == [(1, 0), (2, 1)]
    assert bench.core.cluster.gossip.leader_of(partition.topic_uuid, 0).leader_epoch == 2
    assert bench.crashed().offset_at(m.LATEST) == 3


@pytest.mark.parametrize("mode", [CrashMode.SURVIVE_ALL, CrashMode.LOSE_ALL])
def test_backup_of_a_running_broker_does_not_reuse_the_epoch_of_lost_records(mode):
    bench = restarted_with_a_record()
    backup = bench.disk.image(random.Random(0), mode)
    bench.produce(batch(b"lost"))
    assert partition_of(bench.restart_on(backup)).leader_epoch > partition_of(bench).leader_epoch


def test_shutdown_is_not_trusted_if_another_program_has_written_a_mark_since():
    bench = restarted_with_a_record()
    bench.stop()
    disk = bench.disk.crash(random.Random(0), CrashMode.SURVIVE_ALL)
    marks = DurableMarks.open(disk.directory())
    (key,) = marks.keys()
    marks.put(key, marks.get(key))
    assert partition_of(bench.restart_on(disk)).leader_epoch > 1
