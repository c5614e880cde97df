"""The `durable-marks` file: slot pairs, durability, damage and reuse."""

import errno
import random
import struct
import threading
from uuid import UUID

import pytest
from crc32c import crc32c

from ringlog.storage.errors import DamagedState, DiskFull, LogDirFailed, WrongDirectory
from ringlog.storage.state.durable_marks import (
    DURABLE_MARKS_NAME,
    FIRST_MARK,
    DurableMarks,
    Mark,
    MarkKey,
)
from ringlog.storage.types import Offset, Position
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash, SimulatedDisk

KEY = MarkKey(UUID(int=5), 3)


def mark(offset: int, *, own: int = 0, clean: bool = False) -> Mark:
    return Mark(Position(Offset(offset), own), Offset(offset // 100 * 100), offset * 7, clean)


def key(number: int) -> MarkKey:
    return MarkKey(UUID(int=1000 + number), number % 7)


@pytest.fixture
def disk() -> SimulatedDisk:
    disk = SimulatedDisk()
    disk.directory().create()
    return disk


def opened(disk: SimulatedDisk) -> DurableMarks:
    return DurableMarks.open(disk.directory())


def durable(disk: SimulatedDisk) -> bytes:
    data = disk.durable_bytes(DURABLE_MARKS_NAME)
    assert data is not None
    return data


def test_new_file_is_empty_and_durable(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    assert marks.get(KEY) is None
    assert marks.keys() == []
    assert durable(disk) == b""


def test_a_slot_is_laid_out_as_documented(disk: SimulatedDisk) -> None:
    opened(disk).put(KEY, Mark(Position(Offset(70), 6), Offset(50), 4321, clean=True))
    for slot, sequence in ((0, 1), (1, 2)):
        raw = durable(disk)[4096 * slot :][:128]
        crc, version, flags, partition, uuid, *rest = struct.unpack_from(">IBBI16sQqqqq", raw)
        assert (version, flags, partition, UUID(bytes=uuid)) == (1, 1, 3, UUID(int=5))
        assert rest == [sequence, 70, 6, 50, 4321]
        assert crc == crc32c(raw[4:], slot)
        assert raw[66:] == bytes(62)


def test_marks_round_trip(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    for number in range(70):
        marks.put(key(number), mark(number, own=number))
    marks.put(key(5), mark(900, own=8, clean=True))
    again = opened(disk)
    assert again.get(key(5)) == mark(900, own=8, clean=True)
    assert all(again.get(key(n)) == mark(n, own=n) for n in range(70) if n != 5)
    assert set(again.keys()) == {key(n) for n in range(70)}
    again.close()


def test_first_mark_is_immediately_durable_in_both_slots(disk: SimulatedDisk) -> None:
    opened(disk).put(KEY, mark(1))
    assert struct.unpack_from(">q", durable(disk), 34) == (1,)
    assert struct.unpack_from(">q", durable(disk), 4096 + 34) == (1,)


def test_later_mark_is_durable_only_after_a_flush(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(1))
    before = durable(disk)
    marks.put(KEY, mark(2))
    assert durable(disk) == before
    marks.flush()
    assert durable(disk) != before


def test_flush_without_changes_does_no_io(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(1))
    calls = disk.call_count
    marks.flush()
    assert disk.call_count == calls


def test_unflushed_puts_never_overwrite_the_durable_slot(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(1))
    before = durable(disk)
    for offset in range(2, 6):
        marks.put(KEY, mark(offset))
    marks.flush()
    after = durable(disk)
    changed = [slot for slot in (0, 1) if after[4096 * slot :][:128] != before[4096 * slot :][:128]]
    assert len(changed) == 1


def test_flushed_puts_alternate_slots(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    slots = []
    for offset in range(4):
        before = durable(disk)
        marks.put(KEY, mark(offset))
        marks.flush()
        slots.append(
            [s for s in (0, 1) if durable(disk)[4096 * s :][:128] != before[4096 * s :][:128]]
        )
    assert slots[1:] == [[0], [1], [0]]


def test_lowering_is_durable_in_both_slots(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(50))
    marks.put(KEY, mark(60))
    marks.lower(KEY, mark(20))
    assert marks.get(KEY) == mark(20)
    for slot in (0, 1):
        assert struct.unpack_from(">q", durable(disk), 4096 * slot + 34) == (20,)


def test_only_lower_moves_a_mark_down(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(50, own=2))
    for lower in (mark(49, own=9), mark(50, own=1)):
        with pytest.raises(AssertionError, match="may lower a mark"):
            marks.put(KEY, lower)


def test_other_slot_is_used_if_one_is_damaged(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(1))
    marks.put(KEY, mark(2))
    marks.flush()
    # Mark 2 is in slot 0, and slot 1 still holds mark 1.
    disk.damage(DURABLE_MARKS_NAME, 40, b"\xff")
    again = opened(disk)
    assert again.get(KEY) == mark(1)
    # The next write must not overwrite the only valid slot.
    again.put(KEY, mark(3))
    disk.damage(DURABLE_MARKS_NAME, 40, b"\xee")
    assert opened(disk).get(KEY) == mark(1)


@pytest.mark.parametrize("page", range(4))
def test_one_unreadable_page_loses_no_mark(disk: SimulatedDisk, page: int) -> None:
    marks = opened(disk)
    keys = [key(number) for number in range(40)]
    for number, one in enumerate(keys):
        marks.put(one, mark(number))
    marks.forget(keys[7])
    disk.lose_page(DURABLE_MARKS_NAME, 4096 * page)
    DurableMarks.open(disk.directory(), repair=False)
    again = opened(disk)
    again.put(KEY, mark(3))
    for number, one in enumerate(keys):
        assert again.get(one) == (None if number == 7 else mark(number))
        if number != 7:
            again.put(one, mark(100))
    again.flush()
    after = opened(disk.crash(random.Random(0), CrashMode.LOSE_ALL))
    assert [after.get(keys[0]), after.get(keys[39]), after.get(KEY)] == [mark(100)] * 2 + [mark(3)]


def test_marks_on_two_unreadable_pages_stay_damaged(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    for number in range(40):
        marks.put(key(number), mark(number))
    for page in (0, 1):
        disk.lose_page(DURABLE_MARKS_NAME, 4096 * page)
    for _ in range(2):
        again = opened(disk)
        assert again.get(key(39)) == mark(39)
        with pytest.raises(DamagedState):
            again.get(key(0))


def test_crash_while_rebuilding_the_file_loses_no_mark() -> None:
    for number in range(1, 100):
        disk = SimulatedDisk()
        disk.directory().create()
        opened(disk).put(KEY, mark(1))
        disk.lose_page(DURABLE_MARKS_NAME, 0)
        disk.crash_at(disk.call_count + number, after=False)
        try:
            opened(disk)
        except SimulatedCrash:
            for seed in range(5):
                assert opened(disk.crash(random.Random(seed), CrashMode.POWER_CUT)).get(KEY)
        else:
            after = opened(disk.crash(random.Random(0), CrashMode.LOSE_ALL))
            assert after.get(KEY) == mark(1)
            return
    raise AssertionError("the operation never completes")


def test_corrupt_pair_fails_lookups_of_all_unknown_partitions(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(1))
    marks.put(key(1), mark(2))
    disk.damage(DURABLE_MARKS_NAME, 40, b"\xff")
    disk.damage(DURABLE_MARKS_NAME, 4096 + 40, b"\xff")
    again = opened(disk)
    assert again.get(key(1)) == mark(2)
    with pytest.raises(DamagedState, match="bytes 0") as caught:
        again.get(KEY)
    assert DURABLE_MARKS_NAME in caught.value.path
    assert caught.value.hint


def test_pair_naming_two_partitions_is_corrupt(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(1))
    other = SimulatedDisk()
    other.directory().create()
    opened(other).put(key(1), mark(2))
    disk.damage(DURABLE_MARKS_NAME, 0, durable(other)[:128])
    with pytest.raises(DamagedState):
        opened(disk).get(KEY)


def test_misdirected_slot_write_is_ignored(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(1))
    marks.put(key(1), mark(2))
    disk.damage(DURABLE_MARKS_NAME, 128, durable(disk)[:128])
    assert opened(disk).get(KEY) == mark(1)
    assert opened(disk).get(key(1)) == mark(2)


def test_newer_format_is_rejected(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(1))
    raw = bytearray(durable(disk)[:128])
    raw[4] = 2
    raw[:4] = struct.pack(">I", crc32c(raw[4:], 0))
    disk.damage(DURABLE_MARKS_NAME, 0, bytes(raw))
    with pytest.raises(WrongDirectory, match="format 2"):
        opened(disk)


def test_freed_slots_are_reused(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    for number in range(3):
        marks.put(key(number), mark(number))
    size = len(durable(disk))
    marks.forget(key(1))
    marks.forget(key(1))
    assert marks.get(key(1)) is None
    assert opened(disk).keys() == [key(0), key(2)]
    marks.put(key(9), mark(9))
    assert len(durable(disk)) == size
    again = opened(disk)
    assert again.get(key(9)) == mark(9)
    assert again.get(key(1)) is None
    again.forget(key(9))
    opened(disk).put(key(10), mark(10))
    assert opened(disk).get(key(10)) == mark(10)
    assert len(durable(disk)) == size, "slots freed before the restart are reused"


def test_failed_flush_is_reported_and_not_retried(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(1))
    marks.put(KEY, mark(2))
    disk.fail(Call.SYNC, name=DURABLE_MARKS_NAME)
    with pytest.raises(LogDirFailed):
        marks.flush()
    with pytest.raises(LogDirFailed):
        marks.flush()


def test_threads_update_different_partitions_concurrently(disk: SimulatedDisk) -> None:
    marks = opened(disk)

    def work(number: int) -> None:
        for offset in range(40):
            marks.put(key(number), mark(offset))
            if offset % 5 == 0:
                marks.flush()
        marks.lower(key(number), mark(number))

    threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    again = opened(disk)
    assert [again.get(key(number)) for number in range(4)] == [mark(n) for n in range(4)]


def test_partition_in_two_pairs_is_corrupt(disk: SimulatedDisk) -> None:
    opened(disk).put(KEY, mark(1))
    raw = bytearray(durable(disk)[:128])
    raw[:4] = struct.pack(">I", crc32c(raw[4:], 2))
    disk.damage(DURABLE_MARKS_NAME, 128, bytes(raw))
    with pytest.raises(DamagedState):
        opened(disk).get(KEY)


@pytest.mark.parametrize("writes", [0, 1])
def test_first_mark_reuses_its_pair_after_a_full_disk(disk: SimulatedDisk, writes: int) -> None:
    marks = opened(disk)
    disk.fail(Call.WRITE, name=DURABLE_MARKS_NAME, skip=writes, code=errno.ENOSPC, short=5)
    with pytest.raises(DiskFull):
        marks.lower(key(1), mark(0))
    marks.lower(key(2), mark(7))
    marks.lower(key(1), mark(3))
    again = opened(disk.crash(random.Random(0), CrashMode.LOSE_ALL))
    assert again.get(key(1)) == mark(3)
    assert again.get(key(2)) == mark(7)
    assert len(again.keys()) == 2


def test_bulk_creation_takes_two_flushes_per_block(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    keys = [key(number) for number in range(100)]
    marks.put(keys[0], mark(7))
    before = disk.flush_count
    marks.begin(keys)
    assert disk.flush_count - before == 2 * 4, "a block holds 32 pairs"
    marks.lower(keys[50], FIRST_MARK)
    assert disk.flush_count - before == 8, "both slots hold it already"
    again = opened(disk.crash(random.Random(0), CrashMode.POWER_CUT))
    assert [again.get(one) for one in keys] == [mark(7), *[FIRST_MARK] * 99]


def test_crash_during_bulk_creation_damages_no_mark() -> None:
    keys = [key(number) for number in range(40)]
    for number in range(1, 200):
        disk = SimulatedDisk()
        disk.directory().create()
        marks = opened(disk)
        marks.put(KEY, mark(7))
        disk.crash_at(disk.call_count + number, after=False)
        try:
            marks.begin(keys)
        except SimulatedCrash:
            for seed in range(5):
                again = opened(disk.crash(random.Random(seed), CrashMode.POWER_CUT))
                assert again.get(KEY) == mark(7)
                assert {again.get(one) for one in keys} <= {None, FIRST_MARK}
        else:
            return
    raise AssertionError("the operation never completes")


def test_rebuilt_file_has_no_marks_from_an_earlier_attempt(disk: SimulatedDisk) -> None:
    marks = opened(disk)
    marks.put(KEY, mark(1))
    marks.put(key(1), mark(2))
    disk.fail(Call.READ)
    disk.fail(Call.RENAME)
    with pytest.raises(LogDirFailed):
        opened(disk)
    opened(disk).forget(key(1))
    disk.lose_page(DURABLE_MARKS_NAME, 0)
    opened(disk)
    assert opened(disk).keys() == [KEY]
