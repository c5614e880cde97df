"""The unit in which `ringlog produce` reads, checks and sends: a block of consecutive rows."""

from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from typing import Any, NamedTuple

from ringlog.client.errors import (
    BatchTooLarge,
    InvalidArgument,
    InvalidTimestamp,
    RecordTooLarge,
    RinglogError,
)
from ringlog.client.producer.bulk import Records
from ringlog.client.runtime.arguments import known_times
from ringlog.services.files.json_records import Content

PIECE_ROWS = 32
"""A block with an unusual row is tried again in pieces, so that few rows are parsed one by one."""


class Block(NamedTuple):
    """Rows as they were read. There is at least one."""

    numbers: Sequence[int]
    """The line at which each row starts, or its own number in Parquet, Avro or a JSON array."""
    rows: Sequence[bytes]
    details: Sequence[Any] = ()
    """What else the format knows of each row, such as its cells."""

    def cut(self, start: int, end: int | None = None) -> Block:
        """Return some of the rows."""
        return Block(self.numbers[start:end], self.rows[start:end], self.details[start:end])


class Rows(NamedTuple):
    """The two stages of reading one input."""

    blocks: Iterator[Block]
    """An error here ends the input."""
    parse_row: Callable[[int, bytes, Any], Content]
    """Takes a row's number, bytes and detail. An error here concerns only that row."""
    parse_block: Callable[[Block], Records | None]
    """Does the same for all rows at once. It returns None if one may need an error or a warning."""

    def parse(self, block: Block) -> Iterator[tuple[Block, Records | RinglogError]]:
        """Yield each run of valid rows with its records, and each bad row with its error."""
        if (records := self.parse_block(block)) is not None:
            yield block, records
            return
        start = 0
        valid: list[Content] = []
        for first in range(0, len(block.rows), PIECE_ROWS):
            piece = block.cut(first, first + PIECE_ROWS)
            if len(block.rows) > PIECE_ROWS and (records := self.parse_block(piece)) is not None:
                valid += zip(*records, strict=True)
                continue
            for row in zip(piece.numbers, piece.rows, piece.details or repeat(None), strict=False):
                try:
                    valid.append(self.parse_row(*row))
                except (InvalidArgument, RecordTooLarge, BatchTooLarge, InvalidTimestamp) as error:
                    bad = start + len(valid)
                    if valid:
                        yield block.cut(start, bad), Records(*zip(*valid, strict=True))
                    yield block.cut(bad, bad + 1), error
                    start = bad + 1
                    valid = []
        if valid:
            yield block.cut(start), Records(*zip(*valid, strict=True))


def ready_to_send(records: Records, added: tuple[tuple[str, bytes], ...]) -> Records:
    """Append headers to those of each record. None stands for none, which is faster to send."""
    records = records._replace(timestamps=known_times(records.timestamps))  # the reader has checked
    if any(records.headers):
        return records._replace(headers=[own + added or None for own in records.headers])
    return records._replace(headers=[added or None] * len(records.values))
