"""Compression: bombs, corrupt frames, and data that stays uncompressed."""

import contextlib
import gzip
import random
import struct
import tracemalloc
from collections.abc import Callable

import cramjam
import lz4.frame
import pytest

from ringlog.storage.errors import CorruptBatch, TooLarge
from ringlog.storage.records.compression import (
    CODEC_GZIP,
    CODEC_LZ4,
    CODEC_SNAPPY,
    CODEC_ZSTD,
    MAX_DECOMPRESSED_BYTES,
    decompress,
    try_compress,
)

MIB = 1024 * 1024
TEXT = b"the quick brown fox jumps over the lazy dog. " * 4000
XERIAL = b"\x82SNAPPY\0\0\0\0\1\0\0\0\1"
END_MARK = b"\0\0\0\0"
EMPTY_STORED_BLOCK = struct.pack("<I", 0x80000000)
EMPTY_PACKED_BLOCK = struct.pack("<I", 1) + b"\0"


def frame(data: bytes, *, sized: bool = False, linked: bool = False, summed: bool = False) -> bytes:
    return lz4.frame.compress(data, store_size=sized, block_linked=linked, content_checksum=summed)


def opened(data: bytes, codec: int = CODEC_LZ4, max_bytes: int = MIB) -> bytes:
    return decompress(codec, data, max_bytes=max_bytes)


def raw_snappy(data: bytes) -> bytes:
    return bytes(cramjam.snappy.compress_raw(data))


def framed_snappy(data: bytes) -> bytes:
    blocks = [raw_snappy(data[at : at + 50_000]) for at in range(0, len(data), 50_000)]
    return XERIAL + b"".join(struct.pack(">i", len(block)) + block for block in blocks)


def zstd_frame(data: bytes) -> bytes:
    return bytes(cramjam.zstd.compress(data, 1))


PACKERS = [
    (CODEC_LZ4, frame),
    (CODEC_GZIP, gzip.compress),
    (CODEC_SNAPPY, raw_snappy),
    (CODEC_SNAPPY, framed_snappy),
    (CODEC_ZSTD, zstd_frame),
]


@pytest.mark.parametrize("codec", [CODEC_GZIP, CODEC_SNAPPY, CODEC_LZ4, CODEC_ZSTD])
def test_compression_round_trips(codec: int) -> None:
    packed = try_compress(codec, TEXT)
    assert packed is not None
    assert len(packed) < len(TEXT) // 15
    assert opened(packed, codec) == TEXT


def test_frames_have_independent_blocks_and_no_checksum_or_size() -> None:
    packed = try_compress(CODEC_LZ4, TEXT)
    assert packed is not None
    info = lz4.frame.get_frame_info(packed)
    assert (info["block_linked"], info["content_checksum"], info["content_size"]) == (
        False,
        False,
        0,
    )


def test_random_data_stays_uncompressed() -> None:
    assert try_compress(CODEC_LZ4, random.Random(1).randbytes(5000)) is None
    assert try_compress(CODEC_LZ4, b"") is None


def test_data_that_readers_would_reject_as_a_bomb_stays_uncompressed() -> None:
    assert try_compress(CODEC_LZ4, bytes(MAX_DECOMPRESSED_BYTES)) is not None
    assert try_compress(CODEC_LZ4, bytes(MAX_DECOMPRESSED_BYTES + 1)) is None


@pytest.mark.parametrize("variant", [{}, {"sized": True}, {"linked": True}, {"summed": True}])
@pytest.mark.parametrize("size", [0, 1, 65_535, 65_536, 65_537, 180_000])
def test_frames_with_other_lz4_options_are_decompressed(
    size: int, variant: dict[str, bool]
) -> None:
    assert opened(frame(TEXT[:size], **variant)) == TEXT[:size]


@pytest.mark.parametrize(("codec", "pack"), PACKERS)
@pytest.mark.parametrize("extra", [0, 17])
def test_random_data_spanning_many_slices_is_decompressed(codec, pack, extra) -> None:
    data = random.Random(2).randbytes(2 * MIB + extra)
    assert opened(pack(data), codec, max_bytes=4 * MIB) == data


def test_trailing_bytes_at_a_slice_boundary_are_rejected() -> None:
    packed = frame(random.Random(3).randbytes(3 * 65_536 + 65_509))
    assert len(packed) == 256 * 1024
    assert len(opened(packed)) == 3 * 65_536 + 65_509
    with pytest.raises(CorruptBatch, match="bytes follow"):
        opened(packed + b"\0")


def test_gzip_is_decompressed() -> None:
    assert opened(gzip.compress(TEXT), CODEC_GZIP) == TEXT
    assert opened(gzip.compress(b"", mtime=0), CODEC_GZIP) == b""


