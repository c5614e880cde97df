"""D8: good blocks stand where others belong: written to a wrong place, or of yesterday."""

from collections.abc import Callable

import pytest

from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from tests.faults.brokers import FIRST, LAST, VALUES, Brokers, served
from tests.unit.broker.core_bench import NOW_MS

BLOCK_BYTES = 4_096


def another_batch(segment: bytes) -> bytes:
    """The second batch of the segment in the place of the first."""
    size = read_header(segment).size_bytes
    return segment[size : 2 * size]


def a_twin(segment: bytes) -> bytes:
    """The same offset, epoch and size, a good CRC, and another value."""
    header = read_header(segment)
    return encode_batch(
        [b"!" * len(VALUES[0])],
        timestamps=NOW_MS,
        base_offset=header.base_offset,
        leader_epoch=header.leader_epoch,
    )


def yesterdays_block(segment: bytes) -> bytes:
    """The first block as it was before anything was written to it."""
    return bytes(BLOCK_BYTES)


def a_block_of_elsewhere(segment: bytes) -> bytes:
    """A block inside the first value comes from inside the second."""
    size = read_header(segment).size_bytes
    return segment[:BLOCK_BYTES] + segment[size + BLOCK_BYTES : size + 2 * BLOCK_BYTES]


@pytest.mark.parametrize("wrong", [another_batch, a_twin, yesterdays_block, a_block_of_elsewhere])
def test_d08_a_wrong_block_is_found_and_never_served(wrong: Callable[[bytes], bytes]) -> None:
    brokers = Brokers()
    brokers.kill(3)
    good = brokers.file(3, FIRST)
    brokers.write(3, FIRST, 0, wrong(good))
    assert brokers.file(3, FIRST) != good
    assert len(brokers.file(3, FIRST)) == len(good)
    brokers.come_back(3)
    assert (brokers.mended(3), brokers.renewed(3)) == (1, 0)
    assert brokers.file_now(3, FIRST) == good


def test_d08_a_wrong_block_in_the_last_segment_is_found_after_a_crash() -> None:
    """The durable mark tells what it held."""
    brokers = Brokers()
    brokers.kill(3)
    good = brokers.file(3, LAST)
    brokers.write(3, LAST, 0, a_twin(good))
    brokers.come_back(3)
    assert brokers.renewed(3) == 1


def misdirect(brokers: Brokers, number: int) -> None:
    """A running broker has read and served a closed segment; then its disk puts a twin there."""
    assert served(brokers.bench(number)) == VALUES
    good = brokers.file_now(number, FIRST)
    brokers.bench(number).disk.damage(FIRST, 0, a_twin(good))
    assert served(brokers.bench(number)) != VALUES, "batches do not say whose they are"


def test_d08_a_wrong_block_of_a_running_leader_is_copied_to_nobody() -> None:
    brokers = Brokers()
    misdirect(brokers, 1)
    brokers.refetch(2)
    brokers.until(lambda: brokers.mended(1) == 1)  # it has seen what it was about to send
    brokers.until(lambda: all(brokers.is_whole(n) for n in (1, 2, 3)))
    assert [brokers.renewed(n) for n in (1, 2, 3)] == [0, 1, 0]
    for number in (1, 2, 3):
        brokers.until(lambda number=number: brokers.leads(number))  # type: ignore[misc]  # bound now
        assert served(brokers.bench(number)) == VALUES
