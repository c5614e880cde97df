"""Swap segments between two partitions, and check that neither serves the other's records.

A batch does not name its partition, and both logs have the same offsets, epochs and sizes.
"""

import functools
import random
from collections.abc import Callable
from dataclasses import dataclass
from uuid import UUID

import pytest

from ringlog.storage.errors import DamagedLog
from ringlog.storage.integrity.findings import Severity
from ringlog.storage.integrity.offline_repair import apply_repair, plan_repair
from ringlog.storage.integrity.scrub import SegmentCheck
from ringlog.storage.integrity.verify import verify_data_directory, verify_partition
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.producer_replay import PRODUCER_CACHES
from ringlog.storage.log.recovery import OpenedLog, create_partition, open_partition_log
from ringlog.storage.records.batch import HEADER_SIZE, read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.segments.segment import CACHE_SUFFIXES, LOG_SUFFIX, segment_name
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.state.producer_state import ProducerTable
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.types import LeaderEpoch, Offset, Position
from ringlog.tools.simulator.disk.files import SimulatedDisk, SimulatedFile
from tests.faults.crash.log_harness import KILL, read_all

CONFIG = LogConfig(segment_size_bytes=700, retention_ms=-1, index_interval_bytes=150)
IDENTITIES = tuple(
    PartitionIdentity(topic="t", topic_uuid=UUID(int=7), partition=i, created_ms=1) for i in (0, 1)
)
COUNT = 12
SEALED, ACTIVE = Offset(0), Offset(8)


def directory_name(i: int) -> str:
    return f"t-{i}"


def open_log(disk: SimulatedDisk, i: int) -> OpenedLog:
    root = disk.directory()
    root.create()
    marks, directory = DurableMarks.open(root), root.subdirectory(directory_name(i))
    if not root.exists(directory_name(i)):
        create_partition(directory, marks, IDENTITIES[i], configuration=["a"])
    return open_partition_log(directory, marks, IDENTITIES[i], CONFIG, now_ms=1)


def finish(log: PartitionLog, *, closing: bool) -> None:
    job = log.close_job() if closing else log.take_job(flush=True)
    if job is not None:
        job.write()
        job.sync()
        job.mark()
        log.on_job_done(job)
    if closing:
        log.close()


def append(log: PartitionLog, i: int, count: int) -> None:
    for n in range(count):
        payload = encode_batch([b"%d" % i * 90 + b"%03d" % n], timestamps=100 + n)
        log.append(payload, read_header(payload), leader_epoch=LeaderEpoch(1), now_ms=1)
    finish(log, closing=False)


def filled(disk: SimulatedDisk, i: int, *, closing: bool = True) -> bytes:
    log = open_log(disk, i).log
    log.append_own(EntryKind.TERM_OPENING, LeaderEpoch(1), b"")
    append(log, i, COUNT)
    data = read_all(log, Offset(0))
    finish(log, closing=closing)
    return data


@dataclass(frozen=True)
class Stopped:
    disk: SimulatedDisk
    data: tuple[bytes, bytes]

    def image(self) -> SimulatedDisk:
        return self.disk.image(random.Random(0), KILL)


@functools.cache
def stopped() -> Stopped:
    disk = SimulatedDisk()
    data = filled(disk, 0), filled(disk, 1)
    assert data[0] != data[1]
    return Stopped(disk, data)


def exchange(disk: SimulatedDisk, names: list[str]) -> None:
    directories = [disk.directory().subdirectory(directory_name(i)) for i in (0, 1)]
    for name in names:
        contents = []
        for directory in directories:
            file = directory.open(name)
            contents.append(file.pread(file.size_bytes(), 0))
        for directory, content in zip(directories, reversed(contents), strict=True):
            file = directory.open(name)
            file.pwrite([content], 0)
            file.truncate(len(content))


def names_of(disk: SimulatedDisk, base: Offset, *, caches: bool) -> list[str]:
    names = [segment_name(base, LOG_SUFFIX)]
    if caches:
        names += [segment_name(base, suffix) for suffix in CACHE_SUFFIXES]
        names += PRODUCER_CACHES
    directory = disk.directory().subdirectory(directory_name(0))
    return [name for name in names if directory.exists(name)]


def damage_of(disk: SimulatedDisk) -> list[str]:
    return [
        finding.path
        for report in verify_data_directory(disk.directory())
        for finding in report.findings
        if finding.severity is Severity.DAMAGE
    ]


