"""The decoder's grid path, which unpacks records of identical shape by column."""

from itertools import islice

import pytest

from ringlog.storage.records.decoder import row_bytes, split_columns
from ringlog.storage.records.encoder import Header, encode_parts

Row = tuple[bytes | None, bytes | None, tuple[Header, ...]]
CONTENT = 0xFF
"""A byte value that occurs only in the contents of the test records."""


def section(rows: list[Row]) -> bytes:
    keys, values, headers = zip(*rows, strict=True)
    return b"".join(encode_parts(values, keys, headers, None, None))


def content(size: int | None, number: int) -> bytes | None:
    return None if size is None else bytes([number % 251]) * size


@pytest.mark.parametrize("count", [32, 64, 65, 300])
@pytest.mark.parametrize(
    "sizes", [(None, 100), (None, None), (0, 0), (8, None), (70, 9_000), (3, 5, 16, None, 0, 64)]
)
def test_columns_match_the_encoded_records(sizes: tuple[int | None, ...], count: int) -> None:
    rows: list[Row] = []
    for number in range(count):
        key, value, *rest = (content(size, number + at) for at, size in enumerate(sizes))
        rows.append((key, value, tuple(zip("aübb", rest, strict=False))))
    data = section(rows)
    assert row_bytes(data, count) == len(section(rows[:1]))
    columns = split_columns(data, count, *rows[0])
    assert columns is not None
    assert list(islice(zip(*columns, strict=False), count)) == rows


def test_every_framing_byte_is_validated() -> None:
    row: Row = (bytes([CONTENT]), bytes([CONTENT] * 2), (("id", bytes([CONTENT])), ("n", None)))
    data = section([row] * 70)
    for place, byte in enumerate(data):
        changed = data[:place] + bytes([byte ^ 2]) + data[place + 1 :]
        assert (split_columns(changed, 70, *row) is not None) == (byte == CONTENT), place
    assert split_columns(data + b"\0", 70, *row) is None


@pytest.mark.parametrize(("name", "headers", "count"), [("n" * 300, 1, 32), ("", 100, 400)])
def test_large_grids_are_not_built(name: str, headers: int, count: int) -> None:
    row: Row = (None, b"v", ((name, b"x"),) * headers)
    assert split_columns(section([row] * count), count, *row) is None
