"""The relay's position: the rows of the last batch that it committed. This is a stored format.

It is the latest record of the compacted topic `ringlog-outbox.NAME`, as JSON. It holds no offsets,
so it stays right in a mirror or a restored copy. The relay's transactional id has the same name.
"""

from collections import deque
from typing import Literal

import msgspec

from ringlog.client import Consumer, InvalidArgument, Record, TopicPartition

PREFIX = "ringlog-outbox."
KEY = b"position"
TOPIC_SETTINGS = {"cleanup.policy": "compact", "segment.bytes": 1 << 20}


class Position(msgspec.Struct, frozen=True, kw_only=True):
    """Rows that are stored in the cluster, and may still be in the database."""

    version: Literal[1] = 1
    outbox: str
    """The UUID of the outbox's identity."""
    ids: list[int]
    uuids: list[str]


def read_position(consumer: Consumer, topic: str) -> Position | None:
    """Return the last committed position, or None if there is none yet."""
    record = last_record(consumer, topic)
    return None if record is None else _decoded(topic, record.value)


def last_record(consumer: Consumer, topic: str) -> Record | None:
    """Return the record that has the last committed position."""
    partition = TopicPartition(topic, 0)
    end = consumer.end_offsets([partition])[partition]
    # Much may be waiting for compaction, so look at the end first. A replay reads as far as the
    # last commit, even if `end` is behind that.
    count = 8
    while True:
        first = consumer.beginning_offsets([partition])[partition]
        start = max(first, end - count)
        records = (one for one in consumer.replay(topic, {0: start}) if one.key == KEY)
        if last := deque(records, maxlen=1):
            return last[0]
        if start == first:
            return None
        count *= 8


def _decoded(topic: str, value: bytes | None) -> Position:
    try:
        return msgspec.json.decode(value or b"", type=Position)
    except msgspec.DecodeError as error:
        raise InvalidArgument(
            f"cannot read the relay's position in topic {topic!r}: {error}",
            hint="upgrade ringlog if a later release wrote it. Otherwise delete the topic, which "
            "may repeat the last batch",
        ) from None
