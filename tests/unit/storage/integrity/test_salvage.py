"""An offline repair that leaves gaps loses the damaged batches and nothing else."""

import errno
import random

import pytest

from ringlog.storage.errors import DiskFull
from ringlog.storage.integrity.offline_repair import apply_repair, plan_repair
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.segments.rewrite import finish_rewrites
from ringlog.storage.segments.segment import PartitionFiles, segment_name
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.start_state import load_start_state
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash
from tests.faults.crash.log_harness import IDENTITY, KILL, LOSE_ALL, NAME, POWER_CUT
from tests.fixtures.compaction import KeyedLog, batches_of, compact_log, records_of

NOWHERE = random.Random(0)


class Stopped:
    """A log of three segments and two terms, after a clean stop or a kill."""

    def __init__(self, *, clean=True, value_at=None):
        keyed, self.records = KeyedLog(), []
        for number in range(14):
            if number in {2, 12}:
                keyed.new_term()
            value = (value_at or {}).get(keyed.log.end.offset, b"v" * 10)
            self.records += keyed.append([(b"k%d" % number, value), (b"k", b"w" * 10)], producer=7)
        if clean:
            job = keyed.log.close_job()
            job.write()
            job.sync()
            job.mark()
        keyed.marks.flush()
        self._disk = keyed.disk
        self.bases = [segment.base_offset for segment in keyed.log.segments()]
        assert len(self.bases) == 3

    def disk(self):
        return self._disk.image(NOWHERE, KILL)

    def data(self, base):
        return self._disk.durable_bytes(path_of(base))

    def offsets_in(self, base, begin, end):
        """Return the offsets of the batches that overlap these bytes of a segment."""
        return [
            offset
            for at, header in iter_batches(self.data(base))
            if at < end and begin < at + header.size_bytes
            for offset in range(header.base_offset, header.next_offset)
        ]

    def assert_loses(self, disk, offsets):
        """Repair `disk`, and check that exactly `offsets` are missing and marked as lost."""
        repair(disk)
        assert plan_of(disk) is None
        keyed = KeyedLog(disk)
        assert records_of(keyed.log) == [one for one in self.records if one.offset not in offsets]
        lost = (header for header, _ in batches_of(keyed.log) if header.is_lost)
        assert [at for one in lost for at in range(one.base_offset, one.next_offset)] == offsets
        assert keyed.append([(b"new", b"value")])[0].offset == len(self.records)


def path_of(base):
    return f"{NAME}/{segment_name(base)}"


def plan_of(disk):
    root = disk.directory()
    return plan_repair(root.subdirectory(NAME), DurableMarks.open(root), gaps=True)


def repair(disk):
    root = disk.directory()
    if plan := plan_of(disk):
        apply_repair(root.subdirectory(NAME), DurableMarks.open(root), plan, now_ms=1_000)


@pytest.mark.parametrize(
    ("segment", "clean"), [pytest.param(0, True, marks=pytest.mark.long), (2, True), (2, False)]
)
def test_one_flipped_bit_anywhere_loses_one_batch(segment, clean):
    log, rng = Stopped(clean=clean), random.Random(segment)
    base = log.bases[segment]
    data = log.data(base)
    batches = list(iter_batches(data))
    for at, header in (batches[0], batches[1], batches[-1]):
        for position in [*range(at, at + 27), at + 57, at + header.size_bytes - 1]:
            disk = log.disk()
            disk.damage(path_of(base), position, bytes([data[position] ^ 1 << rng.randrange(8)]))
            log.assert_loses(disk, log.offsets_in(base, position, position + 1))


@pytest.mark.parametrize("fill", [b"\0", b"\xff"])
def test_overwritten_range_loses_only_the_batches_in_it(fill):
    log, rng = Stopped(clean=False), random.Random(1)
    for _ in range(40):
        base, disk = rng.choice(log.bases), log.disk()
        data = log.data(base)
        begin = rng.randrange(len(data))
        end = min(len(data), begin + rng.randrange(30, 250))
        disk.damage(path_of(base), begin, fill * (end - begin))
        changed = [at for at in range(begin, end) if data[at] != fill[0]] or [-1]
        log.assert_loses(disk, log.offsets_in(base, changed[0], changed[-1] + 1))


def test_damage_in_several_segments_is_repaired_at_once_and_backed_up():
    log = Stopped()
    disk = log.disk()
    for base in log.bases:
        disk.damage(path_of(base), 70, b"\xff")
    lines = plan_of(disk).lines()
    damaged = disk.durable_bytes(path_of(0))
    log.assert_loses(disk, [base + delta for base in log.bases for delta in (0, 1)])
    assert sum(line.startswith("LOSES offsets 0 to 2 (exclusive)") for line in lines) == 1
    size = next(iter_batches(damaged))[1].size_bytes
    assert disk.durable_bytes(f"{path_of(0)}.damaged-0") == damaged[:size]
    directory = disk.directory().subdirectory(NAME)
    assert load_start_state(directory, seed=IDENTITY.checksum_seed).compaction


