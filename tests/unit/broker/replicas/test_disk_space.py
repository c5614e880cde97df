"""The free space estimate and the disk reserve."""

import pytest

from ringlog.broker.replicas.disk_space import RECOVERY_MEASUREMENTS, DiskSpace
from ringlog.client.errors import DiskFull
from ringlog.storage.fs.interface import Inodes

SEGMENT_BYTES = 1000


def is_full(space: DiskSpace) -> bool:
    """Read `is_full` through a function, so that a type checker does not assume it is constant."""
    return space.is_full


def measured(space: DiskSpace, free_bytes: int, unstored_bytes: int = 0) -> None:
    space.measured(free_bytes, space.begin_measurement(unstored_bytes))


def test_check_passes_before_the_first_measurement() -> None:
    space = DiskSpace(1 << 60)
    space.check(1)
    assert not is_full(space)
    measured(space, 1 << 40)
    with pytest.raises(DiskFull, match=f"disk_reserve_bytes is {1 << 60}"):
        space.check(1)


def test_reserve_is_enforced_to_the_byte() -> None:
    space = DiskSpace(100)
    measured(space, 150)
    space.check(50)
    with pytest.raises(DiskFull, match="disk_reserve_bytes is 100"):
        space.check(51)


def test_free_bytes_is_zero_when_unmeasured_or_exhausted() -> None:
    space = DiskSpace(0)
    assert space.free_bytes == 0
    measured(space, 0)
    assert space.free_bytes == 0
    space.appended(10, SEGMENT_BYTES)
    assert space.free_bytes == 0


def test_appended_bytes_count_until_the_next_measurement() -> None:
    space = DiskSpace(100)
    measured(space, 200)
    space.appended(80, SEGMENT_BYTES)
    assert space.free_bytes == 120
    with pytest.raises(DiskFull):
        space.check(21)
    measured(space, 120)
    space.check(20)


def test_bytes_unwritten_at_a_measurement_still_count() -> None:
    space = DiskSpace(100)
    measured(space, 200)
    space.appended(80, SEGMENT_BYTES)
    measured(space, 200, unstored_bytes=80)
    assert space.free_bytes == 120


def test_bytes_appended_during_a_measurement_still_count() -> None:
    space = DiskSpace(100)
    token = space.begin_measurement(0)
    space.appended(30, SEGMENT_BYTES)
    space.measured(200, token)
    assert space.free_bytes == 170


def test_disk_is_full_when_measured_below_the_reserve() -> None:
    space = DiskSpace(800)
    assert not is_full(space)
    measured(space, 800)
    assert not is_full(space)
    measured(space, 799)
    assert is_full(space)


def test_unwritten_bytes_count_against_the_reserve() -> None:
    space = DiskSpace(800)
    measured(space, 850)
    space.appended(51, SEGMENT_BYTES)
    measured(space, 850, unstored_bytes=51)
    assert is_full(space)


def test_full_disk_recovers_after_several_measurements_with_a_margin() -> None:
    space = DiskSpace(800)
    measured(space, 799)
    for _ in range(2 * RECOVERY_MEASUREMENTS):
        measured(space, 899)  # one byte short of the margin, an eighth of the reserve
    assert is_full(space)
    for free_bytes in [*[900] * (RECOVERY_MEASUREMENTS - 1), 899]:
        measured(space, free_bytes)
    for _ in range(RECOVERY_MEASUREMENTS - 1):
        measured(space, 900)
        assert is_full(space)
    measured(space, 900)
    assert not is_full(space)


def test_disk_stays_full_until_the_rejected_batch_fits() -> None:
    space = DiskSpace(800)
    measured(space, 1000)
    space.mark_full(500)
    space.mark_full(3)
    assert is_full(space)
    for _ in range(RECOVERY_MEASUREMENTS):
        measured(space, 1399)
    assert is_full(space)
    for _ in range(RECOVERY_MEASUREMENTS - 1):
        measured(space, 1400)
    space.mark_full(0)
    for _ in range(RECOVERY_MEASUREMENTS):
        assert is_full(space)
        measured(space, 1400)
    assert not is_full(space)
    space.mark_full(1)  # the earlier rejected size is forgotten
    for _ in range(RECOVERY_MEASUREMENTS):
        measured(space, 901)
    assert not is_full(space)


def test_followers_store_down_to_half_of_the_reserve() -> None:
    space = DiskSpace(100)
    assert space.follower_error() is None, "passes before the first measurement"
    measured(space, 50)
    assert space.follower_error() is None
    with pytest.raises(DiskFull):
        space.check(1)
    space.appended(1, SEGMENT_BYTES)
    assert "49 bytes are free" in str(space.follower_error()), "bytes appended since then count"
    measured(space, 49)
    assert "49 bytes are free" in str(space.follower_error())


def with_inodes(free: int, total: int = 800, reserve_bytes: int = 512 << 20) -> DiskSpace:
    space = DiskSpace(reserve_bytes)
    counted(space, free, total)
    return space


def counted(space: DiskSpace, free: int, total: int = 800, unstored_bytes: int = 0) -> None:
    space.measured(1 << 40, space.begin_measurement(unstored_bytes), Inodes(free, total))


def test_inode_reserve_follows_the_byte_reserve_and_is_capped() -> None:
    assert with_inodes(1, total=10**8).reserve_inodes == 32_768
    assert with_inodes(1, total=150).reserve_inodes == 18
    with_inodes(0, reserve_bytes=0).check(1)


def test_leaders_stop_at_the_inode_reserve_and_followers_at_half() -> None:
    with_inodes(100).check(1)
    with pytest.raises(DiskFull, match=r"99 inodes are free.* reserves 100"):
        with_inodes(99).check(1)
    with pytest.raises(DiskFull, match="10 are needed"):
        with_inodes(109).check(1, inodes=10)
    assert with_inodes(50).follower_error() is None
    assert "49 inodes" in str(with_inodes(49).follower_error())


def test_inodes_for_possible_new_segments_count_until_measured() -> None:
    space = with_inodes(200)
    for size_bytes in (250, 250, 3500):
        space.appended(size_bytes, SEGMENT_BYTES)
    assert space.free_inodes == 192
    counted(space, 196, unstored_bytes=2000)
    assert space.free_inodes == 192
    counted(space, 195)
    assert space.free_inodes == 195


def test_disk_without_inodes_recovers_only_with_a_margin() -> None:
    assert not is_full(with_inodes(100))
    space = with_inodes(99)
    for free in (111, 112):
        assert is_full(space)
        for _ in range(RECOVERY_MEASUREMENTS):
            counted(space, free)
        assert is_full(space) == (free == 111)


@pytest.mark.parametrize(("reserve_bytes", "last_bytes"), [(400, 100), (1 << 40, 16 << 20)])
def test_group_logs_may_use_all_but_the_last_part_of_the_reserve(
    reserve_bytes: int, last_bytes: int
) -> None:
    space = DiskSpace(reserve_bytes)
    assert space.group_log_error() is None
    measured(space, last_bytes)
    assert space.group_log_error() is None
    space.appended(1, SEGMENT_BYTES)
    assert f"may not use the last {last_bytes} bytes of" in str(space.group_log_error())
