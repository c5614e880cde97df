"""Split a byte stream into records at a delimiter, using bounded memory.

No bytes are changed: joining the records with the delimiter reproduces the input, apart from a
final delimiter. At most one chunk and one record of `max_record_bytes` are held in memory.
"""

from collections.abc import Callable, Iterator
from typing import BinaryIO

from ringlog.client.errors import RecordTooLarge

CHUNK_BYTES = 1 << 20


def records_of(
    stream: BinaryIO,
    delimiter: bytes,
    max_record_bytes: int,
    on_read: Callable[[int], object],
) -> Iterator[bytes]:
    """Yield the records in `stream`. The last record does not need a trailing delimiter.

    `on_read` is called with the size in bytes of each chunk that is read.

    Raises:
        RecordTooLarge: No delimiter was found within `max_record_bytes`.
    """
    rest = bytearray()
    number = 0
    while chunk := _read_some(stream):
        # Search only the new bytes, so that a long record in many chunks takes linear time.
        search_start = max(0, len(rest) - len(delimiter) + 1)
        on_read(len(chunk))
        rest += chunk
        if rest.find(delimiter, search_start) >= 0:
            pieces = bytes(rest).split(delimiter)
            rest = bytearray(pieces.pop())
            number += len(pieces)
            yield from pieces
        if len(rest) > max_record_bytes:
            raise RecordTooLarge(
                f"record {number + 1} of the input is longer than {max_record_bytes} bytes",
                hint="set --delimiter to the text that separates your records",
            )
    if rest:
        yield bytes(rest)


def _read_some(stream: BinaryIO) -> bytes:
    # `read1` returns whatever a pipe has available, so a slow writer's lines are sent promptly.
    read1 = getattr(stream, "read1", None)
    data = stream.read(CHUNK_BYTES) if read1 is None else read1(CHUNK_BYTES)
    return bytes(data)
