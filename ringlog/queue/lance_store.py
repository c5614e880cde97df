"""The `lance` backend: a durable log whose records are also copied into a Lance dataset.

Readers are served from the log. After a crash, the next flush continues behind the last row of each
bucket.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ringlog._logs import contain_errors
from ringlog.client.topic_info import TopicInfo
from ringlog.queue.connection import Connection
from ringlog.queue.lance_dataset import Dataset
from ringlog.queue.log_store import LogStore
from ringlog.queue.store import Row

_log = contain_errors(logging.getLogger("ringlog.queue"))

_ROWS_PER_COMMIT = 20_000


class LanceStore(LogStore):
    """A queue that copies new records from its topic into a dataset at each flush."""

    _built_in_name = "lance"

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
            figures["persisted_count"] = self.identity.count_below(bucket, offsets.get(bucket, 0))
            figures["buffer_size"] = figures["total_count"] - figures["persisted_count"]
        return stats

    async def close(self) -> None:
        """Flush, unless the store was only read."""
        if self._has_written:
            await self.flush()
