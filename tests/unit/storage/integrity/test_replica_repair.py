"""Repairing damaged closed segments with another replica's batches."""

import dataclasses
import errno
import random
from collections.abc import Callable
from unittest import mock

import pytest

from ringlog.storage.errors import AccessRefused, DamagedLog, DiskFull, LogDirFailed
from ringlog.storage.integrity.replica_repair import NEW_SEGMENT_NAME, SegmentRepair
from ringlog.storage.integrity.scrub import SegmentCheck
from ringlog.storage.log.config import LogConfig
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.segments.segment import SEAL_SUFFIX, segment_name
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.crash_images import PAGE_BYTES, CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash, SimulatedDisk, SimulatedFile
from tests.faults.crash.log_harness import CONFIG, NAME, Harness, read_all

FIRST = f"{NAME}/{segment_name(Offset(0))}"


def written(clock: int, config: LogConfig = CONFIG, padding: int = 90) -> Harness:
    """Return a log with closed segments."""
    harness = Harness(SimulatedDisk(), config)
    harness.start()
    for _ in range(12):
        harness.append(2, None, clock, padding=padding)
    harness.flush()
    return harness


@pytest.fixture
def harness() -> Harness:
    return written(1)


def content(harness: Harness, path: str = FIRST) -> bytes:
    data = harness.disk.durable_bytes(path)
    assert data is not None
    return data


def start_repair(harness: Harness) -> SegmentRepair:
    """Return a repair of the first segment, starting at any damage that a scrub finds."""
    closed = harness.log.closed_segment(Offset(0))
    assert closed is not None
    check = SegmentCheck(closed)
    try:
        while check.run():
            pass
    except DamagedLog as error:
        return SegmentRepair(closed, error.first_offset, error.position)
    return SegmentRepair(closed, Offset(0), 0)


def from_other(whole: bytes, offset: Offset) -> bytes:
    """Return a single batch, like a response that has no space for more."""
    return next(
        whole[at : at + header.size_bytes]
        for at, header in iter_batches(whole)
        if header.base_offset <= offset < header.next_offset
    )


def run_repair(harness: Harness, whole: bytes) -> SegmentRepair:
    return go_through(start_repair(harness), whole)


def go_through(repair: SegmentRepair, whole: bytes) -> SegmentRepair:
    repair.run()
    for _ in range(100):
        if repair.next_missing is None:
            return repair
        repair.run(from_other(whole, repair.next_missing))
        assert repair.made_progress, "the same replica should be asked again"
    raise AssertionError("the repair never finishes")


def test_each_flipped_byte_is_repaired_with_one_batch(harness: Harness) -> None:
    whole = content(harness)
    sizes = {header.size_bytes for _at, header in iter_batches(whole)}
    for at in range(len(whole)):
        harness.disk.damage(FIRST, at, bytes([whole[at] ^ 1]))
        repair = run_repair(harness, whole)
        assert repair.is_intact
        assert repair.repaired_bytes in sizes
        assert content(harness) == whole


def test_two_damaged_batches_are_repaired_whichever_was_reported(harness: Harness) -> None:
    whole = content(harness)
    first, second = (at + 70 for at, _header in list(iter_batches(whole))[:2])
    closed = harness.log.closed_segment(Offset(0))
    assert closed is not None
    for at, header in list(iter_batches(whole))[:2]:
        for files in (first, second):
            harness.disk.damage(FIRST, files, bytes([whole[files] ^ 1]))
        repair = SegmentRepair(closed, header.base_offset, at)
        assert go_through(repair, whole).is_intact
        assert content(harness) == whole


def test_intact_segment_is_not_written(harness: Harness) -> None:
    repair = run_repair(harness, content(harness))
    assert (repair.is_intact, repair.repaired_bytes) == (True, 0)


