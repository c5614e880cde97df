"""Call counting, crashes, durability and fault injection on the simulated disk."""

import errno
import random
from collections.abc import Callable

import pytest

from ringlog.storage.errors import DiskFull, LogDirFailed, ReadFailed, StorageError
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import (
    Call,
    SimulatedCrash,
    SimulatedDirectory,
    SimulatedDisk,
    SimulatedFile,
)

RNG = random.Random(0)


def make(capacity_bytes: int = 1 << 30) -> tuple[SimulatedDisk, SimulatedDirectory]:
    disk = SimulatedDisk(capacity_bytes=capacity_bytes)
    root = disk.directory()
    root.create()
    return disk, root


def opened(root: SimulatedDirectory, name: str, *, create: bool = False) -> SimulatedFile:
    file = root.open(name, create=create)
    assert isinstance(file, SimulatedFile)
    return file


def durable_file(root: SimulatedDirectory, name: str, data: bytes) -> SimulatedFile:
    file = opened(root, name, create=True)
    file.pwrite([data], 0)
    file.sync()
    root.sync()
    return file


def content(disk: SimulatedDisk, name: str) -> bytes:
    return disk.directory().open(name).pread(1 << 20, 0)


# Counting and crashing


def test_only_mutating_calls_are_counted() -> None:
    disk, root = make()
    file = opened(root, "a", create=True)
    acts: list[Callable[[], object]] = [
        lambda: file.pwrite([b"abc"], 0),
        file.sync,
        lambda: file.truncate(1),
        lambda: root.rename("a", "b"),
        root.sync,
        lambda: root.make_directory("d"),
        lambda: root.unlink("b"),
        lambda: root.remove_tree("d"),
    ]
    for number, act in enumerate(acts, start=2):
        act()
        assert disk.call_count == number
    before = disk.call_count
    root.make_directory("d")
    below = root.subdirectory("d")
    opened(below, "one", create=True)
    opened(below, "two", create=True)
    root.remove_tree("d")
    assert disk.call_count == before + 6, "each step of a removal is one call"
    file = opened(root, "a", create=True)
    before = disk.call_count
    opened(root, "a", create=True)
    file.pread(1, 0)
    file.pread_cached(1, 0)
    file.size_bytes()
    root.names()
    root.exists("a")
    root.free_bytes()
    root.lock().release()
    file.close()
    assert disk.call_count == before


@pytest.mark.parametrize(("after", "expected"), [(False, b"ab"), (True, b"abcd")])
def test_crash_before_or_after_a_call(after: bool, expected: bytes) -> None:
    disk, root = make()
    file = opened(root, "a", create=True)
    file.pwrite([b"ab"], 0)
    disk.crash_at(disk.call_count + 1, after=after)
    with pytest.raises(SimulatedCrash, match="writing a"):
        file.pwrite([b"cd"], 2)
    assert content(disk.crash(RNG, CrashMode.KILL), "a") == expected


def test_crashed_disk_no_longer_changes() -> None:
    disk, root = make()
    file = durable_file(root, "a", b"abc")
    disk.crash_at(disk.call_count + 1, after=False)
    calls: list[Callable[[], object]] = [
        file.sync,
        lambda: file.pwrite([b"X"], 0),
        lambda: file.truncate(0),
        lambda: file.pread(1, 0),
        lambda: file.pread_cached(1, 0),
        file.size_bytes,
        lambda: root.unlink("a"),
        lambda: root.rename("a", "b"),
        lambda: root.open("b", create=True),
        lambda: root.open("a"),
        lambda: root.make_directory("d"),
        lambda: root.remove_tree("a"),
        root.sync,
        root.names,
        root.create,
        lambda: root.exists("a"),
        root.lock,
    ]
    for call in calls:
        with pytest.raises(SimulatedCrash):
            call()
    file.close()
    assert content(disk.crash(RNG, CrashMode.LOSE_ALL), "a") == b"abc"


def test_one_crash_yields_many_independent_disks() -> None:
    disk, root = make()
    file = durable_file(root, "a", b"old")
    file.pwrite([b"new"], 0)
    lost = disk.crash(RNG, CrashMode.LOSE_ALL)
    kept = disk.crash(RNG, CrashMode.SURVIVE_ALL)
    opened(lost.directory(), "a").pwrite([b"X"], 0)
    assert content(kept, "a") == b"new"
    assert content(lost, "a") == b"Xld"
    with pytest.raises(SimulatedCrash):
        file.sync()