def refuse(disk: SimulatedDisk, i: int, base: Offset) -> DamagedLog:
    """Assert that opening the log or reading the segment fails."""
    with pytest.raises(DamagedLog, match=r"of another log|cannot be verified") as refused:
        open_log(disk, i).log.read(base, 300, end=Offset(COUNT))
    return refused.value


def test_both_partitions_have_the_same_layout() -> None:
    ours, theirs = (
        [segment.base_offset for segment in open_log(stopped().image(), i).log._segments]
        for i in (0, 1)
    )
    assert ours == theirs
    assert (ours[0], ours[-1]) == (SEALED, ACTIVE)
    assert damage_of(stopped().image()) == []


@pytest.mark.parametrize("caches", [False, True])
@pytest.mark.parametrize("base", [SEALED, ACTIVE])
@pytest.mark.parametrize("i", [0, 1])
def test_swapped_segment_is_rejected_by_name(i: int, base: Offset, caches: bool) -> None:
    disk = stopped().image()
    exchange(disk, names_of(disk, base, caches=caches))
    assert damage_of(disk) == [segment_name(base)] * 2
    error = refuse(disk, i, base)
    assert error.path.endswith(f"{directory_name(i)}/{segment_name(base)}")
    assert (error.position, error.first_offset) == (0, base)
    assert error.end_offset == (COUNT if base == ACTIVE else 4)


@pytest.mark.parametrize("base", [SEALED, ACTIVE])
def test_swapped_segment_is_not_served_from_cache_but_others_are(base: Offset) -> None:
    disk = stopped().image()
    exchange(disk, names_of(disk, base, caches=False))
    log = open_log(disk, 0).log
    assert log.read(base, 300, end=Offset(COUNT), cached_only=True) is None
    for offset in (5, 7):
        result = log.read(Offset(offset), 1, end=Offset(COUNT))
        assert result is not None
        assert result.data in stopped().data[0]
    with pytest.raises(DamagedLog, match="of another log"):
        log.offset_for_timestamp(100 + base, end=Offset(COUNT))


def caches_of(disk: SimulatedDisk, base: Offset) -> list[str]:
    return [name for name in names_of(disk, base, caches=True) if name[-4:] != LOG_SUFFIX]


@pytest.mark.parametrize("kept", [".seal", ".index", LOG_SUFFIX])
def test_swapping_only_cache_files_loses_no_data(kept: str) -> None:
    """A closed segment needs only one of seal and index. The active one has the durable mark."""
    disk = stopped().image()
    names = caches_of(disk, ACTIVE)
    if kept != LOG_SUFFIX:
        names += [name for name in caches_of(disk, SEALED) if not name.endswith(kept)]
    exchange(disk, names)
    assert damage_of(disk) == []
    for _ in range(2):
        for i in (0, 1):
            log = open_log(disk, i).log
            assert read_all(log, Offset(0)) == stopped().data[i]
            finish(log, closing=True)
    assert not any(report.is_damaged for report in verify_data_directory(disk.directory()))


@pytest.mark.parametrize("is_exchanged", [True, False])
def test_segment_without_seal_or_index_is_rejected_until_a_repair_accepts_it(
    *, is_exchanged: bool
) -> None:
    disk = stopped().image()
    root = disk.directory()
    directory = root.subdirectory(directory_name(0))
    if is_exchanged:
        exchange(disk, caches_of(disk, SEALED))
    else:
        for name in caches_of(disk, SEALED):
            directory.unlink(name)
    marks = DurableMarks.open(root)
    report = verify_partition(directory, marks)
    assert report.is_damaged
    found = [one.path for one in report.findings if one.severity is Severity.UNPROVEN]
    assert found == [segment_name(SEALED)]
    for _ in range(2):
        refuse(disk, 0, SEALED)
    marks = DurableMarks.open(root)
    plan = plan_repair(directory, marks)
    assert plan is not None
    assert "although it cannot be verified" in " ".join(plan.lines())
    assert plan.lost_end == plan.lost_first
    apply_repair(directory, marks, plan)
    assert plan_repair(directory, marks) is None
    assert read_all(open_log(disk, 0).log, Offset(0)) == stopped().data[0]


def test_appending_to_a_swapped_segment_does_not_hide_the_swap() -> None:
    """Nothing is read before the shutdown, so the saved CRC must extend the old one."""
    disk = stopped().image()
    exchange(disk, names_of(disk, ACTIVE, caches=False))
    for i in (0, 1):
        log = open_log(disk, i).log
        append(log, i, 9)
        assert log._segments.active.base_offset > ACTIVE
        finish(log, closing=True)
    assert damage_of(disk) == [segment_name(ACTIVE)] * 2
    refuse(disk, 0, ACTIVE)


