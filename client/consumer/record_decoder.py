"""Buffered batches to records, on the thread of whoever polls.

Owns decoding, deserializers and the move of a position past what is handed out. Must not know
requests or waiting. The owner's lock is held only where state is shared, never while a batch
is decoded or a deserializer runs: one thread takes at a time.

Invariants:
    HO1 A position moves past a record exactly when the record is handed out; both happen in one
        step under the lock, so that a seek or pause comes before or after it. Ctrl-C amid that
        step undoes it.
    HO2 A batch that fails a check halts its partition before any record of it is handed out.
    HO3 A record whose deserializer raises is not passed: the error comes again until a seek,
        and the other partitions have their turn in between. Unless errors are not to be raised:
        then it is told to the gate, if there is one, and never handed out. Where there is a gate
        and the error is raised, the record is handed out with it, once, for a verdict.
    HO4 A turn is one batch, or as much of it as is asked for. At most `MAX_LEFT` batches are left
        decoded when a turn begins, beside those of partitions that hold back: one more is handed
        out to its end first.
    HO5 Of a partition with a gate only what the gate chose is deserialized and handed out.
    HO6 Other threads see which deserializer is at work, and with what. One that hangs can be gone
        round: what it makes after that is dropped.
    HO7 When the time of a take is up, no deserializer is begun but for its first record.
    HO8 A take that has records ends once it has unpacked `UNPACKED_BYTES` from compressed batches
        of few records: `buffer_memory` counts them as they are stored.
    HO9 Of compressed batches whose partitions hold back, or that are handed out, only the last
        `MAX_LEFT` stay decoded.
"""

import logging
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from types import CoroutineType
from typing import NamedTuple

from msgspec import structs

from ringlog.client.consumer.config import Deserializer
from ringlog.client.errors import CorruptRecord, DeserializationFailed, InvalidArgument
from ringlog.client.fetch.deserializing import Deserializing
from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.partition_state import CORRUPT_HINT, Chunk
from ringlog.client.fetch.prefetch import stored_bytes
from ringlog.client.group.failure_reasons import reason_of
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.record import Record
from ringlog.client.runtime.config import refuse_unrun
from ringlog.storage.errors import CodecMissing, CorruptBatch
from ringlog.storage.records.batch import check_batch
from ringlog.storage.records.codec import decode_as

log = logging.getLogger("ringlog.client")

MAX_LEFT = 4
"""Decoded batches are not counted in `buffer_memory`, and may be many times their stored size."""

UNPACKED_BYTES = 16 << 20
FEW_RECORDS = 128
"""Of batches with more, a take of the usual size opens a handful: to weigh them would only cost."""

Sink = Callable[[list[Record]], object]
"""Gets records, in order per partition, with the lock held; built in, so that it is one step."""


class _Choice(NamedTuple):
    """Records of a chunk that are dealt with together, and those of them to hand out."""

    raw: list[Record]
    records: list[Record]
    stamp: int


class _Made(NamedTuple):
    """What the deserializers made of the first `passed` records of a choice."""

    records: list[Record]
    passed: int
    spoiled: list[tuple[Record, str]]
    error: DeserializationFailed | None