@pytest.mark.parametrize(("codec", "pack"), PACKERS)
def test_truncated_or_extended_data_is_rejected(codec, pack) -> None:
    packed = pack(TEXT[:1000])
    for damaged in [packed + b"\0", packed * 2, *(packed[:n] for n in range(len(packed)))]:
        if damaged != XERIAL:  # A header without blocks is a valid, empty frame.
            with pytest.raises(CorruptBatch):
                opened(damaged, codec)


def test_snappy_block_cannot_exceed_its_declared_size() -> None:
    with pytest.raises(CorruptBatch, match="snappy frame is damaged"):
        opened(b"\x01" + raw_snappy(bytes(100))[1:], CODEC_SNAPPY)


def test_zstd_window_is_limited_to_that_of_the_highest_level() -> None:
    def with_window(log: int) -> bytes:
        return b"\x28\xb5\x2f\xfd\0" + bytes([log - 10 << 3]) + b"\x09\0\0x"

    assert opened(with_window(27), CODEC_ZSTD) == b"x"
    with pytest.raises(CorruptBatch, match="too much memory"):
        opened(with_window(28), CODEC_ZSTD)


@pytest.mark.parametrize(("codec", "pack"), PACKERS)
def test_size_limit_is_inclusive(codec: int, pack: Callable[[bytes], bytes]) -> None:
    packed = pack(TEXT)
    assert opened(packed, codec, max_bytes=len(TEXT)) == TEXT
    with pytest.raises(TooLarge, match=f"more than the {len(TEXT) - 1} bytes"):
        opened(packed, codec, max_bytes=len(TEXT) - 1)


@pytest.mark.parametrize(("codec", "pack"), PACKERS)
@pytest.mark.own_process
def test_bomb_uses_no_more_memory_than_the_limit(
    codec: int, pack: Callable[[bytes], bytes]
) -> None:
    bomb = pack(bytes(50 * MIB))
    tracemalloc.start()
    try:
        with pytest.raises(TooLarge):
            opened(bomb, codec, max_bytes=2 * MIB)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 8 * MIB


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (frame(b"a") + frame(b"b"), "bytes follow"),
        (frame(b"a") + b"\0", "bytes follow"),
        (frame(TEXT) + bytes(1_000_000), "bytes follow"),
        (b"\x50\x2a\x4d\x18\x01\0\0\0x" + frame(b"a"), "does not start with an lz4 frame"),
        (b"\x02\x21\x4c\x18" + bytes(20), "does not start with an lz4 frame"),
        (TEXT, "does not start with an lz4 frame"),
        (b"", "does not start with an lz4 frame"),
        (frame(TEXT)[:4], "truncated"),
        (frame(TEXT)[:4] + b"\x61" + bytes(20), "dictionary"),
        (frame(TEXT)[:7] + EMPTY_STORED_BLOCK * 3, "truncated"),
    ],
)
def test_anything_but_one_complete_frame_is_rejected(data: bytes, text: str) -> None:
    with pytest.raises(CorruptBatch, match=text):
        opened(data)


@pytest.mark.parametrize("block", [EMPTY_STORED_BLOCK, EMPTY_PACKED_BLOCK])
def test_decompressing_a_million_empty_blocks_terminates(block: bytes) -> None:
    data = frame(b"")[:7] + block * 1_000_000
    assert opened(data + END_MARK) == b""
    with pytest.raises(CorruptBatch, match="truncated"):
        opened(data)


def stating(content_size: int) -> bytes:
    """Return a frame of 1,000 bytes that declares another size and has a valid header checksum."""
    packed = bytearray(frame(TEXT[:1000], sized=True))
    packed[6:14] = struct.pack("<Q", content_size)
    for packed[14] in range(256):
        with contextlib.suppress(RuntimeError):
            lz4.frame.get_frame_info(bytes(packed))
            return bytes(packed)
    raise AssertionError("no header checksum fits")


@pytest.mark.parametrize("stated", [1, 999, 1001, MIB])
def test_wrong_content_size_is_rejected(stated: int) -> None:
    with pytest.raises(CorruptBatch, match="frameSize_wrong"):
        opened(stating(stated))


def test_correct_or_zero_content_size_is_accepted() -> None:
    assert opened(stating(1000)) == opened(stating(0)) == TEXT[:1000]


def test_content_size_over_the_limit_is_rejected_before_decompressing() -> None:
    with pytest.raises(TooLarge):
        opened(stating(2**63))


def test_frame_that_makes_no_progress_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    class Stuck:
        eof = False
        needs_input = False
        unused_data = None

        def decompress(self, data: bytes, max_length: int) -> bytes:
            return b""

    monkeypatch.setattr(lz4.frame, "LZ4FrameDecompressor", Stuck)
    with pytest.raises(CorruptBatch, match="no progress"):
        opened(frame(TEXT))


@pytest.mark.parametrize("tail", [b"\0", gzip.compress(b"more", mtime=0)])
def test_trailing_bytes_after_a_gzip_member_are_rejected(tail: bytes) -> None:
    with pytest.raises(CorruptBatch, match="bytes follow"):
        opened(gzip.compress(TEXT) + tail, CODEC_GZIP)