def test_crash_resets_the_call_count_locks_and_faults() -> None:
    disk, root = make()
    root.lock()
    disk.fail(Call.WRITE)
    survivor = disk.crash(RNG, CrashMode.KILL)
    survivor.directory().lock()
    opened(survivor.directory(), "a", create=True).pwrite([b"x"], 0)
    assert survivor.call_count == 2


def test_crash_of_an_unused_disk() -> None:
    assert SimulatedDisk().crash(RNG, CrashMode.POWER_CUT).root is None


def test_free_space_after_a_crash_reflects_the_surviving_bytes() -> None:
    disk, root = make(capacity_bytes=1000)
    file = durable_file(root, "a", b"x" * 100)
    file.pwrite([b"x" * 100], 100)
    assert disk.crash(RNG, CrashMode.LOSE_ALL).free_bytes() == 900
    assert disk.crash(RNG, CrashMode.KILL).free_bytes() == 800


# Durability


def test_durable_file_needs_a_file_flush_and_a_directory_flush() -> None:
    disk, root = make()
    file = opened(root, "a", create=True)
    file.pwrite([b"abc"], 0)
    assert disk.durable_bytes("a") is None
    file.sync()
    assert disk.durable_bytes("a") is None, "flushed, but its name is not durable"
    assert disk.image(RNG, CrashMode.LOSE_ALL).directory().names() == []
    root.sync()
    assert disk.durable_bytes("a") == b"abc"
    assert content(disk.image(RNG, CrashMode.LOSE_ALL), "a") == b"abc"


def test_name_can_be_durable_before_the_content() -> None:
    disk, root = make()
    opened(root, "a", create=True).pwrite([b"abc"], 0)
    root.sync()
    assert disk.durable_bytes("a") == b""


def test_unflushed_unlink_can_be_undone_with_the_content_intact() -> None:
    disk, root = make()
    durable_file(root, "a", b"abc")
    root.unlink("a")
    assert disk.durable_bytes("a") == b"abc"
    assert content(disk.image(RNG, CrashMode.LOSE_ALL), "a") == b"abc"
    assert disk.image(RNG, CrashMode.SURVIVE_ALL).directory().names() == []


def test_unflushed_replacement_is_undone() -> None:
    disk, root = make()
    durable_file(root, "a", b"old")
    durable_file(root, "b", b"new")
    root.rename("b", "a")
    lost = disk.crash(RNG, CrashMode.LOSE_ALL)
    assert (content(lost, "a"), content(lost, "b")) == (b"old", b"new")
    root_again = disk.crash(RNG, CrashMode.SURVIVE_ALL).directory()
    assert root_again.names() == ["a"]


def test_paths_after_a_crash_follow_the_surviving_names() -> None:
    disk, root = make()
    root.make_directory("d")
    root.sync()
    durable_file(root.subdirectory("d"), "a", b"abc")
    root.rename("d", "e")
    lost = disk.crash(RNG, CrashMode.LOSE_ALL)
    assert lost.directory().subdirectory("d").open("a").name == "d/a"


def test_lost_directory_loses_its_flushed_files() -> None:
    disk, root = make()
    root.make_directory("d")
    durable_file(root.subdirectory("d"), "a", b"abc")
    assert disk.durable_bytes("d/a") is None
    assert disk.crash(RNG, CrashMode.LOSE_ALL).directory().names() == []


def test_create_is_durable() -> None:
    disk, root = make()
    root.subdirectory("a").subdirectory("b").create()
    lost = disk.crash(RNG, CrashMode.LOSE_ALL).directory()
    assert lost.subdirectory("a").names() == ["b"]


