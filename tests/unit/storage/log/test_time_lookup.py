"""Finding the first record at or after a timestamp."""

import crc32c
import pytest

from ringlog.storage.errors import DamagedLog
from ringlog.storage.log.config import LogConfig
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.types import LeaderEpoch, Offset
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.faults.crash.log_harness import NAME, Harness

CONFIG = LogConfig(segment_size_bytes=400, index_interval_bytes=1, retention_ms=-1)


def with_times(*times: int) -> Harness:
    harness = Harness(SimulatedDisk(), CONFIG)
    harness.start()
    for time_ms in times:
        harness.append(1, None, time_ms, 20)
    harness.flush()
    return harness


def look_up(harness: Harness, time_ms: int, end: int | None = None) -> tuple[int, int] | None:
    bound = harness.log.end.offset if end is None else end
    return harness.log.offset_for_timestamp(time_ms, end=Offset(bound))


def test_search_returns_the_matching_record_with_the_lowest_offset() -> None:
    harness = with_times(5, 9, 3, 7, 9, 20, 1, 30, 2, 2, 2)
    assert look_up(harness, 0) == (0, 5)
    assert look_up(harness, 6) == (1, 9)
    assert look_up(harness, 9) == (1, 9)
    assert look_up(harness, 10) == (5, 20)
    assert look_up(harness, 21) == (7, 30)
    assert look_up(harness, 31) is None


def test_search_is_limited_to_the_readable_offsets() -> None:
    harness = with_times(5, 9, 3, 7, 9, 20)
    harness.move_log_start(Offset(2))
    harness.flush()
    assert look_up(harness, 6) == (3, 7)
    assert look_up(harness, 8, end=4) is None
    assert look_up(harness, 8, end=5) == (4, 9)
    assert look_up(with_times(), 0) is None


def test_search_finds_a_record_inside_a_batch() -> None:
    harness = Harness(SimulatedDisk(), CONFIG)
    harness.start()
    harness.append_own()
    payload = encode_batch([b"a", b"b", b"c"], timestamps=[1, 8, 4], compression="lz4")
    harness.log.append(payload, read_header(payload), leader_epoch=LeaderEpoch(1), now_ms=0)
    harness.flush()
    assert look_up(harness, 2) == (1, 8)
    harness.log.move_log_start(Offset(2))
    assert look_up(harness, 2) == (2, 4)


def test_batch_with_an_overstated_max_timestamp_is_skipped() -> None:
    harness = Harness(SimulatedDisk(), CONFIG)
    harness.start()
    harness.append_own()
    lying = bytearray(encode_batch([b"a"], timestamps=1))
    lying[35:43] = (500).to_bytes(8, "big")
    lying[17:21] = crc32c.crc32c(bytes(lying[21:])).to_bytes(4, "big")
    header = read_header(lying)
    assert header.max_timestamp == 500
    harness.log.append(bytes(lying), header, leader_epoch=LeaderEpoch(1), now_ms=0)
    harness.flush()
    assert look_up(harness, 100) is None
    honest = encode_batch([b"b"], timestamps=120)
    harness.log.append(honest, read_header(honest), leader_epoch=LeaderEpoch(1), now_ms=0)
    harness.flush()
    assert look_up(harness, 100) == (1, 120)


def test_search_reports_damage() -> None:
    harness = with_times(1, 2, 3)
    harness.disk.damage(f"{NAME}/{segment_name(Offset(0))}", 30, b"\xff")
    with pytest.raises(DamagedLog):
        look_up(harness, 1)


def test_record_before_damage_is_found_without_an_index() -> None:
    harness = with_times(*range(1, 9))
    harness.restart_cleanly()
    segment = f"{NAME}/{segment_name(Offset(0))}"
    harness.disk.damage(segment.replace(".log", ".index"), 0, b"!" * 20)
    harness.disk.damage(segment, 150, b"!")
    assert look_up(harness, 1) == (0, 1)
    with pytest.raises(DamagedLog):
        look_up(harness, 3)


def test_batch_that_cannot_be_decompressed_yields_its_first_offset() -> None:
    harness = with_times(1, 2)
    payload = bytearray(encode_batch([b"a", b"b"], timestamps=[7, 9]))
    payload[22] |= 2  # Snappy, which starts with the decompressed size: here 256 MiB.
    payload[61:66] = b"\x80\x80\x80\x80\x01"
    payload[17:21] = crc32c.crc32c(payload[21:]).to_bytes(4, "big")
    batch = bytes(payload)
    harness.log.append(batch, read_header(batch), leader_epoch=LeaderEpoch(1), now_ms=0)
    harness.flush()
    assert look_up(harness, 8) == (2, 9)
    harness.move_log_start(Offset(3))
    assert look_up(harness, 8) == (3, 9)
    assert look_up(harness, 10) is None
