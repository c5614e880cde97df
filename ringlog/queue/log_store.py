"""The `persisting` and `memory` backends: each record is a MessagePack map in a partition."""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any

import msgspec

from ringlog.client import (
    DeserializationFailed,
    Record,
    RecordTooLarge,
    RinglogError,
    SerializationFailed,
    TopicPartition,
)
from ringlog.client.consumer.replays.transaction_wait import TransactionWait
from ringlog.client.topic_identity import QueueIdentity
from ringlog.client.topic_info import TopicInfo
from ringlog.queue.store import Entry, Row, Store

_BATCH_OVERHEAD_BYTES = 128
"""An upper bound for the bytes that a batch with one record needs besides the value."""

_POLL_S = 0.1


def _to_builtin(value: object) -> object:
    """Convert arrays and their scalars, such as NumPy's, to lists and numbers."""
    if (to_list := getattr(value, "tolist", None)) is None:
        raise TypeError(f"values of type {type(value).__name__} are not supported")
    return to_list()


encode = msgspec.msgpack.Encoder(enc_hook=_to_builtin).encode
_decode = msgspec.msgpack.Decoder(dict).decode


class LogStore(Store):
    """A queue whose records are in its topic."""

    _built_in_name = "persisting"

    @cached_property
    def identity(self) -> QueueIdentity:
        """Converts between offsets and counts, which differ after a restore or a failover."""
        return QueueIdentity(self.topic)

    async def append(self, buckets: Sequence[int], rows: Sequence[Row]) -> None:
        """Encode all rows before sending any, so that a bad row stores nothing."""
        values = self._encode(rows)
        send, topic = self.connection.producer.send, self.topic.name
        deliveries = [
            await send(topic, value, partition=bucket)
            for bucket, value in zip(buckets, values, strict=True)
        ]
        for delivery in deliveries:
            await delivery

    def _encode(self, rows: Sequence[Row]) -> list[bytes]:
        max_bytes = int(self.topic.config["max.message.bytes"]) - _BATCH_OVERHEAD_BYTES
        values = []
        for index, row in enumerate(rows):
            try:
                value = encode(row)
            except (TypeError, ValueError, OverflowError, RecursionError) as error:
                raise SerializationFailed(
                    f"record {index} cannot be encoded, so nothing was stored: {error}",
                    hint="use None, bool, 64-bit int, float, str, bytes, list and dict",
                ) from error
            if len(value) > max_bytes:
                raise RecordTooLarge(
                    f"record {index} has {len(value):,} bytes and the limit is {max_bytes:,}, so "
                    "nothing was stored",
                    hint="raise the topic's max.message.bytes and open the queue again",
                )
            values.append(value)
        return values

    def cursor(self) -> LogCursor:
        """Return a cursor with its own consumer."""
        return LogCursor(self)

    async def flush(self) -> None:
        """Wait for records that are still being sent, such as those of a cancelled `put`."""
        await self.connection.producer.flush()

    async def describe(self) -> TopicInfo:
        """Return the topic's current state, unless it was replaced by another of the same name."""
        topic = await self.connection.admin.describe_topic(self.topic.name)
        if topic.topic_uuid != self.topic.topic_uuid:
            raise RinglogError(
                f"queue {topic.name!r} was deleted and created again", hint="open it again"
            )
        return topic

    async def bucket_stats(self) -> dict[int, dict[str, Any]]:
        """Return each bucket's counts and the state of its log, as reported by its leader."""
        stats = {}
        for row in (await self.describe()).partitions:
            if row.error is not None:
                raise row.error
            total = self.identity.count_below(row.partition, row.high_watermark + row.held_back)
            persisted = 0 if self.backend == "memory" else total
            stats[row.partition] = {
                "bucket_id": row.partition,
                "backend": self.backend,
                "total_count": total,
                "persisted_count": persisted,
                "buffer_size": total - persisted,
                "first_offset": row.log_start,
                "size_bytes": row.size_bytes,
                "leader": row.leader,
                "replicas": list(row.replicas),
            }
        return stats


class LogCursor:
    """Reads with a prefetching consumer, and seeks only if a call does not continue the last."""

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self._consumer = store.connection.new_consumer()
        self._wait = TransactionWait()
        self._offsets: dict[int, int] | None = None
        """Where the consumer continues, or None if a call failed or was cancelled midway."""

    async def read(self, offsets: Mapping[int, int], limit: int, wait_s: float) -> list[Entry]:
        """See `Cursor.read`. Records that precede an error are returned before it is raised."""
        if offsets != self._offsets:
            await self._seek(offsets)
        entries: list[Entry] = []
        try:
            await self._poll(entries, offsets, limit, wait_s)
            # An empty poll does not prove that there is nothing to read, so ask the leaders.
            # A call without a time limit promises all records, so it also waits for a transaction.
            while (entries or not wait_s) and len(entries) < limit:
                if wait_s and self._consumer.health().state != "ok":
                    break  # a bucket that cannot be read must not hold back the others' records
                if not await self._is_behind(past_transactions=not wait_s):
                    break
                await self._poll(entries, offsets, limit, _POLL_S)
        except RinglogError:
            self._offsets = None  # the next call seeks, and so meets a lasting error again
            if not entries:
                raise
        else:
            self._offsets = {**offsets, **{bucket: offset + 1 for bucket, offset, _ in entries}}
        return entries

    async def end_offsets(self, buckets: Iterable[int]) -> dict[int, int]:
        """Return the offset after the last record of each bucket."""
        partitions = [TopicPartition(self._store.topic.name, bucket) for bucket in buckets]
        ends = await self._consumer.end_offsets(partitions, past_transactions=True)
        return {partition.partition: end for partition, end in ends.items()}

    async def _is_behind(self, *, past_transactions: bool) -> bool:
        consumer = self._consumer
        ends = await consumer.end_offsets(consumer.assignment, past_transactions=past_transactions)
        for partition, end in ends.items():
            if await consumer.position(partition) < end:
                return True
        return False

    async def _seek(self, offsets: Mapping[int, int]) -> None:
        self._offsets = None
        topic = await self._store.describe()
        await self._consumer.assign(TopicPartition(topic.name, bucket) for bucket in offsets)
        # A consumer cannot wait beyond the end of a log, so `_poll` skips the records in between.
        for bucket, end in (await self.end_offsets(offsets)).items():
            self._consumer.seek(topic.name, bucket, min(offsets[bucket], end))
        self._offsets = dict(offsets)

    async def _poll(
        self, entries: list[Entry], offsets: Mapping[int, int], limit: int, wait_s: float
    ) -> None:
        records = await self._consumer.poll(wait_s, min(limit - len(entries), 1 << 20))
        if records:
            self._offsets = None
        elif wait_s:
            self._wait.check(self._consumer.health())
        for record in records:
            if record.offset >= offsets[record.partition]:
                try:
                    entries.append((record.partition, record.offset, _decode(record.value)))
                except (msgspec.DecodeError, TypeError, ValueError, RecursionError) as error:
                    raise _not_a_row(record, error) from error

    async def close(self) -> None:
        """Close the consumer."""
        await self._consumer.close()


def _not_a_row(record: Record, error: Exception) -> DeserializationFailed:
    return DeserializationFailed(
        f"offset {record.offset} in bucket {record.partition} of queue {record.topic!r} is not a "
        f"MessagePack map: {error}",
        record=record,
        hint=f"skip it with set_offset({record.offset + 1}, bucket_id={record.partition})",
    )
