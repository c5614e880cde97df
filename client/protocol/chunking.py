"""Splitting of a list of request entries into chunks that any broker accepts.

The entries keep their order, and each is in exactly one chunk. The caller must keep a single entry
below the chunk size.
"""

from collections.abc import Iterator, Sequence

from ringlog.client.protocol.struct import Message, encode

CHUNK_BYTES = 60_000
"""The maximum size of a chunk.

It leaves space for the rest of the request within 64 KiB, the lowest `max_message_bytes` that a
broker can have. It also limits how long one request occupies a coordinator.
"""


def size_of(row: Message) -> int:
    """Return the encoded size of a request entry in bytes."""
    return len(encode(row))


def chunk_slices(rows: Sequence[Message]) -> Iterator[slice]:
    """Yield one slice of `rows` for each request."""
    start = size_bytes = 0
    for index, row in enumerate(rows):
        row_bytes = size_of(row)
        if index > start and size_bytes + row_bytes > CHUNK_BYTES:
            yield slice(start, index)
            start, size_bytes = index, 0
        size_bytes += row_bytes
    if rows:
        yield slice(start, len(rows))