@pytest.mark.parametrize(
    "damage",
    [
        lambda whole: bytes(len(whole)),
        lambda _whole: content(written(2)),
        lambda whole: whole[len(whole) // 2 :] + whole[: len(whole) // 2],
    ],
    ids=["zeros", "good batches of another log", "sectors exchanged"],
)
def test_mostly_lost_segment_is_restored(
    harness: Harness, damage: Callable[[bytes], bytes]
) -> None:
    whole, seal = content(harness), FIRST.replace(".log", SEAL_SUFFIX)
    sealed = content(harness, seal)
    harness.disk.damage(FIRST, 0, damage(whole))
    assert run_repair(harness, whole).is_intact
    assert content(harness) == whole
    assert harness.log.read(Offset(0), 1 << 20, end=harness.log.end.offset, from_base=True)
    assert content(harness, seal) == sealed


@pytest.mark.parametrize("count", [1, 3, 5])
@pytest.mark.parametrize("padding", [10, 90, 300])
def test_foreign_segment_with_different_batch_boundaries_is_repaired(
    harness: Harness, count: int, padding: int
) -> None:
    whole, seal = content(harness), content(harness, FIRST.replace(".log", SEAL_SUFFIX))
    other = Harness(SimulatedDisk())
    other.start()
    for _ in range(12):
        other.append(count, None, 2, padding=padding)
    other.flush()
    theirs = content(other)
    file = harness.disk.directory().subdirectory(NAME).open(segment_name(Offset(0)))
    file.pwrite([theirs], 0)
    file.truncate(len(theirs))
    assert run_repair(harness, whole).is_intact
    assert content(harness) == whole
    assert content(harness, FIRST.replace(".log", SEAL_SUFFIX)) == seal


def test_deleted_segment_file_is_recreated(harness: Harness) -> None:
    whole = content(harness)
    harness.disk.directory().subdirectory(NAME).unlink(segment_name(Offset(0)))
    with pytest.raises(DamagedLog, match="cannot be read"):
        harness.log.read(Offset(0), 1 << 20, end=harness.log.end.offset, from_base=True)
    assert run_repair(harness, whole).is_intact
    assert content(harness) == whole


def test_unreadable_data_is_rewritten(harness: Harness) -> None:
    whole = content(harness)
    harness.disk.damage(FIRST, 0, bytes(len(whole)))
    for _ in range(2):
        harness.disk.fail(Call.READ, name=segment_name(Offset(0)))
    assert run_repair(harness, whole).is_intact
    assert content(harness) == whole


def paged() -> Harness:
    """Return a log whose first segment has five 3,000-byte batches that span page boundaries."""
    return written(1, dataclasses.replace(CONFIG, segment_size_bytes=16_000), padding=1_400)


@pytest.mark.parametrize("page", range(4))
def test_unreadable_page_is_rewritten_in_one_write(page: int) -> None:
    """The file's last page is only partly filled, so repairing it needs a new file."""
    harness = paged()
    whole = content(harness)
    assert 3 * PAGE_BYTES < len(whole) < 4 * PAGE_BYTES
    harness.disk.lose_page(FIRST, page * PAGE_BYTES)
    if page < 3:
        harness.disk.fail(Call.RENAME)
    repair = run_repair(harness, whole)
    assert repair.is_intact
    assert 0 < repair.repaired_bytes < len(whole)
    assert content(harness) == whole
    assert read_all(harness.log, Offset(0)).startswith(whole)


@pytest.mark.parametrize("is_sealed", [True, False])
@pytest.mark.parametrize("call", [Call.WRITE, Call.SYNC])
def test_segment_file_is_replaced_if_writing_in_place_fails(call: Call, *, is_sealed: bool) -> None:
    harness = paged()
    whole = content(harness)
    for at in (70, 7_000):
        harness.disk.damage(FIRST, at, b"damage")
    if not is_sealed:
        harness.disk.lose_page(FIRST.replace(".log", SEAL_SUFFIX), 0)
    harness.disk.fail(call, name=FIRST)
    assert run_repair(harness, whole).is_intact
    assert content(harness) == whole
    assert read_all(harness.log, Offset(0)).startswith(whole)
    assert not run_repair(harness, whole).repaired_bytes


def test_crash_while_replacing_the_file_causes_no_further_loss() -> None:
    whole = content(paged())
    for number in range(1, 40):
        harness = paged()
        harness.disk.lose_page(FIRST, 3 * PAGE_BYTES)
        harness.disk.crash_at(harness.disk.call_count + number, after=False)
        try:
            run_repair(harness, whole)
        except SimulatedCrash:
            for mode in CrashMode:
                left = harness.disk.crash(random.Random(number), mode)
                assert left.durable_bytes(FIRST) == whole
        else:
            return
    raise AssertionError("the repair never finishes")


def test_full_disk_leaves_no_partial_replacement_file() -> None:
    harness = paged()
    whole = content(harness)
    harness.disk.lose_page(FIRST, 3 * PAGE_BYTES)
    harness.disk.fail(Call.WRITE, name=NEW_SEGMENT_NAME, skip=1, code=errno.ENOSPC)
    directory = harness.disk.directory().subdirectory(NAME)
    before = directory.names()
    with pytest.raises(DiskFull):
        run_repair(harness, whole)
    assert directory.names() == before
    assert run_repair(harness, whole).is_intact


def test_flush_failure_is_raised_if_the_replacement_cannot_be_opened() -> None:
    harness = paged()
    whole = content(harness)
    harness.disk.damage(FIRST, 70, b"damage")
    harness.disk.fail(Call.SYNC, name=FIRST)
    harness.disk.directory().subdirectory(NAME).make_directory(NEW_SEGMENT_NAME)
    with pytest.raises(LogDirFailed) as failure:
        run_repair(harness, whole)
    assert not isinstance(failure.value, AccessRefused)


def test_replacement_file_is_not_installed_for_a_removed_segment() -> None:
    harness = paged()
    whole = content(harness)
    harness.disk.lose_page(FIRST, 3 * PAGE_BYTES)
    directory = harness.disk.directory().subdirectory(NAME)
    before = directory.names()
    closed = harness.log.closed_segment(Offset(0))
    assert closed is not None

    def is_stale() -> bool:
        harness.log.changes += directory.exists(NEW_SEGMENT_NAME)
        return closed.is_stale()

    repairing = SegmentRepair(closed._replace(is_stale=is_stale), Offset(0), 0)
    repair = go_through(repairing, whole)
    assert not repair.is_intact
    assert directory.names() == before


def test_segment_with_a_wrong_seal_is_repaired_and_resealed(harness: Harness) -> None:
    whole = content(harness)
    seal = FIRST.replace(".log", SEAL_SUFFIX)
    sealed, other = content(harness, seal), content(written(2), seal)
    assert len(sealed) == len(other)
    harness.disk.damage(seal, 0, other)
    harness.disk.damage(FIRST, 70, b"damage")
    assert run_repair(harness, whole).is_intact
    assert content(harness) == whole
    assert harness.log.read(Offset(0), 1 << 20, end=harness.log.end.offset, from_base=True)


def test_unusable_batches_are_ignored(harness: Harness) -> None:
    whole = content(harness)
    harness.disk.damage(FIRST, 70, b"damage")
    damaged = content(harness)
    repair = start_repair(harness)
    repair.run()
    wanted = repair.next_missing
    assert wanted == 0
    for wrong in (b"", b"x" * 500, damaged, whole[len(whole) // 2 :]):
        repair.run(wrong)
        assert (repair.next_missing, repair.is_intact) == (wanted, False)
        assert content(harness) == damaged


def test_foreign_batches_are_not_written_before_verification(
    harness: Harness,
) -> None:
    whole, other = content(harness), content(written(2))
    harness.disk.damage(FIRST, 70, b"damage")
    damaged = content(harness)
    repair = start_repair(harness)
    repair.run()
    needs_proof = [repair.needs_verified_source]
    repair.run(other)
    assert [*needs_proof, repair.needs_verified_source] == [False, True]
    assert content(harness) == damaged
    assert go_through(repair, whole).is_intact
    assert content(harness) == whole


def test_repair_writes_nothing_after_the_log_is_trimmed(harness: Harness) -> None:
    whole = content(harness)
    harness.disk.damage(FIRST, 70, b"damage")
    repair = start_repair(harness)
    repair.run()
    harness.disk.damage(FIRST, 0, whole)  # so that the dropped segment can be replayed
    harness.move_log_start(repair.end)
    harness.flush()
    repair.run(whole)
    assert (repair.next_missing, repair.is_intact, repair.repaired_bytes) == (None, False, 0)


def test_restored_file_survives_a_power_cut(harness: Harness) -> None:
    whole, closed = content(harness), harness.log.closed_segment(Offset(0))
    assert closed is not None
    directory, name = closed.files.directory, segment_name(Offset(0))
    closed.segment.file(closed.files)
    directory.unlink(name)
    directory.sync()

    def put_back(_file: SimulatedFile) -> None:
        """Imitate a local file, since a simulated file loses its contents when it is removed."""
        copy = directory.open(name, create=True)
        copy.pwrite([whole], 0)
        copy.sync()

    with mock.patch.object(SimulatedFile, "restore_name", put_back):
        closed.segment.restore_name(closed.files)
    assert harness.disk.crash(random.Random(0), CrashMode.LOSE_ALL).durable_bytes(FIRST) == whole