@pytest.mark.parametrize("base", [SEALED, ACTIVE])
def test_truncation_into_a_swapped_segment_is_rejected(base: Offset) -> None:
    """After the truncation, the swap could no longer be detected."""
    disk = stopped().image()
    exchange(disk, names_of(disk, base, caches=False))
    log = open_log(disk, 0).log
    log.truncate(Position(Offset(base + 1), 1))
    assert log.read(base, 300, end=Offset(COUNT), cached_only=True) is None
    job = log.take_job()
    assert job is not None
    with pytest.raises(DamagedLog, match="of another log"):
        job.write()


def test_producer_state_is_not_rebuilt_from_a_swapped_segment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A log start move replays the segments that it drops, but must skip a foreign one."""
    disk = stopped().image()
    exchange(disk, names_of(disk, SEALED, caches=False))
    log = open_log(disk, 0).log
    log.move_log_start(Offset(4))
    learned: list[Offset] = []
    monkeypatch.setattr(ProducerTable, "note", lambda _table, _header, at: learned.append(at))
    finish(log, closing=False)
    assert learned == []
    assert log.base.offset == 4


def test_stale_plan_for_a_removed_segment_reports_no_damage() -> None:
    disk = stopped().image()
    exchange(disk, names_of(disk, SEALED, caches=False))
    log = open_log(disk, 0).log
    plan = log.plan_read(SEALED, 300, end=Offset(COUNT))
    assert plan is not None
    log.move_log_start(Offset(4))
    assert plan.run(cached_only=False) is None


def test_truncated_intact_segment_is_served_after_a_clean_restart() -> None:
    disk = stopped().image()
    log = open_log(disk, 0).log
    log.truncate(Position(Offset(ACTIVE + 1), 1))
    finish(log, closing=False)
    finish(log, closing=True)
    opened = open_log(disk, 0)
    assert opened.report.clean
    assert not opened.report.rebuilt
    assert stopped().data[0].startswith(read_all(opened.log, Offset(0)))
    assert damage_of(disk) == []


@pytest.mark.parametrize("base", [SEALED, ACTIVE])
def test_swap_after_a_kill_is_rejected_also_after_the_next_shutdown(
    base: Offset,
) -> None:
    """The durable mark has the active segment's CRC."""
    disk = SimulatedDisk()
    for i in (0, 1):
        filled(disk, i, closing=False)
    killed = disk.image(random.Random(0), KILL)
    exchange(killed, names_of(killed, base, caches=True))
    assert damage_of(killed) == [segment_name(base)] * 2
    refuse(killed, 0, base)
    again = disk.image(random.Random(0), KILL)
    for i in (0, 1):
        opened = open_log(again, i)
        assert not opened.report.clean
        finish(opened.log, closing=True)
    exchange(again, names_of(again, ACTIVE, caches=False))
    assert damage_of(again) == [segment_name(ACTIVE)] * 2
    refuse(again, 1, ACTIVE)


def counted_reads(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, int, int]]:
    """Start recording the file name, size and position of each segment read."""
    reads: list[tuple[str, int, int]] = []
    pread = SimulatedFile.pread

    def counted(file: SimulatedFile, size_bytes: int, position: int) -> bytes:
        if file.name.endswith(LOG_SUFFIX):
            reads.append((file.name, size_bytes, position))
        return pread(file, size_bytes, position)

    monkeypatch.setattr(SimulatedFile, "pread", counted)
    return reads


