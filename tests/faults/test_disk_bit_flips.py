"""A bit flips in a replica's flushed data."""

import tracemalloc

import pytest

from ringlog.client.errors import PartitionDamaged
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.types import Offset
from tests.faults.brokers import FIRST, LAST, Brokers, served
from tests.unit.broker.core_bench import Bench, batch

PLACES = {
    "base offset": 7, "length": 8, "leader epoch": 15, "CRC": 17, "count of records": 60,
    "value": 5_000,
}  # fmt: skip


@pytest.mark.parametrize("path", [FIRST, LAST])
@pytest.mark.parametrize("place", PLACES)
def test_flipped_bit_is_repaired_and_never_served(path: str, place: str) -> None:
    brokers = Brokers()
    brokers.kill(3)
    brokers.flip(3, path, PLACES[place])
    brokers.restart_as_leader(3)
    is_closed = path == FIRST
    assert (brokers.repaired_segments(3), brokers.discarded_replicas(3)) == (
        is_closed,
        not is_closed,
    )
    assert brokers.flushed_file(3, path) == brokers.flushed_file(1, path)


@pytest.mark.own_process
def test_corrupt_length_field_causes_no_large_allocation() -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch(b"x" * 1_000))
    path = f"t-0/{segment_name(Offset(0))}"
    for bit in range(4, 7):
        disk = bench.crashed().disk
        data = disk.durable_bytes(path)
        assert data is not None
        disk.damage(path, 8, bytes([data[8] ^ (1 << bit)]))
        tracemalloc.start()
        try:
            with pytest.raises(PartitionDamaged):
                served(Bench(disk, life=9))
            assert tracemalloc.get_traced_memory()[1] < 16 << 20
        finally:
            tracemalloc.stop()
