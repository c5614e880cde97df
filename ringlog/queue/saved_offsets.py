"""The offsets of a named reader, stored in the topic `<queue>.offsets.<name>`.

That topic has one partition per bucket, and the last record of each is the bucket's offset. Readers
that share a name and split the buckets therefore never overwrite each other. Consumer groups are
not used, because they choose the buckets of their members and expire when they are idle.
"""

import re
from collections.abc import Iterable, Mapping

from ringlog.client import AsyncDelivery, InvalidArgument, NotAuthorized
from ringlog.client.protocol.ancestors import SAVED_OFFSETS
from ringlog.client.topic_identity import QueueIdentity
from ringlog.queue.log_store import LogStore, encode
from ringlog.queue.store import Store

_CONFIG = {"retention.ms": -1, "retention.bytes": 16384, "segment.bytes": 16384}
"""Retention by size removes old offsets but always keeps the newest."""


class SavedOffsets:
    """Loads and saves the offsets of one reader name in one queue."""

    def __init__(self, store: Store, name: str) -> None:
        if not re.fullmatch(r"[A-Za-z0-9_-]+", str(name)):
            raise InvalidArgument(
                f"invalid reader name {name!r}", hint="use letters, digits, '_' and '-'"
            )
        self._store = store
        self._topic = f"{store.topic.name}{SAVED_OFFSETS}{name}"
        self._queue = QueueIdentity(store.topic)
        """Saved with each offset, so that a recreated queue is read from the start."""

    async def load(self, buckets: Iterable[int]) -> dict[int, int]:
        """Return the saved offsets of those `buckets` that have one."""
        connection = self._store.connection
        try:
            topic = await connection.ensure_topic(
                self._topic, self._store.num_buckets, _CONFIG, grow=True
            )
        except NotAuthorized as error:
            # A reader that may not even describe the topic has none of the rights that it needs.
            hint = error.hint.replace("--operations describe", "--operations create,read,write")
            raise NotAuthorized(
                error.cause, hint=f"a named reader saves its offsets in that topic; {hint}"
            ) from None
        cursor = LogStore(connection, topic, "persisting").cursor()
        saved = {}
        try:
            ends = await cursor.end_offsets(buckets)
            unread = {bucket: end - 1 for bucket, end in ends.items() if end}
            while unread and (entries := await cursor.read(unread, len(unread), 0)):
                for bucket, _, row in entries:
                    unread.pop(bucket, None)
                    if self._queue.matches(row.get("queue_id")):
                        saved[bucket] = self._queue.surviving(
                            bucket, row["offset"], row["queue_id"], row.get("epoch")
                        )
        finally:
            await cursor.close()
        return saved

    async def send(self, offsets: Mapping[int, int]) -> list[AsyncDelivery]:
        """Start saving `offsets`. They are durable once all the deliveries have succeeded."""
        return [
            await self._store.connection.producer.send(
                self._topic,
                encode({"queue_id": self._queue.id, "epoch": self._queue.epoch, "offset": offset}),
                partition=bucket,
            )
            for bucket, offset in offsets.items()
        ]
