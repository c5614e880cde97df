"""Split a byte stream into records at a delimiter, using bounded memory.

`lists_of` changes no bytes: joining the records with the delimiter reproduces the input, apart
from a final delimiter. At most one chunk and one record of `max_record_bytes` are held in memory.
`as_utf8` prepares the chunks of a text file for splitting.
"""

import codecs
import io
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice, repeat
from typing import BinaryIO

import webencodings

from ringlog.client.errors import InvalidArgument, RecordTooLarge

Line = tuple[int, bytes]
"""A line's number, starting at 1, and its bytes."""

CHUNK_BYTES = 256 << 10
"""A chunk and its decoded copies stay in the CPU's cache."""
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
    delimiter: bytes | None,
    max_record_bytes: int,
    is_complete: Callable[[bytes], bool] = bool,
) -> Iterator[tuple[range, list[bytes]]]:
    """Yield the records in `chunks` as they arrive, in lists, each after the range of its numbers.

    Bytes after the last delimiter are a record if `is_complete` says so. Without a delimiter, each
    record is a line with its own ending, which no chunk may cut in two.

    Raises:
        RecordTooLarge: No delimiter was found within `max_record_bytes`.
    """
    rest = bytearray()
    number = 0
    for chunk in chunks:
        if delimiter is None or delimiter == b"\n":
            pieces = _whole_lines(rest, chunk, delimiter)
        else:
            pieces = _whole_records(rest, chunk, delimiter)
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


def _whole_lines(rest: bytearray, chunk: bytes, delimiter: bytes | None) -> list[bytes]:
    """Return the lines that `chunk` completes, and leave the start of the next one in `rest`."""
    # `readlines` searches with `memchr`, and so is faster than `split`.
    lines = io.BytesIO(chunk).readlines() if delimiter else chunk.splitlines(keepends=True)
    unfinished = lines.pop() if lines and not chunk.endswith(delimiter or (b"\n", b"\r")) else b""
    if lines:
        lines[0] = bytes(rest) + lines[0]
        rest.clear()
    rest += unfinished
    return list(map(bytes.removesuffix, lines, repeat(delimiter))) if delimiter else lines


def _whole_records(rest: bytearray, chunk: bytes, delimiter: bytes) -> list[bytes]:
    """Like `_whole_lines`, for a delimiter that a chunk may cut in two."""
    # Search only the new bytes, so that a long record in many chunks takes linear time.
    search_start = max(0, len(rest) - len(delimiter) + 1)
    rest += chunk
    if rest.find(delimiter, search_start) < 0:
        return []
    records = bytes(rest).split(delimiter)
    rest[:] = records.pop()
    return records


def is_plain_text(lines: Sequence[bytes]) -> bool:
    """Return True if all lines are small, and valid UTF-8."""
    joined = b"\n".join(lines)
    if len(joined) >= SMALL_BYTES and max(map(len, lines)) >= SMALL_BYTES:
        return False
    try:
        joined.decode()
    except UnicodeDecodeError:
        return False
    return True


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
    """Convert text to UTF-8, from the encoding of its BOM, or else from `encoding` or UTF-8.

    Bytes that are invalid in the encoding stay invalid, so that the caller can name their line.
    No chunk ends between a CR and its LF.
    """
    codec = codecs.lookup(encoding or "utf-8")
    decoder = webencodings.IncrementalDecoder(
        webencodings.Encoding(codec.name, codec), "surrogateescape"
    )
    decode = decoder.decode
    if codec.name.startswith("utf-32"):  # its BOM would pass for that of UTF-16
        decode = codec.incrementaldecoder("surrogateescape").decode
    newlines = io.IncrementalNewlineDecoder(None, translate=False)
    ending = delimiter.decode(errors="surrogateescape")
    joined_mark = re.compile(f"([\r\n]|{re.escape(ending)})\ufeff")
    before = "\n"
    try:
        for chunk in chain(filter(None, chunks), [b""]):
            # The decoder waits for three bytes, but a short first line from a pipe must not wait.
            is_short = decoder.encoding is None and len(chunk) < 3 and chunk.endswith(delimiter)
            text = decode(chunk, is_short or not chunk)
            if delimiter == b"\n":
                text = newlines.decode(text, final=not chunk)
            if "\ufeff" in text:  # concatenated files have a BOM at the start of each part
                text = joined_mark.sub(r"\1", before + text)[len(before) :]
            before = text[-1:] or before
            # In UTF-8, invalid bytes stay as they are. Others could then form valid UTF-8.
            is_utf8 = (decoder.encoding or codec).name.startswith("utf-8")
            yield text.encode(errors="surrogateescape" if is_utf8 else "surrogatepass")
    except UnicodeError as error:
        raise InvalidArgument(
            f"the input is not valid {(decoder.encoding or codec).name}: "
            f"{getattr(error, 'reason', error)}",
            hint=f"check that the file is complete, or {ENCODING_HINT}",
        ) from None


def with_first_line(utf8: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Return the input's start, up to the end of a chunk with a whole line, and the whole input."""
    head = b""
    for chunk in utf8:
        head += chunk
        if len(head) >= SMALL_BYTES or re.search(rb"[\r\n]", head.lstrip()):
            break
    return head, chain([head], utf8)
