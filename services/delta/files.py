"""The files of a table that the export reads, writes or deletes without deltalake's help."""

import json
import re
import time
import uuid
from contextlib import suppress

import pyarrow as pa
import pyarrow.compute as pc
from deltalake import DeltaTable
from deltalake.fs import DeltaStorageHandler
from deltalake.transaction import AddAction
from pyarrow import parquet

from ringlog.services.delta.history import Actions
from ringlog.services.delta.rows import DAY
from ringlog.services.delta.statistics import statistics_of

_DATA_FILE = re.compile(
    rf"(_change_data/)?({DAY}=[^/]+/)?(part|cdc)-\d+-[0-9a-f-]{{36}}[-.]c\d+(\.\w+)?\.parquet"
)
_OWN_COLUMNS = frozenset({"_partition", "_offset", "_tombstone"})


class Files:
    """Methods block, and raise OSError or DeltaError."""

    def __init__(self, uri: str, options: dict[str, str]) -> None:
        self._store = DeltaStorageHandler(uri, options)

    def commit(self, version: int) -> Actions | None:
        """Return the actions of a commit, or None if the log no longer has it."""
        try:
            with self._store.open_input_file(f"_delta_log/{version:020}.json") as file:
                return [json.loads(line) for line in file.read().splitlines() if line.strip()]
        except FileNotFoundError:
            return None

    def write_days(self, rows: pa.Table) -> list[AddAction]:
        """Write one day's file after the other. deltalake would hold a writer for each at once."""
        rows = rows.sort_by(DAY)
        added = []
        first = 0
        for one in pc.value_counts(rows[DAY].cast(pa.string())).to_pylist():
            part = rows.slice(first, one["counts"]).drop_columns(DAY)
            first += len(part)
            folder = f"{DAY}={one['values'] or '__HIVE_DEFAULT_PARTITION__'}"
            path = f"{folder}/part-00000-{uuid.uuid4()}-c000.zstd.parquet"
            buffer = pa.BufferOutputStream()
            parquet.write_table(part, buffer, compression="zstd", store_schema=False)
            data = buffer.getvalue()
            self._put(path, data)
            added.append(
                AddAction(
                    path=path,
                    size=len(data),
                    partition_values={DAY: one["values"]},
                    modification_time=int(time.time() * 1000),
                    data_change=True,
                    stats=statistics_of(part),
                )
            )
        return added

    def _put(self, path: str, data: pa.Buffer) -> None:
        # The store takes only bytes, and pyarrow passes those only from a buffer of its own.
        buffered = pa.BufferedOutputStream(self._store.open_output_stream(path), len(data) + 1)
        buffered.write(data)
        try:
            file = buffered.detach()
        except OSError:
            # Closing fails with "Upload aborted", which must not hide a cause such as a full disk.
            with suppress(OSError):
                buffered.close()
            raise
        file.close()

    def expired(self, table: DeltaTable) -> list[str]:
        """Return the table's own files that no version within its retention needs.

        A checkpoint forgets the replaced files whose time is up, so the log is not enough. But a
        listing also has whatever else people keep in the place.
        """
        unused = table.vacuum(dry_run=True, full=True)
        replaced = set(table.vacuum(dry_run=True)) if unused else set()
        return [path for path in unused if path in replaced or self._is_data_file(path)]

    def _is_data_file(self, path: str) -> bool:
        if _DATA_FILE.fullmatch(path):
            with (
                suppress(FileNotFoundError, pa.ArrowInvalid),
                self._store.open_input_file(path) as file,
            ):
                return _OWN_COLUMNS.issubset(parquet.read_schema(file).names)
        return False

    def delete(self, paths: list[str]) -> None:
        """Delete files, which another export may be deleting too."""
        for path in paths:
            with suppress(FileNotFoundError):
                self._store.delete_file(path)
