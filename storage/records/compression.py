"""LZ4 compression, and LZ4 and gzip decompression with limits against compression bombs.

Decompression counts the bytes that it actually produces and never trusts a size declared by the
input. It stops at `decompressed_limit_bytes`, and works in slices so that it needs only a few MiB
beyond the output. The ratio limit applies only above `RATIO_FREE_BYTES`, since a small batch of
identical records can legitimately compress very well.

The codec numbers are Kafka's, and LZ4 uses frame format 1.6. Blocks are independent because Java
readers reject linked blocks. There is no content checksum because the batch has its own CRC.
"""

import zlib

import lz4.frame

from ringlog.storage.errors import CodecMissing, CorruptBatch, TooLarge
from ringlog.storage.types import Buffer

CODEC_NONE = 0
CODEC_GZIP = 1
CODEC_SNAPPY = 2
CODEC_LZ4 = 3
CODEC_ZSTD = 4
CODEC_NAMES = ("none", "gzip", "snappy", "lz4", "zstd")

DEFAULT_MAX_DECOMPRESSED_BYTES = 64 * 1024 * 1024
DEFAULT_MAX_RATIO = 100
RATIO_FREE_BYTES = 4 * 1024 * 1024

_SLICE_BYTES = 256 * 1024
_MAX_OUTPUT_SLICE_BYTES = 1024 * 1024
_LZ4_MAGIC = b"\x04\x22\x4d\x18"
_LZ4_FLAG_CONTENT_SIZE = 0x08
_LZ4_FLAG_DICTIONARY = 0x01
_GZIP_WBITS = 31


def decompressed_limit_bytes(compressed_bytes: int, max_bytes: int, max_ratio: int) -> int:
    """Return the maximum allowed decompressed size for `compressed_bytes` of input."""
    return min(max_bytes, max(RATIO_FREE_BYTES, max_ratio * compressed_bytes))


def try_compress(data: bytes) -> bytes | None:
    """Compress `data` into one LZ4 frame, or return None if it should stay uncompressed.

    The result is None if the frame is not smaller than `data`, or if `decompress` would reject it
    with the default limits.
    """
    frame: bytes = lz4.frame.compress(
        data, block_linked=False, content_checksum=False, store_size=False
    )
    if len(frame) >= len(data):
        return None
    limit = decompressed_limit_bytes(len(frame), DEFAULT_MAX_DECOMPRESSED_BYTES, DEFAULT_MAX_RATIO)
    return frame if len(data) <= limit else None


def decompress(codec: int, data: Buffer, *, max_bytes: int, max_ratio: int) -> bytes:
    """Decompress `data`, which must be exactly one frame.

    Args:
        codec: A codec number other than `CODEC_NONE`.
        data: The compressed records.
        max_bytes: The maximum output size.
        max_ratio: The maximum ratio of output to input size, for output above `RATIO_FREE_BYTES`.

    Raises:
        CodecMissing: The codec is snappy, zstd or unknown.
        TooLarge: The output exceeds a limit. Decompression stops at that point.
        CorruptBatch: The frame is corrupt, truncated or followed by more data.
    """
    limit = decompressed_limit_bytes(len(data), max_bytes, max_ratio)
    if codec == CODEC_LZ4:
        return _decompress_lz4(bytes(data), limit)
    if codec == CODEC_GZIP:
        return _decompress_gzip(data, limit)
    name = CODEC_NAMES[codec] if 0 <= codec < len(CODEC_NAMES) else f"codec number {codec}"
    raise CodecMissing(
        f"the batch is compressed with {name}, which ringlog cannot decompress",
        hint="produce with compression='lz4' or without compression; clients that support "
        f"{name} can still read the stored batch",
    )


def _decompress_lz4(data: bytes, limit: int) -> bytes:
    _check_lz4_header(data, limit)
    frame = lz4.frame.LZ4FrameDecompressor()
    chunks: list[bytes] = []
    total = 0
    position = 0
    while not frame.eof:
        piece = b""
        if frame.needs_input:
            piece = data[position : position + _SLICE_BYTES]
            position += len(piece)
            if not piece:
                raise CorruptBatch("the lz4 frame is truncated")
        max_output = min(limit - total + 1, _MAX_OUTPUT_SLICE_BYTES)
        try:
            chunk = frame.decompress(piece, max_length=max_output)
        except RuntimeError as error:
            raise CorruptBatch(f"the lz4 frame is damaged: {error}") from error
        if not chunk and not piece:
            raise CorruptBatch("decompression of the lz4 frame makes no progress")
        total += len(chunk)
        if total > limit:
            raise _bomb("lz4", len(data), limit)
        chunks.append(chunk)
    if frame.unused_data or position < len(data):
        raise CorruptBatch(
            "extra bytes follow the lz4 frame; a batch must contain exactly one frame"
        )
    return chunks[0] if len(chunks) == 1 else b"".join(chunks)


def _check_lz4_header(data: bytes, limit: int) -> None:
    """Reject skippable frames, dictionaries and excessive sizes, which the library accepts."""
    if data[:4] != _LZ4_MAGIC:
        raise CorruptBatch("the records section does not start with an lz4 frame")
    flags = data[4] if len(data) > 4 else 0
    if flags & _LZ4_FLAG_DICTIONARY:
        raise CorruptBatch("the lz4 frame requires a dictionary, which is not supported")
    if flags & _LZ4_FLAG_CONTENT_SIZE and int.from_bytes(data[6:14], "little") > limit:
        raise _bomb("lz4", len(data), limit)


def _decompress_gzip(data: Buffer, limit: int) -> bytes:
    stream = zlib.decompressobj(_GZIP_WBITS)
    try:
        opened = stream.decompress(data, limit + 1)
    except zlib.error as error:
        raise CorruptBatch(f"the gzip member is damaged: {error}") from error
    if len(opened) > limit:
        raise _bomb("gzip", len(data), limit)
    if not stream.eof:
        raise CorruptBatch("the gzip member is truncated")
    if stream.unused_data:
        raise CorruptBatch(
            "extra bytes follow the gzip member; a batch must contain exactly one member"
        )
    return opened


def _bomb(name: str, compressed_bytes: int, limit: int) -> TooLarge:
    return TooLarge(
        f"{compressed_bytes} bytes of {name} decompress to more than the {limit} bytes allowed",
        hint="the producer must send smaller or uncompressed batches; seek past this batch "
        "to skip it",
    )