def test_writes_that_survive_a_kill_can_be_lost_in_a_power_cut() -> None:
    disk, root = make()
    file = durable_file(root, "a", b"old")
    file.pwrite([b"new"], 0)
    killed = disk.crash(RNG, CrashMode.KILL)
    assert content(killed, "a") == b"new"
    assert killed.durable_bytes("a") == b"old"
    assert content(killed.crash(RNG, CrashMode.LOSE_ALL), "a") == b"old"
    twice = disk.crash(RNG, CrashMode.KILL)
    opened(twice.directory(), "a").sync()
    assert content(twice.crash(RNG, CrashMode.LOSE_ALL), "a") == b"new"


# Faults

FAILING: list[tuple[Call, Callable[[SimulatedDirectory, SimulatedFile], object]]] = [
    (Call.CREATE, lambda root, file: root.open("new", create=True)),
    (Call.WRITE, lambda root, file: file.pwrite([b"X"], 0)),
    (Call.TRUNCATE, lambda root, file: file.truncate(0)),
    (Call.SYNC, lambda root, file: file.sync()),
    (Call.RENAME, lambda root, file: root.rename("a", "new")),
    (Call.UNLINK, lambda root, file: root.unlink("a")),
    (Call.MAKE_DIRECTORY, lambda root, file: root.make_directory("new")),
    (Call.REMOVE_DIRECTORY, lambda root, file: root.remove_tree("d")),
    (Call.SYNC_DIRECTORY, lambda root, file: root.sync()),
    (Call.READ, lambda root, file: file.pread(9, 0)),
]


@pytest.mark.parametrize(("call", "act"), FAILING, ids=[row[0].name for row in FAILING])
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_injected_fault_fails_one_call_without_effect(
    call: Call, act: Callable[[SimulatedDirectory, SimulatedFile], object], code: int
) -> None:
    disk, root = make()
    file = durable_file(root, "a", b"abc")
    root.make_directory("d")
    root.sync()
    disk.fail(call, code=code)
    with pytest.raises(StorageError, match=errno.errorcode[code]) as failed:
        act(root, file)
    full = code == errno.ENOSPC
    expected: type[StorageError] = DiskFull if full else LogDirFailed
    if call in {Call.SYNC, Call.SYNC_DIRECTORY, Call.TRUNCATE}:
        expected = LogDirFailed
    if call is Call.READ:
        expected = ReadFailed
    assert type(failed.value) is expected
    assert root.names() == ["a", "d"]
    assert file.pread(9, 0) == b"abc"
    if call not in {Call.SYNC, Call.SYNC_DIRECTORY}:
        act(root, file)


def test_fault_respects_its_name_and_skip_count() -> None:
    disk, root = make()
    one, two = opened(root, "one", create=True), opened(root, "two", create=True)
    disk.fail(Call.WRITE, name="two", skip=1)
    one.pwrite([b"1"], 0)
    two.pwrite([b"1"], 0)
    one.pwrite([b"2"], 1)
    with pytest.raises(LogDirFailed, match="two"):
        two.pwrite([b"2"], 1)
    two.pwrite([b"3"], 1)
    assert two.pread(9, 0) == b"13"


def test_two_faults_hit_consecutive_calls() -> None:
    disk, root = make()
    file = opened(root, "a", create=True)
    disk.fail(Call.WRITE, skip=1)
    disk.fail(Call.WRITE, code=errno.ENOSPC)
    with pytest.raises(DiskFull):
        file.pwrite([b"1"], 0)
    with pytest.raises(LogDirFailed):
        file.pwrite([b"1"], 0)
    file.pwrite([b"1"], 0)


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_short_write_keeps_its_first_bytes(code: int) -> None:
    disk, root = make()
    file = durable_file(root, "a", b"abc")
    disk.fail(Call.WRITE, code=code, short=2)
    with pytest.raises(StorageError):
        file.pwrite([b"d", b"efg"], 3)
    assert file.pread(9, 0) == b"abcde"
    assert disk.durable_bytes("a") == b"abc"
    file.sync()
    assert disk.durable_bytes("a") == b"abcde"


def test_full_disk_writes_the_bytes_that_fit() -> None:
    disk, root = make(capacity_bytes=5)
    file = durable_file(root, "a", b"abc")
    with pytest.raises(DiskFull):
        file.pwrite([b"defg"], 3)
    assert file.pread(9, 0) == b"abcde"
    assert content(disk.image(RNG, CrashMode.SURVIVE_ALL), "a") == b"abcde"
    with pytest.raises(DiskFull):
        file.pwrite([b"X"], 5)
    file.truncate(1)
    file.pwrite([b"XYZ"], 1)
    file.sync()
    assert disk.durable_bytes("a") == b"aXYZ"


