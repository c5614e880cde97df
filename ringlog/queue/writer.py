"""`Queue`, the handle that `ringlog.queue.write` returns."""

import hashlib
from typing import Any, Self, overload

from ringlog.client import InvalidArgument
from ringlog.queue.reader import QueueReader
from ringlog.queue.session import Session
from ringlog.queue.store import Row, Store, check_int
from ringlog.queue.sync import SyncQueue


class Queue:
    """Writes records to the buckets of one queue. Any number of tasks may share it."""

    def __init__(self, session: Session, store: Store, bucket_column: str) -> None:
        self._session = session
        self._store = store
        self.topic = store.topic.name
        self.num_buckets = store.num_buckets
        self.bucket_column = bucket_column

    @property
    def queue(self) -> Self:
        """This object, for programs written as `writer.queue.stats()`."""
        return self

    def get_bucket_id(self, value: object) -> int:
        """Return the bucket for a value of `bucket_column`. None counts as the empty string."""
        text = "" if value is None else str(value)
        digest = hashlib.md5(text.encode(), usedforsecurity=False).digest()
        return int.from_bytes(digest) % self.num_buckets

    @overload
    async def put(self, record: Row) -> dict[str, Any]: ...
    @overload
    async def put(self, record: list[Row]) -> list[dict[str, Any]]: ...
    async def put(self, record: Row | list[Row]) -> dict[str, Any] | list[dict[str, Any]]:
        """Store a record or a list of records, and return when they are readable.

        If a record is invalid, none is stored. After any other error or a cancellation, some may
        have been stored.

        Returns:
            `{"bucket_id": ..., "status": "ok"}` for a record, and a list of those for a list.

        Raises:
            TypeError: A record is not a dict.
            InvalidArgument: A record lacks `bucket_column`.
            SerializationFailed, RecordTooLarge: A record cannot be encoded, or is too large.
        """
        self._session.check_open()
        rows = list(record) if isinstance(record, list) else [record]
        buckets = [self._bucket_of(index, row) for index, row in enumerate(rows)]
        await self._store.append(buckets, rows)
        results = [{"bucket_id": bucket, "status": "ok"} for bucket in buckets]
        return results if isinstance(record, list) else results[0]

    def _bucket_of(self, index: int, row: object) -> int:
        if not isinstance(row, dict):
            raise TypeError(
                f"record {index} is a {type(row).__name__}; pass a dict or list of dicts"
            )
        if self.bucket_column not in row:
            raise InvalidArgument(
                f"Missing partition column {self.bucket_column!r} in record {index}",
                hint="add the field, or open the queue with another bucket_column",
            )
        return self.get_bucket_id(row[self.bucket_column])

    async def get(
        self,
        bucket_id: int | None = None,
        limit: int = 100,
        offset: int = 0,
        wait: bool = False,  # noqa: FBT001, FBT002 Pulsing's signature
        timeout: float | None = None,
    ) -> list[Row]:
        """Read once from `offset` of one bucket, or of each bucket. See `QueueReader.get`."""
        self._session.check_open()
        buckets = range(self.num_buckets) if bucket_id is None else [bucket_id]
        offsets = {self._store.check_bucket(b): check_int("offset", offset, 0) for b in buckets}
        reader = QueueReader(self._session, self._store, offsets, None)
        try:
            return await reader.get(limit, wait, timeout)
        finally:
            await reader.close()

    async def flush(self) -> None:
        """Update the Lance dataset, or flush a custom backend. The log needs no flush."""
        self._session.check_open()
        await self._store.flush()

    async def stats(self) -> dict[str, Any]:
        """Return `topic`, `backend`, `bucket_column`, `num_buckets` and the `buckets`' figures."""
        self._session.check_open()
        return await self._store.stats() | {"bucket_column": self.bucket_column}

    def sync(self) -> SyncQueue:
        """Return a blocking version of this queue, for threads other than the event loop's."""
        return SyncQueue(self, self._session.loop)
