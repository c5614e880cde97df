"""The `lance` backend: a durable log whose records are also copied into a Lance dataset.

Readers are served from the log. Each dataset row carries its bucket and offset, so one atomic Lance
commit stores both the records and the progress of the copy. After a crash, the next flush continues
behind the last row of each bucket. A file lock makes concurrent writers take turns.
"""

import asyncio
import contextlib
import fcntl
import logging
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import lance
import pyarrow as pa

from ringlog.client import InvalidArgument
from ringlog.client.topic_info import TopicInfo
from ringlog.queue.connection import Connection
from ringlog.queue.log_store import LogStore, encode
from ringlog.queue.store import Entry, Row

_log = logging.getLogger("ringlog.queue")

_ROWS_PER_COMMIT = 20_000
_TOPIC_UUID = b"ringlog.topic_uuid"
_OWN_COLUMNS = {"_bucket": pa.int32(), "_offset": pa.int64(), "_extra": pa.large_binary()}
_CONVERSION_ERRORS = (pa.ArrowException, TypeError, ValueError, OverflowError)


class LanceStore(LogStore):
    """A queue that copies new records from its topic into a dataset at each flush."""

    def __init__(
        self, connection: Connection, topic: TopicInfo, path: Path, batch_size: int
    ) -> None:
        super().__init__(connection, topic, "lance")
        self.dataset = Dataset(path, topic)
        self._batch_size = batch_size
        self._unflushed: Counter[int] = Counter()
        self._has_written = False

    async def append(self, buckets: Sequence[int], rows: Sequence[Row]) -> None:
        """Append to the log, and flush once a bucket has `batch_size` new records."""
        self._has_written = True
        await super().append(buckets, rows)
        self._unflushed.update(buckets)
        if max(self._unflushed.values(), default=0) >= self._batch_size:
            try:
                await self.flush()
            except Exception:  # noqa: BLE001 the caller would put the stored records again
                _log.exception("cannot update %s; the next flush tries again", self.dataset.path)

    async def flush(self) -> None:
        """Copy all records that the dataset lacks, including those of other writers."""
        self._unflushed.clear()
        await super().flush()
        cursor = self.cursor()
        try:
            ends = await cursor.end_offsets(range(self.num_buckets))
            while True:
                offsets = await asyncio.to_thread(self.dataset.offsets)
                behind = {b: offsets[b] for b, end in ends.items() if offsets[b] < end}
                if not behind or not (entries := await cursor.read(behind, _ROWS_PER_COMMIT, 0)):
                    return
                await asyncio.to_thread(self.dataset.append, behind, entries)
        finally:
            await cursor.close()

    async def bucket_stats(self) -> dict[int, dict[str, Any]]:
        """Count a record as persisted once it is in the dataset."""
        offsets = await asyncio.to_thread(self.dataset.offsets)
        stats = await super().bucket_stats()
        for bucket, figures in stats.items():
            figures["persisted_count"] = offsets.get(bucket, 0)
            figures["buffer_size"] = figures["total_count"] - figures["persisted_count"]
        return stats

    async def close(self) -> None:
        """Flush, unless the store was only read."""
        if self._has_written:
            await self.flush()


