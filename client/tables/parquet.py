"""Read a Parquet file in batches of bounded size, with the types that the file declares.

pyarrow reads a type that it does not know as the bytes or numbers that store it. Such columns are
converted here, or refused by name.
"""

import base64
import os
import re
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import BinaryIO

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from ringlog.client.errors import InvalidArgument
from ringlog.client.tables.arrow_rows import json_rows
from ringlog.client.tables.column_types import LISTS, check_extensions, each, refused_column
from ringlog.client.tables.pandas_index import PandasIndex
from ringlog.client.tables.slices import decoded_bytes, leaves, slices

BATCH_ROWS = 2048
BATCH_BYTES = 2 << 20
WORST_BATCH_BYTES = 32 << 20
"""The size of a batch in which every row has the longest value of each dictionary."""
_BUFFER_BYTES = 64 << 10
"""For each column. Without a buffer, pyarrow reads a whole row group, which can have gigabytes."""
_DICTIONARY_BYTES = 1 << 20
"""The size at which most writers stop adding to a dictionary."""
_SAMPLE_ROWS = 8
_SCHEMA_KEY = b"ARROW:schema"
_VARIANT = re.compile(r"group field_id=\S+ (.*) \(Variant\b")


def open_parquet(stream: BinaryIO, **options: object) -> pq.ParquetFile:
    """Open a file in the way that all of ringlog's readers share. Raises pyarrow's errors."""
    return pq.ParquetFile(
        stream,
        buffer_size=_BUFFER_BYTES,
        pre_buffer=False,
        page_checksum_verification=True,
        coerce_int96_timestamp_unit="us",  # nanoseconds overflow after the year 2262
        **options,
    )


