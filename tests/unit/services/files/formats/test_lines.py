"""Tests for splitting a stream into records, for any chunk size."""

import io
import tracemalloc
from collections.abc import Iterator
from typing import BinaryIO, cast

import pytest

from ringlog.client.errors import RecordTooLarge
from ringlog.services.files.formats.lines import chunks_of, lists_of


def records_of(chunks, delimiter, max_record_bytes):
    for _, records in lists_of(chunks, delimiter, max_record_bytes):
        yield from records


class InPieces(io.RawIOBase):
    """A stream that returns `size` bytes per read, like a pipe."""

    def __init__(self, content: bytes, size: int) -> None:
        self._pieces = [content[i : i + size] for i in range(0, len(content), size)]

    def read1(self, size: int) -> bytes:
        assert size > 0
        return self._pieces.pop(0) if self._pieces else b""


def cut(content: bytes, delimiter: bytes, size: int, limit: int = 1000) -> list[bytes]:
    stream = cast("BinaryIO", InPieces(content, size))
    return list(records_of(chunks_of(stream, lambda _: None), delimiter, limit))


CONTENTS = [
    b"",
    b"\n",
    b"a",
    b"a\n",
    b"\n\n\n",
    b"one\r\ntwo\r\n\r\nthree",
    b"aaa\xff\x00aa\naaaaa",
    b"ababaabab\nab",
    bytes(range(256)) * 2,
]


@pytest.mark.parametrize("delimiter", [b"\n", b"a", b"aa", b"ab", b"aba", b"\r\n", b"\0"])
@pytest.mark.parametrize("content", CONTENTS)
def test_records_do_not_depend_on_the_chunk_size(content: bytes, delimiter: bytes) -> None:
    expected = content.split(delimiter)
    if not expected[-1]:
        expected.pop()
    for size in range(1, len(content) + 2):
        records = cut(content, delimiter, size)
        assert records == expected, size
        joined = b"".join(record + delimiter for record in records)
        assert joined in {content, content + delimiter}


def test_oversized_record_is_reported_by_number() -> None:
    with pytest.raises(RecordTooLarge, match="record 3 of the input is longer than 10 bytes"):
        cut(b"a\nb\n" + b"x" * 30, b"\n", 4, 10)


@pytest.mark.own_process
def test_long_record_in_small_chunks_uses_bounded_memory() -> None:
    content = b"x" * 1_000_000
    tracemalloc.start()
    try:
        assert cut(content, b"\n", 1000, 2_000_000) == [content]
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()


def test_each_chunk_is_searched_once(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[int] = []

    class Counting(bytearray):
        def find(self, sought: bytes, begin: int = 0) -> int:  # type: ignore[override]  # narrower on purpose
            seen.append(len(self) - begin)
            return super().find(sought, begin)

    monkeypatch.setattr("ringlog.services.files.formats.lines.bytearray", Counting, raising=False)
    assert cut(b"x" * 1000, b"\r\n", 10, 2000) == [b"x" * 1000]
    assert sum(seen) <= 1000 + 100 * 2


def test_record_is_yielded_as_soon_as_its_delimiter_arrives() -> None:
    class Slow(InPieces):
        def read1(self, size: int) -> bytes:
            log.append("read")
            return super().read1(size)

    log: list[object] = []
    records: Iterator[bytes] = records_of(
        chunks_of(cast("BinaryIO", Slow(b"a\nb\n", 2)), log.append), b"\n", 10
    )
    for record in records:
        log += [record]
    assert log == ["read", 2, b"a", "read", 2, b"b", "read"]


def test_a_stream_without_read1_is_read_in_chunks() -> None:
    class Plain:
        def __init__(self) -> None:
            self._under = io.BytesIO(b"a\nb")

        def read(self, size: int) -> bytes:
            return self._under.read(size)

    assert list(chunks_of(cast("BinaryIO", Plain()), lambda _: None)) == [b"a\nb"]
