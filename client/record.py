"""The record type that consumers return."""

from contextlib import suppress
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

# The default makes a bare `Record` or `Consumer` a complete annotation.
V_co = TypeVar("V_co", covariant=True, default=Any)

ORIGIN_HEADER = "ringlog.redrive.origin"
"""`TOPIC:PARTITION:TIMESTAMP:` of a redriven copy, then `OFFSET:TIMESTAMP` of its original."""
SET_BY_BROKER = -1
"""Stands for the copy's timestamp in a topic with `LogAppendTime`."""


class Origin(NamedTuple):
    """Where a record was first stored."""

    topic: str
    """The topic's name."""
    partition: int
    """The partition number."""
    offset: int
    """The offset of the original record."""


class Record(msgspec.Struct, Generic[V_co], gc=False, frozen=True):
    """A record received by a consumer. `Record[Order]` is one whose value is an `Order`.

    Every field has a default, so that a test can call a handler with `Record(value=b"...")`.
    """

    topic: str = ""
    """The topic from which the record was read."""
    partition: int = 0
    """The partition number."""
    offset: int = 0
    """The record's offset in the partition."""
    timestamp: int = -1
    """Unix time in milliseconds, or -1 if the record has no timestamp."""
    key: Any = None
    """Bytes or None, or the result of `key_deserializer`."""
    value: V_co = None  # type: ignore[assignment]  # the default is for tests
    """Bytes or None, the result of `value_deserializer`, or an instance of `value_type`."""
    headers: tuple[tuple[str, bytes | None], ...] = ()
    """(name, value) pairs in the order they were sent. Names may repeat."""
    attempt: int = 1
    """The delivery attempt, starting at 1. Always 1 for a consumer without a group."""
    generation: int = 0
    """In a group, distinguishes records that have the same offset because the topic was recreated
    or its log lost records.
    """

    @property
    def origin(self) -> Origin:
        """The record's first topic, partition and offset, however often it was redriven."""
        offset, _ = first_appearance(self)
        return Origin(self.topic, self.partition, offset)


def first_appearance(record: Record[Any], *, if_certain: bool = False) -> tuple[int, int]:
    """Return the offset and the timestamp of the record, or of the one that it is a copy of.

    An application may pass a copy's headers on to new records, which must not be taken for the same
    one. So the header counts only in the partition and with the timestamp that it names. If the
    broker has set the timestamp, that check is impossible, and `if_certain` ignores the header.
    """
    if header := dict(record.headers).get(ORIGIN_HEADER):
        for timestamp_ms in [record.timestamp] if if_certain else [record.timestamp, SET_BY_BROKER]:
            prefix = _prefix(record, timestamp_ms)
            if header.startswith(prefix):
                with suppress(ValueError):
                    offset, timestamp = map(int, header.removeprefix(prefix).split(b":"))
                    return offset, timestamp
    return record.offset, record.timestamp


def origin_header(record: Record[Any], timestamp_ms: int) -> tuple[str, bytes]:
    """Return the header for a copy of the record that is stored with this timestamp."""
    return ORIGIN_HEADER, _prefix(record, timestamp_ms) + b"%d:%d" % first_appearance(record)


def _prefix(record: Record[Any], timestamp_ms: int) -> bytes:
    return f"{record.topic}:{record.partition}:{timestamp_ms}:".encode()
