"""Backends that users write. They run in the user's process, with one instance per bucket."""

import asyncio
import contextlib
import inspect
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from ringlog.client.aio import timers
from ringlog.client.topic_info import TopicInfo
from ringlog.queue.connection import Connection
from ringlog.queue.store import Entry, Row, Store


@runtime_checkable
class StorageBackend(Protocol):
    """The storage of one bucket.

    The constructor receives the keyword arguments `bucket_id`, `storage_path`, `batch_size` and the
    `backend_options`. The methods `put_batch(records)`, `stats()` and `close()` are optional
    coroutines, and `total_count()` is an optional plain method.
    """

    async def put(self, record: Row) -> None:
        """Append a record. It must be readable when this returns."""

    async def get(self, limit: int, offset: int) -> list[Row]:
        """Return up to `limit` records, starting at `offset`. The first record has offset 0."""

    async def flush(self) -> None:
        """Make the appended records durable."""


class CustomStore(Store):
    """A queue whose records are in `StorageBackend` instances. Its topic stays empty."""

    def __init__(
        self,
        connection: Connection,
        topic: TopicInfo,
        backend: str,
        buckets: list[StorageBackend],
        folder: Path,
    ) -> None:
        super().__init__(connection, topic, backend)
        self.buckets = buckets
        self.folder = folder
        self.appended = asyncio.Event()
        """Set by the next append, and then replaced."""

    async def append(self, buckets: Sequence[int], rows: Sequence[Row]) -> None:
        """Pass each bucket its rows, in one call if the backend has `put_batch`."""
        batches = defaultdict(list)
        for bucket, row in zip(buckets, rows, strict=True):
            batches[bucket].append(row)
        for bucket, batch in batches.items():
            backend = self.buckets[bucket]
            if hasattr(backend, "put_batch") and len(batch) > 1:
                await backend.put_batch(batch)
            else:
                for row in batch:
                    await backend.put(row)
            self.appended.set()
            self.appended = asyncio.Event()

    def cursor(self) -> CustomCursor:
        """Return a cursor over the backend instances."""
        return CustomCursor(self)

    async def flush(self) -> None:
        """Flush every bucket."""
        await asyncio.gather(*(backend.flush() for backend in self.buckets))

    async def bucket_stats(self) -> dict[int, dict[str, Any]]:
        """Return whatever the backend instances report."""
        stats: dict[int, dict[str, Any]] = {}
        for bucket, backend in enumerate(self.buckets):
            stats[bucket] = {"bucket_id": bucket, "backend": self.backend}
            if hasattr(backend, "total_count"):
                stats[bucket]["total_count"] = backend.total_count()
            if hasattr(backend, "stats"):
                stats[bucket] |= await backend.stats()
        return stats

    async def close(self) -> None:
        """Flush and close every bucket, even if one of them fails."""
        async with contextlib.AsyncExitStack() as stack:
            for backend in self.buckets:
                if hasattr(backend, "close"):
                    stack.push_async_callback(_call_plain_or_async, backend.close)
                stack.push_async_callback(backend.flush)


async def _call_plain_or_async(method: Callable[[], object]) -> None:
    result = method()
    if inspect.isawaitable(result):
        await result


class CustomCursor:
    """Reads the buckets in turn, starting with another one each time so that none starves."""

    def __init__(self, store: CustomStore) -> None:
        self._store = store
        self._turn = -1

    async def read(self, offsets: Mapping[int, int], limit: int, wait_s: float) -> list[Entry]:
        """See `Cursor.read`. An append ends the wait, and the caller then reads again."""
        appended, buckets = self._store.appended, list(offsets)
        self._turn = (self._turn + 1) % len(buckets)
        entries: list[Entry] = []
        for bucket in buckets[self._turn :] + buckets[: self._turn]:
            if room := limit - len(entries):
                rows = await self._store.buckets[bucket].get(limit=room, offset=offsets[bucket])
                entries += [(bucket, *pair) for pair in enumerate(rows[:room], offsets[bucket])]
        if wait_s and not entries:
            with contextlib.suppress(TimeoutError):
                async with timers.timeout(wait_s):
                    await appended.wait()
        return entries

    async def close(self) -> None:
        """Do nothing, because the backend instances belong to the store."""