class ParquetSource:
    """One file whose columns all have a JSON form. Its methods raise InvalidArgument."""

    def __init__(self, stream: BinaryIO, warn: Callable[[str], object]) -> None:
        self._stream = stream
        with _reading():
            self._file = _open_without_dictionaries(stream)
            self.schema: pa.Schema = self._file.schema_arrow
            self.row_count: int = self._file.metadata.num_rows
            self._index = PandasIndex(self.schema, self.row_count)
            self._intervals = _interval_columns(self._file)
            if variant := _VARIANT.search(
                str(self._file.schema)
            ):  # nothing else shows a group's type
                raise refused_column(variant[1], "VARIANT")
            check_extensions(self.schema, warn)
            if self.row_count:
                json_rows(
                    pa.record_batch([pa.nulls(0, one.type) for one in self.schema], self.schema)
                )
        self.names = self._index.names

    def batches(self, skip: int = 0) -> Iterator[pa.RecordBatch]:
        """Yield the rows after the first `skip`."""
        done = skip
        with _reading():
            for stored in self._stored_batches(skip):
                for batch in slices(stored, BATCH_ROWS, BATCH_BYTES):
                    yield self._index.apply(self._with_intervals(batch), done)
                    done += len(batch)
        if done < self.row_count:
            raise _damaged(f"it has {done} of its {self.row_count} rows")

    def _stored_batches(self, skip: int) -> Iterator[pa.RecordBatch]:
        for group in range(self._file.num_row_groups):
            if (size := self._file.metadata.row_group(group).num_rows) <= skip:
                skip -= size
                continue
            for batch in self._file.iter_batches(
                self._batch_rows(group), [group], use_threads=False
            ):
                if skip < len(batch):
                    yield batch.slice(skip)
                skip = max(0, skip - len(batch))

    def _with_intervals(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        for name in self._intervals:
            array = pa.array(each(_interval, batch[name]), pa.month_day_nano_interval())
            batch = batch.set_column(batch.schema.get_field_index(name), name, array)
        return batch

    @cached_property
    def _encoded(self) -> pq.ParquetFile:
        """The same file, with every column of text or bytes read as a dictionary."""
        return open_parquet(
            self._stream,
            metadata=_metadata_without_schema(self._stream),
            read_dictionary=range(self._file.metadata.num_columns),
            arrow_extensions_enabled=False,
        )

    def _batch_rows(self, group: int) -> int:
        """Choose the size of a row group's batches, before any of them is decoded.

        The stored size counts a repeated value once. But the first rows come with the whole
        dictionary, which shows how large a later row can become.
        """
        metadata = self._file.metadata.row_group(group)
        try:
            sample = next(self._encoded.iter_batches(_SAMPLE_ROWS, [group], use_threads=False))
        except OSError, StopIteration:  # delta encodings cannot be read as dictionaries
            sample = next(self._file.iter_batches(_SAMPLE_ROWS, [group], use_threads=False), None)
        columns = [] if sample is None else sample.columns
        arrays = [leaf for column in columns for leaf in leaves(column)]
        chunks = map(metadata.column, range(metadata.num_columns))
        worst: int = sum(map(_worst_bytes, arrays, chunks)) // metadata.num_rows
        stored: int = metadata.total_byte_size // metadata.num_rows
        usual = max(1, stored, sum(map(decoded_bytes, columns)) // _SAMPLE_ROWS)
        return max(1, min(BATCH_ROWS, BATCH_BYTES // usual, WORST_BATCH_BYTES // max(1, worst)))


def _worst_bytes(sample: pa.Array, chunk: pq.ColumnChunkMetaData) -> int:
    longest = 8
    if pa.types.is_dictionary(sample.type) and chunk.has_dictionary_page:
        if len(sample.dictionary):
            longest += pc.max(pc.binary_length(sample.dictionary)).as_py()
        else:  # the first rows have no value, so the dictionary was not loaded
            longest += min(chunk.total_uncompressed_size, _DICTIONARY_BYTES)
    return int(longest * chunk.num_values)


def _interval_columns(file: pq.ParquetFile) -> list[str]:
    columns = [one for one in file.schema if one.converted_type == "INTERVAL"]
    for column in columns:
        if column.path != column.name or column.max_repetition_level:
            raise refused_column(column.path, "a nested INTERVAL")
    return [column.name for column in columns]


def _interval(data: bytes) -> tuple[int, int, int]:
    months, days, milliseconds = struct.unpack("<iiI", data)
    return months, days, milliseconds * 10**6


# -- The Arrow schema in the footer --


def _open_without_dictionaries(stream: BinaryIO) -> pq.ParquetFile:
    """Open a file so that its categories are read as plain values.

    pyarrow builds a category's dictionary anew for each batch, which takes quadratic time. It has
    no option against that, so it gets a copy of the footer whose Arrow schema has no dictionaries.
    """
    try:
        file = open_parquet(stream)
    except pa.ArrowNotImplementedError as error:
        if "more than 64 bits" in str(error):  # Polars writes them
            for column in _metadata_without_schema(stream).schema:
                if column.length == 16 and column.logical_type.type == "NONE":
                    raise refused_column(column.path, "a 128-bit integer") from None
        raise
    if "dictionary<" not in "".join(map(str, file.schema_arrow.types)):
        return file
    plain = pa.schema(map(_plain, file.schema_arrow), file.schema_arrow.metadata)
    stored = file.metadata.metadata[_SCHEMA_KEY]
    return open_parquet(
        stream, metadata=_metadata(stream, stored, base64.b64encode(plain.serialize()))
    )


def _plain(field: pa.Field) -> pa.Field:
    kind = field.type
    if pa.types.is_dictionary(kind):
        kind = kind.value_type
    elif pa.types.is_struct(kind):
        kind = pa.struct(map(_plain, kind))
    elif pa.types.is_map(kind):
        kind = pa.map_(_plain(kind.key_field), _plain(kind.item_field))
    elif isinstance(kind, LISTS):
        kind = pa.list_(_plain(kind.value_field))
    return field.with_type(kind)


def _metadata_without_schema(stream: BinaryIO) -> pq.FileMetaData:
    return _metadata(stream, _SCHEMA_KEY, b"ignored")


def _metadata(stream: BinaryIO, old: bytes, new: bytes) -> pq.FileMetaData:
    """Parse the footer with one string replaced. A file ends with it, its size, and `PAR1`."""
    stream.seek(-8, os.SEEK_END)
    size = int.from_bytes(stream.read(4), "little")
    stream.seek(-8 - size, os.SEEK_END)
    footer = stream.read(size).replace(_thrift_string(old), _thrift_string(new))
    data = b"PAR1" + footer + len(footer).to_bytes(4, "little") + b"PAR1"
    return pq.read_metadata(pa.BufferReader(data))


def _thrift_string(data: bytes) -> bytes:
    varint = bytearray()
    size = len(data)
    while size > 0x7F:
        varint.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes([*varint, size]) + data


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except UnicodeDecodeError as error:
        raise _damaged(f"the column name {error.object[:60]!r} is not UTF-8") from None
    except (pa.ArrowException, OSError) as error:
        raise _damaged(str(error)) from None


def _damaged(reason: str) -> InvalidArgument:
    return InvalidArgument(
        f"the Parquet input is damaged or cut off ({reason})", hint="get an intact copy"
    )