def test_failed_flush_loses_pages_that_reads_still_return() -> None:
    disk, root = make()
    file = durable_file(root, "a", b"old")
    file.pwrite([b"new"], 0)
    disk.fail(Call.SYNC)
    with pytest.raises(LogDirFailed, match="EIO"):
        file.sync()
    assert file.pread(9, 0) == b"new", "the page cache still shows them"
    for again in (file, opened(root, "a")):
        for act in (again.sync, lambda f=again: f.pwrite([b"x"], 0), lambda f=again: f.truncate(0)):
            with pytest.raises(LogDirFailed, match="no longer writable"):
                act()
    assert content(disk.crash(RNG, CrashMode.SURVIVE_ALL), "a") == b"old", "lost without an error"
    killed = disk.crash(RNG, CrashMode.KILL)
    file = opened(killed.directory(), "a")
    assert file.pread(9, 0) == b"new", "the lie outlives the process"
    file.sync()
    assert killed.durable_bytes("a") == b"old", "a flush without a new write saves nothing"
    file.pwrite([b"new"], 0)
    file.sync()
    assert killed.durable_bytes("a") == b"new"


def test_failed_directory_flush_loses_the_pending_entries() -> None:
    disk, root = make()
    opened(root, "a", create=True)
    disk.fail(Call.SYNC_DIRECTORY)
    with pytest.raises(LogDirFailed):
        root.sync()
    with pytest.raises(LogDirFailed, match="earlier"):
        root.sync()
    assert root.names() == ["a"]
    assert disk.crash(RNG, CrashMode.SURVIVE_ALL).directory().names() == []


def test_entries_that_a_failed_flush_lost_can_be_removed_and_renamed_after_a_restart() -> None:
    disk, root = make()
    opened(root, "removed", create=True)
    file = opened(root, "old", create=True)
    file.pwrite([b"data"], 0)
    file.sync()
    disk.fail(Call.SYNC_DIRECTORY)
    with pytest.raises(LogDirFailed):
        root.sync()
    restarted = disk.crash(RNG, CrashMode.KILL)
    restarted.directory().unlink("removed")
    restarted.directory().rename("old", "new")
    restarted = restarted.crash(RNG, CrashMode.KILL)
    assert restarted.crash(RNG, CrashMode.LOSE_ALL).directory().names() == []
    survivor = restarted.crash(RNG, CrashMode.SURVIVE_ALL)
    assert survivor.directory().names() == ["new"]
    assert content(survivor, "new") == b"data"


def test_flip_read_flips_one_bit_once() -> None:
    disk, root = make()
    file = durable_file(root, "a", b"\0\0\0")
    disk.flip_read(8 + 3, name="a")
    assert file.pread(3, 0) == b"\0\x08\0"
    assert file.pread(3, 0) == b"\0\0\0"
    disk.flip_read(24)
    assert file.pread(3, 0) == b"\1\0\0"
    disk.flip_read(5)
    assert file.pread(3, 3) == b""


def test_damage_is_permanent_and_keeps_the_file_size() -> None:
    disk, root = make()
    file = durable_file(root, "a", b"abcdef")
    disk.damage("a", 4, b"XYZ")
    assert file.pread(9, 0) == b"abcdXY"
    assert content(disk.image(RNG, CrashMode.LOSE_ALL), "a") == b"abcdXY"
    disk.damage("a", 60, b"XYZ")
    assert file.size_bytes() == 6


def test_cached_read_of_a_cold_disk_returns_none() -> None:
    disk, root = make()
    file = durable_file(root, "a", b"abc")
    assert file.pread_cached(3, 0) == b"abc"
    disk.cold = True
    assert file.pread_cached(3, 0) is None
    assert file.pread(3, 0) == b"abc"


def test_cancelled_fault_does_not_occur() -> None:
    disk = SimulatedDisk()
    root = disk.directory()
    root.create()
    disk.fail(Call.CREATE)
    disk.cancel_faults()
    root.open("file", create=True).sync()
