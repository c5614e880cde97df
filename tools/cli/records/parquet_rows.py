"""Read a Parquet file as JSON rows, a few at a time. Needs the extra `arrow`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import BinaryIO

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from ringlog.client.errors import InvalidArgument, reworded
from ringlog.client.runtime.arrow_rows import json_rows, key_bytes
from ringlog.client.runtime.pandas_index import PandasIndex
from ringlog.tools.cli.records.lines import listed

BATCH_ROWS = 2048
BATCH_BYTES = 2 << 20
_BUFFER_BYTES = 64 << 10
"""For each column. Without a buffer, pyarrow reads a whole row group, which can have gigabytes."""
_SAMPLE_ROWS = 8


class ParquetReader:
    """Reads one file. Its methods raise InvalidArgument."""

    def __init__(self, stream: BinaryIO, key_field: str | None, time_field: str | None) -> None:
        with _reading():
            self._file = pq.ParquetFile(
                stream,
                buffer_size=_BUFFER_BYTES,
                pre_buffer=False,
                page_checksum_verification=True,
                coerce_int96_timestamp_unit="us",  # nanoseconds overflow after the year 2262
            )
        self.row_count: int = self._file.metadata.num_rows
        self._index = PandasIndex(self._file.schema_arrow, self.row_count)
        self._key_field = key_field
        self._time_field = time_field

    def rows(
        self, skip: int, on_read: Callable[[int], object]
    ) -> Iterator[tuple[int, bytes, bytes | None, bytes | None]]:
        """Yield the number, JSON, key and time of each row after the first `skip`.

        `on_read` gets the number of rows that have been read or skipped so far.
        """
        done = skip
        for stored in self._batches(skip):
            batch = self._index.apply(stored, done)
            keys = _column(batch, self._key_field)
            times = _column(batch, self._time_field)
            try:
                values = json_rows(batch)
            except InvalidArgument as error:
                raise reworded(error, about=f"rows {done + 1} to {done + len(batch)}") from None
            yield from zip(count(done + 1), values, keys, times, strict=False)
            done += len(batch)
            on_read(done)
        if done < self.row_count:
            raise _damaged(f"it has {done} of its {self.row_count} rows")

    def _batches(self, skip: int) -> Iterator[pa.RecordBatch]:
        with _reading():
            for group in range(self._file.num_row_groups):
                if (size := self._file.metadata.row_group(group).num_rows) <= skip:
                    skip -= size
                    continue
                for batch in self._read(group, self._batch_rows(group)):
                    if skip < len(batch):
                        yield batch.slice(skip)
                    skip = max(0, skip - len(batch))

    def _read(self, group: int, batch_rows: int) -> Iterator[pa.RecordBatch]:
        yield from self._file.iter_batches(batch_rows, [group], use_threads=False)

    def _batch_rows(self, group: int) -> int:
        """The stored size counts a repeated value once, so the first rows are measured too."""
        metadata = self._file.metadata.row_group(group)
        sample = next(self._read(group, _SAMPLE_ROWS), None)
        sampled: int = 0 if sample is None else sample.nbytes // _SAMPLE_ROWS
        stored: int = metadata.total_byte_size // metadata.num_rows
        return max(1, min(BATCH_ROWS, BATCH_BYTES // max(1, sampled, stored)))


def _column(batch: pa.RecordBatch, name: str | None) -> list[bytes | None]:
    """Return the text of a column, or of the field of a struct that `a.b` names."""
    if name is None:
        return [None] * len(batch)
    steps = [name] if name in batch.schema.names else name.split(".")
    try:
        array = pc.struct_field(batch.to_struct_array(), steps)
    except pa.ArrowException:
        raise InvalidArgument(
            f"the input has no column named {name!r}", hint=f"it has {listed(batch.schema.names)}"
        ) from None
    return key_bytes(array)


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except (pa.ArrowException, OSError) as error:
        raise _damaged(str(error)) from None


def _damaged(reason: str) -> InvalidArgument:
    return InvalidArgument(
        f"the Parquet input is damaged or cut off ({reason})", hint="get an intact copy"
    )
