"""`MemoryBackend`, a complete `StorageBackend` to use alone or as a base class."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

from ringlog.client.aio import timers
from ringlog.client.aio.iterators import Shielded
from ringlog.queue.reader import wait_limit
from ringlog.queue.store import Row

_STREAM_RECORDS = 100


class MemoryBackend:
    """Keeps the records of one bucket in the list `buffer`.

    As a queue's `backend`, the class itself means `"memory"`, and a subclass is a custom backend.
    """

    _built_in_name = "memory"

    def __init__(self, bucket_id: int, **_options: object) -> None:
        self.bucket_id = bucket_id
        self.buffer: list[Row] = []
        self._appended = asyncio.Event()

    def _extend(self, records: list[Row]) -> None:
        self.buffer += records
        self._appended.set()
        self._appended = asyncio.Event()

    async def put(self, record: Row) -> None:
        """Append a record."""
        self._extend([record])

    async def put_batch(self, records: list[Row]) -> None:
        """Append several records."""
        self._extend(records)

    async def get(self, limit: int, offset: int) -> list[Row]:
        """Return up to `limit` records, starting at `offset`."""
        return self.buffer[offset : offset + limit]

    def get_stream(
        self,
        limit: int,
        offset: int,
        wait: bool = False,  # noqa: FBT001, FBT002 Pulsing's signature
        timeout: float | None = None,
    ) -> AsyncIterator[list[Row]]:
        """Yield up to `limit` records in lists. With `wait`, stop after `timeout` idle seconds."""
        return Shielded(self._stream(limit, offset, wait_limit(timeout, wait=wait)))

    async def _stream(
        self, limit: int, offset: int, wait_s: float
    ) -> AsyncGenerator[list[list[Row]]]:
        end = offset + limit
        while offset < end:
            if records := self.buffer[offset : min(end, offset + _STREAM_RECORDS)]:
                offset += len(records)
                yield [records]
                continue
            try:
                async with timers.timeout(wait_s):
                    await self._appended.wait()
            except TimeoutError:
                return

    async def flush(self) -> None:
        """Do nothing, because the records are never durable."""

    async def stats(self) -> dict[str, Any]:
        """Return the bucket's counts."""
        counts = dict.fromkeys(("total_count", "buffer_size"), len(self.buffer))
        return {"bucket_id": self.bucket_id, "backend": "memory", "persisted_count": 0, **counts}

    def total_count(self) -> int:
        """Return the number of records."""
        return len(self.buffer)
