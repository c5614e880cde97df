"""Range digests depend only on the batches, not on read sizes or segment boundaries."""

import pytest
from crc32c import crc32c

from ringlog.storage.integrity.digest import RangeDigest
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.faults.crash.log_harness import Harness, read_all


@pytest.fixture
def harness() -> Harness:
    """Return a log with several segments."""
    harness = Harness(SimulatedDisk())
    harness.start()
    for _ in range(12):
        harness.append(2, None, 1, padding=90)
    harness.flush()
    return harness


def digest(harness: Harness, max_bytes: int, begin: int = 0) -> RangeDigest:
    """Return the digest of the log from `begin` on, read in chunks."""
    found, log = RangeDigest(Offset(begin)), harness.log
    while found.next_offset < log.end.offset:
        plan = log.plan_read(found.next_offset, max_bytes, end=log.end.offset, from_base=True)
        assert plan is not None
        assert found.add(plan)
    return found


@pytest.mark.parametrize("max_bytes", [1, 500, 1 << 20])
def test_digest_is_independent_of_read_size_and_segments(harness: Harness, max_bytes: int) -> None:
    assert len(list(harness.log._segments)) > 2
    data = read_all(harness.log, Offset(0))
    found = digest(harness, max_bytes)
    assert (found.size_bytes, found.crc) == (len(data), crc32c(data))


def test_range_starting_inside_a_batch_includes_the_whole_batch(harness: Harness) -> None:
    assert digest(harness, 500, 3).crc == digest(harness, 500, 2).crc
    assert digest(harness, 500, 4).crc != digest(harness, 500, 2).crc


def test_stale_plan_adds_nothing(harness: Harness) -> None:
    found, log = RangeDigest(Offset(0)), harness.log
    plan = log.plan_read(Offset(0), 500, end=log.end.offset)
    assert plan is not None
    harness.move_log_start(log.end.offset)
    assert found.add(plan) is None
    assert (found.next_offset, found.size_bytes, found.crc) == (0, 0, 0)
