"""The Lance dataset of a queue: append to it, widen it, merge its fragments and remove versions.

Each row carries its bucket and offset, so one atomic Lance commit stores both the records and the
progress of the copy. The commit also notes the next offsets, which saves a scan. Every other change
is a commit that keeps the same rows, so a crash at any point is harmless. A file lock makes
concurrent writers take turns.
"""

import contextlib
import itertools
import json
import logging
from collections.abc import Iterator, Mapping
from pathlib import Path

import lance
import pyarrow as pa

from ringlog._logs import contain_errors
from ringlog.client import InvalidArgument
from ringlog.client.topic_identity import QueueIdentity
from ringlog.client.topic_info import TopicInfo
from ringlog.queue.lance_columns import OWN_COLUMNS, convert, extras_of, to_table, widen_schema
from ringlog.queue.store import Entry
from ringlog.storage.fs.cross_platform import locked

_log = contain_errors(logging.getLogger("ringlog.queue"))

_TOPIC_UUID = b"ringlog.topic_uuid"
_EPOCH = b"ringlog.epoch"
_NEXT_OFFSETS = "ringlog.next_offsets"
_FULL_FRAGMENT_ROWS = 1 << 20
_MAX_SMALL_FRAGMENTS = 32
_KEEP_FILES_S = 3600
"""How long a program that has opened a version can go on reading it after it is replaced."""


class Dataset:
    """The Lance dataset of one queue. Its methods block, and are safe in any thread or process."""

    def __init__(self, path: Path, topic: TopicInfo) -> None:
        self.path = path
        self._queue = queue = QueueIdentity(topic)
        self._metadata = {_TOPIC_UUID.decode(): queue.id, _EPOCH.decode(): str(queue.epoch)}
        self._empty = dict.fromkeys(range(len(topic.partitions)), 0)
        self._version = -1
        self._offsets = self._empty
        """The first offset of each bucket that version `_version` of the dataset lacks."""
        self._reported: set[object] = set()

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
            schema = pa.schema(OWN_COLUMNS) if dataset is None else _schema_for_extras(dataset)
            schema = widen_schema(schema, [row for _, _, row in entries])
            table = to_table(entries, schema.with_metadata(self._metadata))
            self._report_extras(table)
            offsets = self._offsets | {bucket: offset + 1 for bucket, offset, _ in entries}
            self._version, self._offsets = self._commit(dataset, table, offsets), offsets

    def _commit(
        self, dataset: lance.LanceDataset | None, table: pa.Table, offsets: dict[int, int]
    ) -> int:
        """Add the rows of `table`, give the dataset its schema, and return the new version."""
        data, schema, mode = table, table.schema, "create"
        if dataset is not None:
            try:
                _compact(dataset)
            except Exception:  # noqa: BLE001 the new records matter more
                _log.exception("cannot compact %s; a later flush tries again", self.path)
            old, mode = dataset.schema, "append"
            if any(field.type != schema.field(field.name).type for field in old):
                stored = (convert(batch, schema) for batch in dataset.to_batches())
                batches = itertools.chain(stored, table.to_batches())
                data, mode = pa.RecordBatchReader.from_batches(schema, batches), "overwrite"
            elif added := [field for field in schema if field.name not in old.names]:
                dataset.add_columns(added)
        note = {_NEXT_OFFSETS: json.dumps(list(offsets.items()))}
        written = lance.write_dataset(data, self.path, mode=mode, transaction_properties=note)
        return int(written.version)

    def _report_extras(self, table: pa.Table) -> None:
        """Warn once about each column that lacks values, since a sum or a filter misses them."""
        names = {name for extra in extras_of(table) for name in extra}
        for name in names.intersection(table.schema.names).difference(OWN_COLUMNS, self._reported):
            self._reported.add(name)
            _log.warning(
                "%s: some values of %r do not fit its column, so they are in the column _extra",
                self.path,
                name,
            )

    @contextlib.contextmanager
    def _locked(self) -> Iterator[lance.LanceDataset | None]:
        """Take the lock, refresh `_offsets`, and yield the dataset if it exists."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.with_suffix(".lock").open("a") as lock, locked(lock.fileno()):
            if not any(self.path.glob("_versions/*.manifest")):
                self._version, self._offsets = -1, self._empty
                yield None
                return
            dataset = lance.dataset(self.path)
            metadata = dataset.schema.metadata or {}
            if not self._queue.matches(stored_id := metadata.get(_TOPIC_UUID, b"").decode()):
                raise InvalidArgument(
                    f"{self.path} belongs to another queue, or to a deleted one of the same name",
                    hint="move it away, or choose another storage_path",
                )
            if dataset.version != self._version:
                self._offsets = self._empty | (_noted_offsets(dataset) or _scan_offsets(dataset))
                self._version = dataset.version
            epoch = int(metadata[_EPOCH]) if _EPOCH in metadata else None
            if (epoch or 0) < self._queue.epoch or self._queue.is_ancestor(stored_id):
                self._follow_promotions(dataset, stored_id, epoch)
            yield dataset

    def _follow_promotions(
        self, dataset: lance.LanceDataset, stored_id: str, epoch: int | None
    ) -> None:
        """Continue on a copy, unless new records there have the offsets of stored rows."""
        for bucket, offset in self._offsets.items():
            if (end := self._queue.surviving(bucket, offset, stored_id, epoch)) < offset:
                raise InvalidArgument(
                    f"{self.path} has records that the queue lost in a failover or a restore, "
                    f"such as those of bucket {bucket} from offset {end}",
                    hint="move it away or choose another storage_path, and a flush rebuilds it",
                )
        dataset.update_schema_metadata(dict(self._metadata))


def _noted_offsets(dataset: lance.LanceDataset) -> dict[int, int]:
    """Return the offsets that the last commit noted. A commit may note none."""
    commit = dataset.read_transaction(dataset.version)
    properties = (commit and commit.transaction_properties) or {}
    return dict(json.loads(properties.get(_NEXT_OFFSETS, "[]")))


def _scan_offsets(dataset: lance.LanceDataset) -> dict[int, int]:
    table = dataset.to_table(columns=["_bucket", "_offset"])
    last = table.group_by("_bucket").aggregate([("_offset", "max")]).to_pylist()
    return {row["_bucket"]: row["_offset_max"] + 1 for row in last}


def _schema_for_extras(dataset: lance.LanceDataset) -> pa.Schema:
    """Return the dataset's schema, widened for the values that an old dataset has in `_extra`."""
    schema = dataset.schema
    if not _noted_offsets(dataset):
        for batch in dataset.to_batches(columns=["_extra"], filter="_extra IS NOT NULL"):
            schema = widen_schema(schema, extras_of(batch))
    return schema