@pytest.mark.parametrize("segment", range(3))
@pytest.mark.parametrize("kept_bytes", [None, 0, 200])
def test_missing_or_shortened_segment_loses_only_what_it_lacks(segment, kept_bytes):
    log = Stopped()
    disk, base = log.disk(), log.bases[segment]
    directory = disk.directory().subdirectory(NAME)
    if kept_bytes is None:
        directory.unlink(segment_name(base))
    else:
        directory.open(segment_name(base)).truncate(kept_bytes)
    log.assert_loses(disk, log.offsets_in(base, kept_bytes or 0, 10_000))


def test_nothing_is_kept_from_the_segment_of_another_log():
    log = Stopped()
    base, disk = log.bases[1], log.disk()
    disk.damage(path_of(base), 0, Stopped(value_at={base: b"x" * 10}).data(base))
    log.assert_loses(disk, list(range(base, log.bases[2])))


@pytest.mark.parametrize("position", [7, 11, 70])
@pytest.mark.parametrize("claimed", [5, 6])
def test_batch_inside_a_damaged_batch_is_not_taken_for_records(position, claimed):
    inner = encode_batch([b"forged"], base_offset=claimed, leader_epoch=2)
    log = Stopped(value_at={4: inner})
    disk, data = log.disk(), log.data(0)
    at = next(at for at, header in iter_batches(data) if header.base_offset == 4) + position
    disk.damage(path_of(0), at, bytes([data[at] ^ 2]))
    log.assert_loses(disk, [4, 5])


def test_lost_range_survives_compaction():
    log = Stopped()
    disk = log.disk()
    disk.damage(path_of(0), 70, b"\xff")
    repair(disk)
    compacted = KeyedLog(disk).log
    compact_log(compacted)
    lost = [header for header, _ in batches_of(compacted) if header.is_lost]
    assert [(one.base_offset, one.next_offset) for one in lost] == [(0, 2)]


@pytest.mark.parametrize("clean", [True, False])
def test_damage_in_raft_log_loses_no_record(clean):
    log, path = Stopped(clean=clean), f"{NAME}/raft-log"
    data = log.disk().durable_bytes(path)
    flips = [(at, bytes([data[at] ^ 1])) for at in range(0, len(data), 5)]
    for position, damaged in [*flips, (20, bytes(30)), (0, bytes(len(data)))]:
        disk = log.disk()
        disk.damage(path, position, damaged)
        log.assert_loses(disk, [])
    disk = log.disk()
    disk.directory().subdirectory(NAME).unlink("raft-log")
    log.assert_loses(disk, [])


def test_damage_in_raft_log_and_in_a_batch_loses_that_batch():
    log = Stopped()
    disk = log.disk()
    disk.damage(path_of(0), 70, b"\xff")
    disk.damage(f"{NAME}/raft-log", 40, b"\xff" * 4)
    log.assert_loses(disk, [0, 1])


def test_full_disk_leaves_the_damaged_segment_in_place():
    log = Stopped()
    disk = log.disk()
    disk.damage(path_of(0), 70, b"\xff")
    before = disk.durable_bytes(path_of(0))
    disk.fail(Call.WRITE, name="repair-log", code=errno.ENOSPC)
    with pytest.raises(DiskFull):
        repair(disk)
    assert disk.durable_bytes(path_of(0)) == before
    log.assert_loses(disk, [0, 1])


def test_crash_at_any_step_ends_in_the_same_repair():
    log = Stopped()
    disk, bases = log.disk(), [log.bases[0], log.bases[2]]
    for base in bases:
        disk.damage(path_of(base), 70, b"\xff")
    spare = disk.image(NOWHERE, KILL)
    repair(spare)
    for call in range(1, spare.call_count + 1):
        image = disk.image(NOWHERE, KILL)
        image.crash_at(call, after=False)
        with pytest.raises(SimulatedCrash):
            repair(image)
        for mode in (KILL, LOSE_ALL, POWER_CUT):
            crashed = image.crash(random.Random(call), mode)
            directory = crashed.directory().subdirectory(NAME)
            finish_rewrites(PartitionFiles(directory, IDENTITY.checksum_seed, 150))
            log.assert_loses(crashed, [base + delta for base in bases for delta in (0, 1)])
            assert all(directory.exists(f"{segment_name(base)}.damaged-0") for base in bases)