def test_roll_and_shutdown_reuse_the_crc_computed_by_recovery(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = SimulatedDisk()
    filled(disk, 0, closing=False)
    killed = disk.image(random.Random(0), KILL)
    log = open_log(killed, 0).log
    reads = counted_reads(monkeypatch)
    append(log, 0, 1)
    assert log._segments.active.base_offset > ACTIVE
    finish(log, closing=True)
    assert reads == []


def test_opening_reads_no_segment_and_reading_verifies_each_file_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = stopped().image()
    reads = counted_reads(monkeypatch)
    log = open_log(disk, 0).log
    assert reads == []
    for base in (SEALED, ACTIVE):
        assert log.read(base, 1, end=Offset(COUNT), cached_only=True) is None
        assert reads == []
        assert log.read(base, 1, end=Offset(COUNT)) is not None
        assert len(reads) == 2, "the whole file, then what was asked for"
        reads.clear()
        assert log.read(Offset(base + 1), 1, end=Offset(COUNT), cached_only=True) is not None
        assert log.read(Offset(base + 1), 1, end=Offset(COUNT)) is not None
        assert [size for _name, size, _position in reads] == [reads[0][1]] * 2
        assert reads[0][1] < log._segments.containing(base).size_bytes
        reads.clear()


def test_failed_verification_is_repeated_by_the_next_read() -> None:
    disk = stopped().image()
    log = open_log(disk, 0).log
    for skip in range(3):  # corrupt the first batch's length in each of three reads
        disk.flip_read(65, name=segment_name(SEALED), skip=skip)
    with pytest.raises(DamagedLog, match="or damaged"):
        log.read(SEALED, 1, end=Offset(COUNT))
    assert log.read(SEALED, 1, end=Offset(COUNT)) is not None


def content(disk: SimulatedDisk, i: int, base: Offset) -> bytes:
    data = disk.durable_bytes(f"{directory_name(i)}/{segment_name(base)}")
    assert data is not None
    return data


def put(disk: SimulatedDisk, base: Offset, data: bytes) -> None:
    """Overwrite a segment of partition 0."""
    file = disk.directory().subdirectory(directory_name(0)).open(segment_name(base))
    file.pwrite([data], 0)
    file.truncate(len(data))


def of_values(size_bytes: int) -> bytes:
    """Return another partition's batches for the closed segment's offsets."""
    return b"".join(
        encode_batch([b"x" * size_bytes], timestamps=1, base_offset=i, leader_epoch=1)
        for i in range(ACTIVE)
    )


def flipped(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


@pytest.mark.parametrize(
    "wrong",
    [
        lambda _theirs: of_values(60),
        lambda _theirs: of_values(200),
        lambda theirs: theirs[: 3 * read_header(theirs).size_bytes],
        lambda theirs: flipped(theirs, HEADER_SIZE),
        lambda theirs: flipped(theirs, read_header(theirs).size_bytes + 12),
    ],
    ids=["smaller batches", "larger ones", "one less", "one damaged", "a header damaged"],
)
def test_foreign_segment_is_rejected_even_if_resized_or_corrupt(
    wrong: Callable[[bytes], bytes],
) -> None:
    disk = stopped().image()
    put(disk, SEALED, wrong(content(disk, 1, SEALED)))
    assert segment_name(SEALED) in damage_of(disk)
    for _ in range(2):
        refuse(disk, 0, SEALED)


def test_segment_swapped_with_its_caches_while_open_is_not_replicated() -> None:
    disk = stopped().image()
    log = open_log(disk, 0).log
    assert read_all(log, Offset(0)) == stopped().data[0]
    exchange(disk, names_of(disk, SEALED, caches=True))
    with pytest.raises(DamagedLog, match="of another log"):
        log.read(SEALED, 300, end=Offset(COUNT), from_base=True)
    closed = log.closed_segment(SEALED)
    assert closed is not None
    check = SegmentCheck(closed)
    assert check.run(), "the whole file"
    assert check.run(), "batch by batch"
    with pytest.raises(DamagedLog, match="of another log"):
        check.run()


@pytest.mark.parametrize("at", [0, 12, HEADER_SIZE - 20, HEADER_SIZE + 30])
def test_batches_next_to_a_damaged_one_are_verified_and_served(at: int) -> None:
    """The damage is in the batch's base offset, epoch, record count or records."""
    disk = stopped().image()
    whole = content(disk, 0, SEALED)
    second = read_header(whole).size_bytes
    put(disk, SEALED, flipped(whole, second + at))
    log = open_log(disk, 0).log
    for offset in (0, 2):
        found = log.read(Offset(offset), 1, end=Offset(COUNT))
        assert found is not None
        assert found.data in whole
    with pytest.raises(DamagedLog) as caught:
        log.read(Offset(1), 1, end=Offset(COUNT))
    assert caught.value.position == second


@pytest.mark.parametrize("base", [SEALED, ACTIVE])
def test_damaged_batch_is_located_and_earlier_batches_are_served(
    base: Offset,
) -> None:
    disk = stopped().image()
    name = f"{directory_name(0)}/{segment_name(base)}"
    whole = disk.durable_bytes(name)
    assert whole is not None
    second = read_header(whole).size_bytes
    disk.damage(name, second + HEADER_SIZE, bytes([whole[second + HEADER_SIZE] ^ 1]))
    log = open_log(disk, 0).log
    first = log.read(base, 1, end=Offset(COUNT))
    assert first is not None
    assert first.data == whole[:second]
    with pytest.raises(DamagedLog) as caught:
        log.read(first.next_offset, 1, end=Offset(COUNT))
    assert (caught.value.position, caught.value.first_offset) == (second, first.next_offset)