def _compact(dataset: lance.LanceDataset) -> None:
    """Merge the newest fragments if there are many, because each version lists all of them.

    An older fragment joins only if it is at most twice as large as the newer ones together. A row
    is therefore rewritten a logarithmic number of times.
    """
    sizes = [fragment.metadata.physical_rows for fragment in dataset.get_fragments()]
    sizes = list(itertools.takewhile(lambda rows: rows < _FULL_FRAGMENT_ROWS, reversed(sizes)))
    if len(sizes) < _MAX_SMALL_FRAGMENTS:
        return
    total = 0
    for count, rows in enumerate(sizes):
        if count >= _MAX_SMALL_FRAGMENTS // 2 and rows > 2 * total:
            break
        total += rows
    dataset.optimize.compact_files(target_rows_per_fragment=min(total, _FULL_FRAGMENT_ROWS))
    _remove_versions(dataset)


def _remove_versions(dataset: lance.LanceDataset) -> None:
    """Remove the versions that were replaced long ago, and those that were only appended to.

    The files of the latter belong to the next version too, so their readers are not disturbed.
    """
    versions = dataset.versions()
    expired = versions[-1]["timestamp"].timestamp() - _KEEP_FILES_S
    unneeded = [
        old["version"]
        for old, new in itertools.pairwise(versions)
        if new["timestamp"].timestamp() <= expired
        or (new["version"] == old["version"] + 1 and _only_adds(old["metadata"], new["metadata"]))
    ]
    if 2 * len(unneeded) >= len(versions):  # Lance reads every version, so it must be worth it
        dataset.cleanup_old_versions(versions=unneeded, error_if_tagged_old_versions=False)


def _only_adds(old: dict[str, str], new: dict[str, str]) -> bool:
    """Compare the totals of two versions. A compaction starts with a commit that changes none."""
    return old == new or int(new["total_fragments"]) > int(old["total_fragments"])
