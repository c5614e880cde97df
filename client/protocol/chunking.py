"""Many rows in as many requests as it takes.

Owns how much of what an application did, or holds, goes in one request. Must not know what rows
say.

Invariants:
    PN1 Every broker takes a portion, whatever its settings; one row alone is within that.
    PN2 Rows keep their order, and each is in one portion.
"""

from collections.abc import Iterator, Sequence

from ringlog.client.protocol.struct import Message, encode

PORTION_BYTES = 60_000
"""With what else a request says it stays below 64 KiB, the lowest `max_message_bytes` of brokers.
So it takes a coordinator no longer than others can wait."""


def size_of(row: Message) -> int:
    """Bytes of a row in a request."""
    return len(encode(row))


def portions(rows: Sequence[Message]) -> Iterator[slice]:
    """Where `rows` are cut: a request for each part."""
    start = size_bytes = 0
    for place, row in enumerate(rows):
        row_bytes = size_of(row)
        if place > start and size_bytes + row_bytes > PORTION_BYTES:
            yield slice(start, place)
            start, size_bytes = place, 0
        size_bytes += row_bytes
    if rows:
        yield slice(start, len(rows))
