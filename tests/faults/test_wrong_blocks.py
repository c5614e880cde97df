"""Misdirected and lost writes: a disk block holds intact data that is not the right data."""

from collections.abc import Callable

import pytest

from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from tests.faults.brokers import FIRST, LAST, VALUES, Brokers, served
from tests.unit.broker.core_bench import NOW_MS

BLOCK_BYTES = 4_096


def another_batch(segment: bytes) -> bytes:
    """Return the segment's second batch, to be written over the first."""
    size = read_header(segment).size_bytes
    return segment[size : 2 * size]


def lookalike_batch(segment: bytes) -> bytes:
    """Return a valid batch with the first batch's offset, epoch and size, but another value."""
    header = read_header(segment)
    return encode_batch(
        [b"!" * len(VALUES[0])],
        timestamps=NOW_MS,
        base_offset=header.base_offset,
        leader_epoch=header.leader_epoch,
    )


def stale_block(segment: bytes) -> bytes:
    """Return the first block as it was before any write."""
    return bytes(BLOCK_BYTES)


def misplaced_block(segment: bytes) -> bytes:
    """Return the segment's start, with a block of the first value taken from the second value."""
    size = read_header(segment).size_bytes
    return segment[:BLOCK_BYTES] + segment[size + BLOCK_BYTES : size + 2 * BLOCK_BYTES]


@pytest.mark.parametrize("wrong", [another_batch, lookalike_batch, stale_block, misplaced_block])
def test_wrong_block_is_repaired_and_never_served(wrong: Callable[[bytes], bytes]) -> None:
    brokers = Brokers()
    brokers.kill(3)
    good = brokers.file(3, FIRST)
    brokers.write(3, FIRST, 0, wrong(good))
    assert brokers.file(3, FIRST) != good
    assert len(brokers.file(3, FIRST)) == len(good)
    brokers.restart_as_leader(3)
    assert (brokers.repaired_segments(3), brokers.discarded_replicas(3)) == (1, 0)
    assert brokers.flushed_file(3, FIRST) == good


def test_wrong_block_in_the_active_segment_is_detected_after_a_crash() -> None:
    """The checksum in the durable mark reveals the change."""
    brokers = Brokers()
    brokers.kill(3)
    good = brokers.file(3, LAST)
    brokers.write(3, LAST, 0, lookalike_batch(good))
    brokers.restart_as_leader(3)
    assert brokers.discarded_replicas(3) == 1


def misdirect(brokers: Brokers, number: int) -> None:
    """Replace a batch in a closed segment that a running broker has already served."""
    assert served(brokers.bench(number)) == VALUES
    good = brokers.flushed_file(number, FIRST)
    brokers.bench(number).disk.damage(FIRST, 0, lookalike_batch(good))
    assert served(brokers.bench(number)) != VALUES, "batches do not say whose they are"


def test_wrong_block_on_a_running_leader_is_not_replicated() -> None:
    brokers = Brokers()
    misdirect(brokers, 1)
    brokers.refetch(2)
    brokers.until(
        lambda: brokers.repaired_segments(1) == 1
    )  # detected before it was sent to the follower
    brokers.until(lambda: all(brokers.is_caught_up(n) for n in (1, 2, 3)))
    assert [brokers.discarded_replicas(n) for n in (1, 2, 3)] == [0, 1, 0]
    for number in (1, 2, 3):
        brokers.until(lambda number=number: brokers.try_to_lead(number))
        assert served(brokers.bench(number)) == VALUES
