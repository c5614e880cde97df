"""Entries wait in the journal for their missing files, and hold up nothing else."""

import random
from contextlib import suppress

import pytest

from ringlog.broker.replicas.journal import RETRY_MS
from ringlog.client.errors import PartitionDamaged
from ringlog.storage.journal.format import MIN_JOURNAL_BYTES
from ringlog.storage.journal.replay import JournalReplay
from ringlog.storage.segments.segment import read_whole, write_whole
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedCrash
from tests.faults.journal.benches import SEGMENT, journaling, power_cut, values_of, write
from tests.unit.broker.replicated import Replicated

pytestmark = pytest.mark.usefixtures("rare_health_checks")
VALUES = [b"x" * 5000, b"waiting"]


@pytest.fixture
def bench():
    bench = journaling()
    write(bench, *VALUES)
    write(bench, b"secret", partition=1)
    return bench


def take_away(disk, name):
    directory = disk.directory().subdirectory("t-0")
    data = read_whole(directory, name)
    directory.unlink(name)
    directory.sync()
    return data


def put_back(disk, name, data):
    write_whole(disk.directory().subdirectory("t-0"), name, data)


@pytest.mark.parametrize(("name", "left"), [(SEGMENT, 0), (SEGMENT, 100), ("partition.json", 0)])
def test_only_the_entries_of_a_missing_file_are_kept_until_it_returns(bench, name, left):
    disk = power_cut(bench)
    data = take_away(disk, name)
    if left:
        put_back(disk, name, data[:left])
    after = bench.restart_on(disk).restarted()
    with pytest.raises(PartitionDamaged):
        values_of(after)
    disk = power_cut(after)
    assert b"secret" not in disk.durable_bytes("journal")
    put_back(disk, name, data)
    last = after.restart_on(disk)
    assert (values_of(last), values_of(last, 1)) == (VALUES, [b"secret"])
    assert not disk.directory().exists("journal")


def test_a_power_cut_while_the_journal_is_replaced_loses_nothing(bench):
    for call in range(1, 1000):
        disk = power_cut(bench)
        data = take_away(disk, SEGMENT)
        disk.crash_at(disk.call_count + call, after=True)
        with suppress(SimulatedCrash):
            bench.restart_on(disk)
            break
        disk = disk.crash(random.Random(call), CrashMode.POWER_CUT)
        put_back(disk, SEGMENT, data)
        last = bench.restart_on(disk)
        assert (values_of(last), values_of(last, 1)) == (VALUES, [b"secret"]), call
        assert not [name for name in disk.directory().names() if name.startswith("journal")]
    assert b"secret" not in disk.durable_bytes("journal")


def test_a_record_leaves_the_journal_only_once_its_loss_would_be_noticed(bench):
    for call in range(1, 1000):
        disk = power_cut(bench)
        take_away(disk, SEGMENT)
        replay = JournalReplay.load(disk.directory(), DurableMarks.open(disk.directory()))
        disk.crash_at(disk.call_count + call, after=True)
        with suppress(SimulatedCrash):
            replay.clear_file()
            pytest.fail("the journal was not replaced")
        disk = disk.crash(random.Random(call), CrashMode.LOSE_ALL)
        if b"secret" not in disk.durable_bytes("journal"):
            break
    directory = disk.directory().subdirectory("t-1")
    data = read_whole(directory, SEGMENT)
    write_whole(directory, SEGMENT, data.replace(b"secret", b"rotten"))
    with pytest.raises(PartitionDamaged):
        values_of(bench.restart_on(disk), 1)


def test_deleting_the_topic_gives_its_entries_up(bench):
    disk = power_cut(bench)
    take_away(disk, SEGMENT)
    after = bench.restart_on(disk)
    after.delete()
    after.advance(2 * RETRY_MS)
    assert not disk.directory().exists("journal")


def test_a_replica_without_its_segment_is_fetched_again():
    cluster = Replicated(journal_bytes=4 * MIN_JOURNAL_BYTES)
    while cluster.partition_on(2).log.tail is None:
        cluster.produce(b"a")
    take_away(cluster.bench(2).disk, SEGMENT)
    cluster.kill(2)
    cluster.start(2)
    cluster.advance(3 * RETRY_MS)
    assert cluster.partition_on(2).log.end == cluster.partition_on(1).log.end
    assert not cluster.bench(2).disk.directory().exists("journal")