class Dataset:
    """The Lance dataset of one queue. Its methods block, and are safe in any thread or process."""

    def __init__(self, path: Path, topic: TopicInfo) -> None:
        self.path = path
        self._uuid = topic.topic_uuid.hex().encode()
        self._empty = dict.fromkeys(range(len(topic.partitions)), 0)
        self._version = -1
        self._offsets = self._empty
        """The first offset of each bucket that version `_version` of the dataset lacks."""

    def offsets(self) -> dict[int, int]:
        """Return the first offset of each bucket that the dataset lacks."""
        with self._locked():
            return dict(self._offsets)

    def append(self, start: Mapping[int, int], entries: list[Entry]) -> None:
        """Append the `entries`, which were read from `start`, unless they are there already."""
        with self._locked() as dataset:
            if any(self._offsets[bucket] < offset for bucket, offset in start.items()):
                return  # the dataset was removed or restored meanwhile; do not leave a gap
            entries = [entry for entry in entries if entry[1] >= self._offsets[entry[0]]]
            if not entries:
                return
            schema = pa.schema(_OWN_COLUMNS) if dataset is None else dataset.schema
            table = _to_table(entries, schema).replace_schema_metadata({_TOPIC_UUID: self._uuid})
            added = [field for field in table.schema if field.name not in schema.names]
            if dataset is not None and added:
                dataset.add_columns(added)
            mode = "create" if dataset is None else "append"
            self._version = lance.write_dataset(table, self.path, mode=mode).version
            self._offsets = self._offsets | {bucket: offset + 1 for bucket, offset, _ in entries}

    @contextlib.contextmanager
    def _locked(self) -> Iterator[lance.LanceDataset | None]:
        """Take the lock, refresh `_offsets`, and yield the dataset if it exists."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.with_suffix(".lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not any(self.path.glob("_versions/*.manifest")):
                self._version, self._offsets = -1, self._empty
                yield None
                return
            dataset = lance.dataset(self.path)
            if (dataset.schema.metadata or {}).get(_TOPIC_UUID) != self._uuid:
                raise InvalidArgument(
                    f"{self.path} belongs to another queue, or to a deleted one of the same name",
                    hint="move it away, or choose another storage_path",
                )
            if dataset.version != self._version:
                table = dataset.to_table(columns=["_bucket", "_offset"])
                last = table.group_by("_bucket").aggregate([("_offset", "max")]).to_pylist()
                self._offsets = self._empty | {r["_bucket"]: r["_offset_max"] + 1 for r in last}
                self._version = dataset.version
            yield dataset


def _to_table(entries: list[Entry], schema: pa.Schema) -> pa.Table:
    """Make a column of each field. Values that no column can hold unchanged go into `_extra`."""
    buckets, offsets, rows = zip(*entries, strict=True)
    extras: list[Row] = [{} for _ in rows]
    columns = {}
    for name in dict.fromkeys(name for row in rows for name in row):
        values = [row.get(name) for row in rows]
        kind = schema.field(name).type if name in schema.names else _infer_type(values)
        if not _is_column_name(name):
            kind = None
        if not _fits(values, kind):
            for index, value in enumerate(values):
                if value is not None and not _fits([value], kind):
                    extras[index][name], values[index] = value, None
        if kind is not None:
            columns[name] = pa.array(values, kind)
    own = (buckets, offsets, [encode(extra) if extra else None for extra in extras])
    for (name, kind), content in zip(_OWN_COLUMNS.items(), own, strict=True):
        columns[name] = pa.array(content, kind)
    return pa.table(columns)


def _infer_type(values: list[object]) -> pa.DataType | None:
    """Return a type for all the values, or else for the first value that has one."""
    for sample in (values, *([value] for value in values if value is not None)):
        with contextlib.suppress(*_CONVERSION_ERRORS):
            if _is_storable(kind := pa.array(sample).type):
                return kind
    return None


def _is_storable(kind: pa.DataType) -> bool:
    """Return False for the types of None, [] and {}, which could never hold a later value."""
    if pa.types.is_struct(kind):
        return len(kind) > 0 and all(_is_column_name(f.name) and _is_storable(f.type) for f in kind)
    return _is_storable(kind.value_type) if pa.types.is_list(kind) else not pa.types.is_null(kind)


def _is_column_name(name: object) -> bool:
    """Return False for names that Lance rejects or reserves, and for those of our own columns."""
    return (
        isinstance(name, str)
        and name not in {"", *_OWN_COLUMNS}
        and not (name.startswith("_row") or "." in name or "`" in name)
    )


def _fits(values: list[object], kind: pa.DataType | None) -> bool:
    """Return True if a column of this type gives the values back. Arrow coerces some silently."""
    try:
        stored = pa.array(values, pa.null() if kind is None else kind).to_pylist()
    except _CONVERSION_ERRORS:
        return False
    return bool(stored == values) or encode(stored) == encode(values)  # NaN is not equal to itself
