"""The records of a companion topic, in which scheduled records wait. They are a stored format.

The key is the record's id, and a tombstone cancels it. Headers say when and how to deliver it. The
broker's own records have keys that begin with a zero byte.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ringlog.client.protocol.struct import Int64, Message
from ringlog.storage.shell import shell_command

SUFFIX = ".ringlog-scheduled"
"""Appended to a topic's name to name its companion."""
SCHEDULED_FOR = "ringlog.scheduled_for"
"""The internal setting that marks a companion topic. Its value is the name of the target topic."""

DELIVER_AT = "ringlog.deliver_at"
"""The due time, as decimal Unix milliseconds. The delivered record keeps it."""
KEY = "ringlog.key"
"""The delivered record's key, which may be null. The default is the id."""
PARTITION = "ringlog.partition"
"""The delivered record's partition. The default depends on the CRC-32 of its key, or of the id.

The last header of this name is a number. An earlier one may name a built-in partitioner, which then
places the key at delivery instead.
"""
ID = "ringlog.schedule_id"
"""Added to the delivered record."""
OWN_HEADERS = frozenset({DELIVER_AT, KEY, PARTITION, ID})

RESERVED_PREFIX = b"\0"
MAX_ID_BYTES = 255
LATEST_DUE_MS = 253_402_300_799_999
"""The end of the year 9999."""

Header = tuple[str, bytes | None]


class PrepareScheduleRequest(Message):
    """Find a topic's companion. With `create`, it is made if missing, by the controller."""

    topic: str
    create: bool
    timeout_ms: Int64


class PrepareScheduleResponse(Message):
    """What the target topic accepts."""

    exists: bool
    max_record_bytes: Int64
    needs_key: bool


class Pending(NamedTuple):
    """A scheduled record, with the key and headers with which it will be delivered."""

    due_ms: int
    partition: int | None
    key: bytes | None
    headers: list[Header]


def creation_hint(companion: str) -> str:
    """Return how a missing companion is created."""
    return "the first schedule or cancel creates it; for Kafka producers, run " + shell_command(
        "ringlog scheduled prepare", companion.removesuffix(SUFFIX)
    )


def target_of(name: str, config: Mapping[str, str]) -> str:
    """Return the topic for which this one holds scheduled records, or ""."""
    target = config.get(SCHEDULED_FOR, "")
    return target if name == target + SUFFIX else ""  # a renamed copy delivers nothing


def pending_of(record_id: bytes, headers: Sequence[Header]) -> Pending:
    """Interpret a record of a companion topic, or raise ValueError."""
    own = {name: value for name, value in headers if name in OWN_HEADERS}
    due_ms = _number(own, DELIVER_AT)
    kept = [header for header in headers if header[0] not in OWN_HEADERS]
    return Pending(
        due_ms,
        _number(own, PARTITION) if PARTITION in own else None,
        own.get(KEY, record_id),
        [*kept, (DELIVER_AT, b"%d" % due_ms), (ID, record_id)],
    )


def partitioner_name(headers: Sequence[Header]) -> str:
    """Return the partitioner that a record names in its `PARTITION` headers, or ""."""
    values = [value or b"" for name, value in headers if name == PARTITION]
    return values[0].decode(errors="replace") if len(values) > 1 else ""


def _number(headers: dict[str, bytes | None], name: str) -> int:
    text = headers.get(name) or b""
    if not text.isdigit() or len(text) > len(str(LATEST_DUE_MS)) or int(text) > LATEST_DUE_MS:
        raise ValueError(f"its header {name} is missing, or is not a decimal number in range")
    return int(text)
