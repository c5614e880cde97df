"""Read a Parquet file as blocks of JSON rows. Needs the extra `arrow`."""

from collections.abc import Callable, Iterator, Mapping

import pyarrow as pa
import pyarrow.compute as pc

from ringlog.client.errors import InvalidArgument, reworded
from ringlog.client.tables.arrow_rows import json_rows, key_bytes
from ringlog.client.tables.parquet import ParquetSource
from ringlog.services.files.blocks import Block
from ringlog.services.files.folders import PathField, members, with_members
from ringlog.services.files.formats.lines import listed


class ParquetReader:
    """Reads one file. Its methods raise InvalidArgument."""

    def __init__(
        self,
        file: ParquetSource,
        key_field: str | None,
        time_field: str | None,
        path_fields: Mapping[str, PathField],
    ) -> None:
        self._file = file
        self._key_field = key_field
        self._time_field = time_field
        self._added = {name: one for name, one in path_fields.items() if name not in file.names}

    def blocks(self, skip: int, on_read: Callable[[int], object]) -> Iterator[Block]:
        """Yield the rows after the first `skip`. The detail of each is its key and its time.

        `on_read` gets the number of rows that have been read or skipped so far.
        """
        done = skip
        added = members(self._added)
        for batch in self._file.batches(skip):
            keys = self._column(batch, self._key_field)
            times = self._column(batch, self._time_field)
            try:
                rows = json_rows(batch)
            except InvalidArgument as error:
                raise reworded(error, about=f"rows {done + 1} to {done + len(batch)}") from None
            if added:
                rows = [with_members(row, added) for row in rows]
            numbers = range(done + 1, done + len(batch) + 1)
            yield Block(numbers, rows, list(zip(keys, times, strict=True)))
            done += len(batch)
            on_read(done)

    def _column(self, batch: pa.RecordBatch, name: str | None) -> list[bytes | None]:
        """Return the text of a column, or of the field of a struct that `a.b` names."""
        if name is None:
            return [None] * len(batch)
        if name in self._added:
            return [self._added[name].text.encode()] * len(batch)
        steps = [name] if name in batch.schema.names else name.split(".")
        try:
            array = pc.struct_field(batch.to_struct_array(), steps)
        except pa.ArrowException:
            raise InvalidArgument(
                f"the input has no column named {name!r}",
                hint=f"it has {listed([*batch.schema.names, *self._added])}",
            ) from None
        return key_bytes(array)
