"""Split a byte stream into records at a delimiter, using bounded memory.

`lists_of` changes no bytes: joining the records with the delimiter reproduces the input, apart
from a final delimiter. At most one chunk and one record of `max_record_bytes` are held in memory.
`as_utf8` prepares the chunks of a text file for splitting.
"""

import codecs
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import BinaryIO

from ringlog.client.errors import InvalidArgument, RecordTooLarge

Line = tuple[int, bytes]
"""A line's number, starting at 1, and its bytes."""

CHUNK_BYTES = 1 << 20
BLOCK_ROWS = 512
SMALL_BYTES = 1 << 20
"""A line up to this size is parsed without asking for the broker's limit."""
MAX_RECORD_BYTES = 64 << 20
ENCODING_HINT = "give its encoding, such as --encoding cp1252"


def line_error(number: int, problem: str, hint: str, unit: str = "line") -> InvalidArgument:
    """Return the error for an invalid line."""
    return InvalidArgument(f"{unit} {number} of the input {problem}", hint=hint)


def listed(names: Iterable[str]) -> str:
    """Quote the first names for a message."""
    return ", ".join(repr(name[:40]) for name in islice(names, 20)) or "none"


def chunks_of(stream: BinaryIO, on_read: Callable[[int], object]) -> Iterator[bytes]:
    """Yield the bytes of `stream` as they arrive, and call `on_read` with each chunk's size."""
    # `read1` returns whatever a pipe has available, so a slow writer's lines are sent promptly.
    read = getattr(stream, "read1", stream.read)
    while chunk := read(CHUNK_BYTES):
        on_read(len(chunk))
        yield chunk


def lists_of(
    chunks: Iterable[bytes],
    delimiter: bytes,
    max_record_bytes: int,
    is_complete: Callable[[bytes], bool] = bool,
) -> Iterator[tuple[range, list[bytes]]]:
    """Yield the records in `chunks` as they arrive, in lists, each after the range of its numbers.

    Bytes after the last delimiter are a record if `is_complete` says so.

    Raises:
        RecordTooLarge: No delimiter was found within `max_record_bytes`.
    """
    rest = bytearray()
    number = 0
    for chunk in chunks:
        # Search only the new bytes, so that a long record in many chunks takes linear time.
        search_start = max(0, len(rest) - len(delimiter) + 1)
        rest += chunk
        if rest.find(delimiter, search_start) >= 0:
            pieces = bytes(rest).split(delimiter)
            rest = bytearray(pieces.pop())
            for start in range(0, len(pieces), BLOCK_ROWS):
                records = pieces[start : start + BLOCK_ROWS]
                yield range(number + 1, number + len(records) + 1), records
                number += len(records)
        if len(rest) > max_record_bytes:
            raise RecordTooLarge(
                f"record {number + 1} of the input is longer than {max_record_bytes} bytes",
                hint="set --delimiter to the text that separates your records",
            )
    if rest and is_complete(last := bytes(rest)):
        yield range(number + 1, number + 2), [last]


def plain_text(lines: Sequence[bytes]) -> str | None:
    """Join lines, or return None if one is large, has a BOM or is not UTF-8."""
    if max(map(len, lines)) >= SMALL_BYTES:
        return None
    try:
        text = b"\n".join(lines).decode()
    except UnicodeDecodeError:
        return None
    return None if "\ufeff" in text else text


def without_hole(chunks: Iterator[bytes]) -> tuple[bool, Iterator[bytes]]:
    """Return whether the input starts with NULs that are no part of its text, and the rest.

    After `copytruncate`, they fill a file up to where its writer goes on.
    """
    head = next(chunks, b"")
    if not head.startswith(bytes(4)):  # UTF-32 starts with at most three
        return False, chain([head], chunks)
    stripped = (chunk.lstrip(b"\0") for chunk in chain([head], chunks))
    return True, chain([next(filter(None, stripped), b"")], chunks)


def as_utf8(chunks: Iterator[bytes], encoding: str | None, delimiter: bytes) -> Iterator[bytes]:
    """Convert text to UTF-8. Without an `encoding`, detect UTF-8, UTF-16 or UTF-32.

    Bytes that are invalid in the encoding stay invalid, so that the caller can name their line.
    """
    head = b""
    while len(head) < 4 and delimiter not in head and (more := next(chunks, b"")):
        head += more
    # NUL bytes reveal UTF-16 without a BOM, unless they are the delimiter.
    encoding = encoding or json.detect_encoding(head[:4].replace(delimiter, b" " * len(delimiter)))
    decoder = codecs.getincrementaldecoder(encoding)("surrogateescape")
    # In UTF-8 they stay as they are. Those of another encoding could then form valid UTF-8.
    errors = "surrogateescape" if "utf-8" in codecs.lookup(encoding).name else "surrogatepass"
    try:
        for chunk in chain([head], chunks):
            yield decoder.decode(chunk).encode(errors=errors)
        yield decoder.decode(b"", final=True).encode(errors=errors)
    except UnicodeError as error:
        raise InvalidArgument(
            f"the input is not valid {encoding}: {getattr(error, 'reason', error)}",
            hint=f"check that the file is complete, or {ENCODING_HINT}",
        ) from None


def with_lf_endings(utf8: Iterator[bytes]) -> Iterator[bytes]:
    """Replace CR with LF if lines end with a CR alone, as in some exports on macOS."""
    ending, utf8 = line_ending(utf8)
    return (chunk.replace(b"\r", b"\n") for chunk in utf8) if ending == b"\r" else utf8


def line_ending(utf8: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Return CR if the first lines end with that alone, or else LF, and the whole input."""
    head = b""
    for chunk in utf8:
        head += chunk
        unquoted = re.sub(rb'"[^"]*"', b"_", head.rstrip(b"\r"))
        if b"\r" in unquoted and b"\n" not in unquoted:
            return b"\r", chain([head], utf8)
        if b"\n" in head or len(head) > 1 << 20:
            break
    return b"\n", chain([head], utf8)
