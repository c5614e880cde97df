"""Zigzag varints, as used in Kafka records and protobuf.

Zigzag encoding maps 0, -1, 1, -2 to 0, 1, 2, 3. The result is written in groups of 7 bits, least
significant first, with the top bit set in every byte but the last.

Decoding reads at most 5 bytes for a 32-bit integer or 10 for a 64-bit one, and rejects values that
exceed that width.
"""

from ringlog.storage.errors import CorruptBatch

MAX_VARINT32_BYTES = 5
MAX_VARINT64_BYTES = 10

_WIDTH_BITS = {MAX_VARINT32_BYTES: 32, MAX_VARINT64_BYTES: 64}


def encode_varint(value: int) -> bytes:
    """Encode a signed integer of at most 64 bits."""
    raw = (value << 1) ^ (value >> 63)
    if raw < 0x80:
        return bytes((raw,))
    out = bytearray()
    while raw > 0x7F:
        out.append(raw & 0x7F | 0x80)
        raw >>= 7
    out.append(raw)
    return bytes(out)


VARINTS = (
    *(bytes((2 * value,)) for value in range(64)),
    *(bytes((2 * value & 0x7F | 0x80, value >> 6)) for value in range(64, 8192)),
)
"""Precomputed encodings of 0 to 8191, which fit in two bytes and cover most lengths and deltas."""


def read_raw_varint(data: bytes, position: int, max_bytes: int) -> tuple[int, int]:
    """Read the varint at `position` without undoing the zigzag encoding.

    Args:
        data: The buffer to read from.
        position: The position of the varint's first byte.
        max_bytes: `MAX_VARINT32_BYTES` or `MAX_VARINT64_BYTES`.

    Returns:
        The unsigned value and the position after the varint.

    Raises:
        CorruptBatch: The varint is longer than `max_bytes`, or its value is too large.
        IndexError: `data` ends within the varint. Callers catch this once instead of checking
            bounds for every integer.
    """
    raw = 0
    for shift in range(0, 7 * max_bytes, 7):
        byte = data[position]
        position += 1
        raw |= (byte & 0x7F) << shift
        if byte < 0x80:
            if raw >> _WIDTH_BITS[max_bytes]:
                raise CorruptBatch(f"a varint is wider than {_WIDTH_BITS[max_bytes]} bits")
            return raw, position
    raise CorruptBatch(f"a varint is longer than {max_bytes} bytes")
