"""A storage backend for the `pulsing` package, which keeps Pulsing's queues in ringlog."""

import asyncio
import hashlib
import re
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from pathlib import PurePath
from typing import Any

from ringlog.client import Admin, UnknownTopic
from ringlog.client.aio.iterators import Shielded
from ringlog.client.runtime.credentials import CredentialsSource
from ringlog.client.topic_identity import QueueIdentity
from ringlog.client.topic_info import TopicInfo
from ringlog.queue.backends import DEFAULT_BUCKETS, DEFAULT_STORAGE_PATH, KEEP_RECORDS
from ringlog.queue.connection import Connection
from ringlog.queue.log_store import LogCursor, LogStore
from ringlog.queue.reader import wait_limit
from ringlog.queue.session import active_session
from ringlog.queue.store import Row

_MAX_WAIT_S = 60.0

_connected: dict[PulsingBackend, asyncio.AbstractEventLoop] = {}
"""Pulsing drops backends without closing them. Keep them until the loop has closed the clients."""


class PulsingBackend:
    """Stores one bucket of a Pulsing queue in the partition of the same number.

    Register it in every Pulsing process, and then open queues with `backend="ringlog"`::

        from pulsing.streaming import register_backend

        register_backend("ringlog", ringlog.queue.PulsingBackend)
    """

    def __init__(
        self,
        bucket_id: int,
        storage_path: str,
        batch_size: int = 100,  # noqa: ARG002 every put is durable, so nothing is buffered
        *,
        bootstrap_servers: str | Sequence[str] | None = None,
        credentials: CredentialsSource = None,
        topic: str | None = None,
        num_buckets: int = DEFAULT_BUCKETS,
    ) -> None:
        """Create the backend without connecting. The keyword arguments are `backend_options`.

        Args:
            bucket_id: The bucket's number.
            storage_path: The bucket's path, from which the default topic name is derived.
            batch_size: Not used.
            bootstrap_servers: The default is the broker of `ringlog.init`, if that was called, and
                otherwise the default of the ringlog clients.
            credentials: The path of a key file. Its default is chosen in the same way.
            topic: The ringlog topic.
            num_buckets: The partitions of a new topic. More are added when Pulsing uses them.
        """
        if bootstrap_servers is None and (session := active_session()) is not None:
            bootstrap_servers = session.connection.bootstrap_servers
            credentials = session.credentials if credentials is None else credentials
        self.bucket_id = bucket_id
        self.topic = topic or _topic_for(PurePath(storage_path).parent)
        self._bootstrap_servers = bootstrap_servers
        self._credentials = credentials
        self._partitions = max(num_buckets, bucket_id + 1)
        self._store: LogStore | None = None
        self._opening = asyncio.Lock()
        self._idle_cursors: list[LogCursor] = []
        self._count: int | None = None

    async def _open(self) -> LogStore:
        async with self._opening:
            if self._store is None:
                connection = Connection(self._bootstrap_servers, self._credentials)
                try:
                    topic = await connection.ensure_topic(
                        self.topic, self._partitions, KEEP_RECORDS, grow=True
                    )
                except BaseException:
                    await connection.close()
                    raise
                self._store = LogStore(connection, topic, "ringlog")
                self._count = self._count_in(topic)
                for backend, loop in list(_connected.items()):
                    if loop.is_closed():
                        _connected.pop(backend, None)
                _connected[self] = asyncio.get_running_loop()
            return self._store

    async def put(self, record: Row) -> None:
        """Store a record durably."""
        await self.put_batch([record])

    async def put_batch(self, records: list[Row]) -> None:
        """Store records durably."""
        await (await self._open()).append([self.bucket_id] * len(records), records)
        self._count = self.total_count() + len(records)

    async def get(self, limit: int, offset: int) -> list[Row]:
        """Return up to `limit` records, starting at `offset`."""
        return await self._read(limit, offset, 0)

    def get_stream(
        self,
        limit: int,
        offset: int,
        wait: bool = False,  # noqa: FBT001, FBT002 Pulsing's signature
        timeout: float | None = None,
    ) -> AsyncIterator[list[Row]]:
        """Yield the available records. With `wait`, first wait up to `timeout` for one."""
        return Shielded(self._stream(limit, offset, wait_limit(timeout, wait=wait)))

    async def _stream(
        self, limit: int, offset: int, wait_s: float
    ) -> AsyncGenerator[list[list[Row]]]:
        now = asyncio.get_running_loop().time
        deadline = now() + wait_s
        rows = await self._read(limit, offset, 0)
        while limit > 0 and not rows and (wait_s := deadline - now()) > 0:
            rows = await self._read(limit, offset, min(wait_s, _MAX_WAIT_S))
        # Pulsing sends each list as one message.
        yield [rows[start : start + 100] for start in range(0, len(rows), 100)]

    async def _read(self, limit: int, offset: int, wait_s: float) -> list[Row]:
        if limit <= 0:
            return []
        store = await self._open()
        # Pulsing adds the number of records to its offset, so inside a gap it would repeat them.
        offset = store.identity.offset_after(self.bucket_id, offset)
        cursor = self._idle_cursors.pop() if self._idle_cursors else store.cursor()
        try:
            entries = await cursor.read({self.bucket_id: offset}, limit, wait_s)
        finally:
            self._idle_cursors.append(cursor)
        return [row for _, _, row in entries]

    async def flush(self) -> None:
        """Wait for records that are still being sent."""
        await (await self._open()).flush()

    async def stats(self) -> dict[str, Any]:
        """Return the bucket's figures, as in `Queue.stats`."""
        stats = (await (await self._open()).bucket_stats())[self.bucket_id]
        self._count = stats["total_count"]
        return stats

    def total_count(self) -> int:
        """Return the last known number of records.

        Pulsing takes this for the next record's index, before it calls any other method. So the
        first call asks the broker, although that blocks the event loop.
        """
        if self._count is None:
            with Admin(self._bootstrap_servers, credentials=self._credentials) as admin:
                try:
                    self._count = self._count_in(admin.describe_topic(self.topic))
                except UnknownTopic:
                    self._count = 0
        return self._count

    def _count_in(self, topic: TopicInfo) -> int:
        if self.bucket_id >= len(topic.partitions):
            return 0
        row = topic.partitions[self.bucket_id]
        end = max(0, row.high_watermark + row.held_back)
        return QueueIdentity(topic).count_below(self.bucket_id, end)

    async def close(self) -> None:
        """Close the connections. Pulsing does not call this; they also end with the event loop."""
        _connected.pop(self, None)
        while self._idle_cursors:
            await self._idle_cursors.pop().close()
        if (store := self._store) is not None:
            self._store = None
            await store.connection.close()


def _topic_for(folder: PurePath) -> str:
    """Derive a topic name from a queue's directory, because Pulsing does not pass the name."""
    name = re.sub(r"[^A-Za-z0-9._-]", "_", folder.name)[:200]
    if folder == PurePath(DEFAULT_STORAGE_PATH, name):
        return name
    return f"{name}-{hashlib.sha256(str(folder).encode()).hexdigest()[:12]}"