class HandOut:
    """Takes records out of a fetcher. One per consumer."""

    def __init__(
        self,
        fetcher: Fetcher,
        lock: AbstractContextManager[object],
        key: Deserializer | None,
        value: Deserializer | None,
        *,
        fails: bool = True,
        deserializing: Deserializing | None = None,
    ) -> None:
        """Take from `fetcher`; `fails`: whether an error of a deserializer is raised."""
        self._fetcher = fetcher
        self._lock = lock
        self._key = key
        self._value = value
        self._fails = fails
        self._deserializing = deserializing or Deserializing()
        self._open: list[Chunk] = []
        """Where a batch may be handed out in part, in the order in which they were begun."""
        self._unpacked: list[Chunk] = []
        """Where a compressed batch is decoded, the latest last."""
        self._is_busy = False
        self._unpacked_bytes = 0

    def take(
        self, max_records: int, sink: Sink, *, raises: bool = True, until_ms: int = sys.maxsize
    ) -> int:
        """Give `sink` up to `max_records` records that are buffered now; returns how many.

        `raises`: whether an error of a deserializer may come out now. `until_ms`: HO7.

        Raises:
            DeserializationFailed: the next record's deserializer raised, and nothing came before.
            InvalidArgument: called by a deserializer, or one gave a coroutine.
        """
        if self._is_busy:
            raise InvalidArgument(
                "a deserializer asked for records while its own is being handed out",
                hint="read other topics with a consumer of their own",
            )
        self._is_busy = True
        try:
            return self._take(max_records, sink, until_ms, raises=raises)
        finally:
            self._is_busy = False

    def _take(self, max_records: int, sink: Sink, until_ms: int, *, raises: bool) -> int:
        count = passed = self._unpacked_bytes = 0
        while count < max_records and not (passed and self._has_had_enough(until_ms)):
            chunk = self._next_chunk()
            if chunk is None:
                break
            if chunk.index >= len(chunk.batch) and not self._decode_next(chunk):
                continue
            choice = self._choose(chunk, max_records - count)
            if choice is None:
                continue
            made = self._deserialized(chunk, choice.records, until_ms)
            # The others first: they have nothing to do with it.
            tells = made.error is not None and raises and not (count or made.records)
            if not self._commit(chunk, choice, made, sink, tells=tells):
                continue
            count += len(made.records)
            passed += made.passed
            self._deserializing.passed_over += len(made.spoiled)
            if made.error is not None:
                with self._lock:
                    self._open.remove(chunk)
                    self._fetcher.turns.put_last(chunk.slot)
                if tells:
                    raise made.error
                break
        return count

    def _has_had_enough(self, until_ms: int) -> bool:
        return self._unpacked_bytes >= UNPACKED_BYTES or monotonic_ms() >= until_ms

    def _next_chunk(self) -> Chunk | None:
        with self._lock:
            left = self._open = [
                one
                for one in self._open
                if one.index < len(one.batch) and one.is_live and not one.slot.holds_back
            ]
            if len(left) > MAX_LEFT:
                return left[-1]
            chunk = self._fetcher.next_chunk()
            if chunk is not None and chunk not in left:
                left.append(chunk)
            return chunk

    def _choose(self, chunk: Chunk, most: int) -> _Choice | None:
        """The next records to hand out; None: none of these, or not now."""
        raw = chunk.batch[chunk.index : chunk.index + most]
        gate = chunk.slot.gate
        if gate is None:
            return _Choice(raw, raw, 0)
        with self._lock:
            if not chunk.is_live or chunk.slot.holds_back:
                return None
            passed, chosen = gate.choose(raw)
            if chosen:
                return _Choice(raw[:passed], chosen, gate.stamp)
            self._pass(chunk, raw[:passed])
            return None

    def _commit(
        self, chunk: Chunk, choice: _Choice, made: _Made, sink: Sink, *, tells: bool
    ) -> bool:
        """Hand records out; False: a seek, a pause or a gate came first.

        `tells`: the application is about to hear of the error.
        """
        with self._lock:
            slot, gate = chunk.slot, chunk.slot.gate
            if not chunk.is_live or slot.holds_back:
                return False
            if gate is not None and gate.stamp != choice.stamp:
                return False
            index, position, sunk = chunk.index, slot.position, list[object]()
            undo = None if gate is None else gate.checkpoint()
            try:
                self._hand(chunk, choice, made, tells=tells)
                sunk.extend(map(sink, (made.records,)))  # one step: done, and known to be
            except BaseException:
                if not sunk:
                    if chunk not in slot.chunks:
                        slot.chunks.appendleft(chunk)
                        self._fetcher.buffered_bytes += len(chunk.data)
                    chunk.index, slot.position = index, position
                    if undo is not None:
                        undo()
                raise
            return True

    def _hand(self, chunk: Chunk, choice: _Choice, made: _Made, *, tells: bool) -> None:
        raw, gate = choice.raw, chunk.slot.gate
        if made.passed < len(choice.records):
            left = choice.records[made.passed]
            raw = [one for one in raw if one.offset < left.offset]
            if gate is not None and tells:
                raw.append(left)
                gate.tell(left)
        self._pass(chunk, raw)
        chunk.slot.had += made.passed
        if gate is not None and made.passed:
            gate.hand(choice.records[: made.passed], made.spoiled)

    def _pass(self, chunk: Chunk, records: list[Record]) -> None:
        index = chunk.index + len(records)
        if index >= len(chunk.batch) and chunk.position_bytes >= len(chunk.data):
            self._fetcher.finish(chunk)
        elif records:
            chunk.index, chunk.slot.position = index, records[-1].offset + 1

    def _decode_next(self, chunk: Chunk) -> bool:
        """Decode the chunk's next batch. False: nothing in it to hand out."""
        slot = chunk.slot
        problem: CorruptRecord | None = None
        try:
            header = check_batch(chunk.data, chunk.position_bytes, max_bytes=len(chunk.data))
            batch = decode_as(
                partial(Record, *slot.partition),
                chunk.data,
                chunk.position_bytes,
                header,
                from_offset=chunk.offset,
            )
        except (CorruptBatch, CodecMissing) as error:
            problem = CorruptRecord(
                f"{slot.partition} at offset {slot.position}: {error}",
                hint=error.hint or CORRUPT_HINT,
            )
            problem.__cause__ = error
        else:
            if header.codec and len(batch) < FEW_RECORDS:
                self._unpacked_bytes += sum(map(stored_bytes, batch))
            ask = slot.generation_of
            if ask is not None and (generation := ask(header.leader_epoch, header.base_offset)):
                batch = [structs.replace(one, generation=generation) for one in batch]
            end_bytes = chunk.position_bytes + header.size_bytes
            chunk.batch, chunk.index, chunk.position_bytes = batch, 0, end_bytes
            if header.codec:
                self._note_unpacked(chunk)
            if chunk.batch:
                return True
        with self._lock:
            if chunk.is_live:
                if problem is not None:
                    self._fetcher.fail(slot, problem)
                elif chunk.is_done:
                    self._fetcher.finish(chunk)
        return False

    def _note_unpacked(self, chunk: Chunk) -> None:
        """HO9."""
        with self._lock:
            others = [
                one for one in self._unpacked if one.batch and one.is_live and one is not chunk
            ]
            self._unpacked = [*others, chunk]
            idle = [one for one in others if one.slot.holds_back or one.index >= len(one.batch)]
            for one in idle[:-MAX_LEFT]:
                one.put_away()

    def _hand_up_to(self, chunk: Chunk, record: Record) -> list[Record]:
        """HO6, with the lock held: the gate holds `record` and those before it, which nobody gets.

        Returns them; none where it is not among the next any more.
        """
        gate = chunk.slot.gate
        raw = [one for one in chunk.batch[chunk.index :] if one.offset <= record.offset]
        if gate is None or not raw or not chunk.is_live or chunk.slot.holds_back:
            return []
        _, chosen = gate.choose(raw)  # anew: it is long ago
        if not chosen or chosen[-1].offset != record.offset:
            return []
        self._pass(chunk, raw)
        gate.hand(chosen, [])
        gate.stamp += 1
        return chosen

    def _deserialized(self, chunk: Chunk, records: list[Record], until_ms: int) -> _Made:
        """Records until time is up, or up to the first whose deserializer raises."""
        if self._key is None and self._value is None:
            return _Made(records, len(records), [], None)
        try:
            return self._deserialize_each(chunk, records, until_ms)
        finally:
            self._deserializing.now = None

    def _deserialize_each(self, chunk: Chunk, records: list[Record], until_ms: int) -> _Made:
        shown, hand_up_to = self._deserializing, partial(self._hand_up_to, chunk)
        hint = _SEEK_HINT if chunk.slot.gate is None else _GROUP_HINT
        done: list[Record] = []
        spoiled: list[tuple[Record, str]] = []
        for count, record in enumerate(records):
            key, value, now_ms = record.key, record.value, monotonic_ms()
            if now_ms >= until_ms and count:
                return _Made(done, count, spoiled, None)
            try:
                if self._key is not None:
                    shown.now = "key_deserializer", record, now_ms, hand_up_to
                    key, now_ms = self._key(key), monotonic_ms()
                if self._value is not None:
                    shown.now = "value_deserializer", record, now_ms, hand_up_to
                    value = self._value(value)
            except Exception as cause:  # noqa: BLE001  (whatever a user's function raises)
                error = _failed(record, cause, hint)
                if self._fails:
                    return _Made(done, count, spoiled, error)
                log.warning("%s; not handed out, as deserialization_errors says", error.cause)
                spoiled.append((record, error.cause))
            else:
                # No fault of the record, which must not be passed over or parked for it.
                if isinstance(key, CoroutineType):
                    refuse_unrun("key_deserializer", key)
                if isinstance(value, CoroutineType):
                    refuse_unrun("value_deserializer", value)
                done.append(structs.replace(record, key=key, value=value))
        return _Made(done, len(records), spoiled, None)


_SEEK_HINT = "seek to offset {following} to skip it, or set deserialization_errors"
_GROUP_HINT = (
    "reject(error.record) sends it to the dead letters, ack(error.record) passes it over; or set "
    "deserialization_errors"
)


def _failed(record: Record, cause: Exception, hint: str) -> DeserializationFailed:
    error = DeserializationFailed(
        f"for {record.topic}-{record.partition} at offset {record.offset} a deserializer raised "
        f"{reason_of(cause)}",
        record=record,
        hint=hint.format(following=record.offset + 1),
    )
    error.__cause__ = cause
    return error
