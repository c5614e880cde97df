"""The Raft messages that wait for the bulk link to one broker.

The messages of one partition stay in order. Otherwise live appends overtake the backlog of lagging
partitions, which still gets its turn after each `MESSAGE_BYTES` that have overtaken it.
"""

from collections import Counter, deque
from collections.abc import Sequence
from typing import Final

import msgspec

from ringlog.replication.messages import Append, Payload, Row, encode_rows
from ringlog.replication.peer_budget import MAX_PEER_BYTES
from ringlog.storage.types import Buffer

MAX_QUEUED_BYTES: Final = 2 * MAX_PEER_BYTES
"""Leaves room for what the peer's budget does not count, since a dropped append costs a resend."""

MAX_QUEUED_ROWS: Final = 100_000
"""The limit for messages with little or no payload, such as the probes for a stalled link."""

MESSAGE_BYTES: Final = 1 << 20
"""Maximum payload combined into one bulk message. A larger Raft message is sent alone."""

BULK_MESSAGE_ROWS: Final = 256

SMALL_FRAME_BYTES: Final = 64 << 10
"""Adjacent payload frames below this size are joined, as copying is cheaper than a frame."""


class _Queued(msgspec.Struct):
    number: int
    row: Row
    payload: Payload
    size_bytes: int


class BulkQueue:
    """Holds at most `MAX_QUEUED_BYTES` of payload, or a single larger message.

    Small messages are combined into one bulk message.
    """

    def __init__(self) -> None:
        self._live: deque[_Queued] = deque()
        self._backlog: deque[_Queued] = deque()
        self._in_backlog: Counter[tuple[bytes, int]] = Counter()
        """The number of messages in `_backlog`, for each partition that has any."""
        self._count = 0
        self._overtaking_bytes = 0
        self._head: list[Buffer] | None = None
        self._head_bytes = self._head_rows = 0
        self.size_bytes = 0
        """The total queued payload, including the head."""

    def put(self, row: Row, payload: Payload) -> bool:
        """Queue a message. Return False if the queue is full."""
        size_bytes = sum(map(len, payload))
        if self.size_bytes and self.size_bytes + size_bytes > MAX_QUEUED_BYTES:
            return False
        if len(self._live) + len(self._backlog) >= MAX_QUEUED_ROWS:
            return False
        self.size_bytes += size_bytes
        topic_uuid, partition, _, message = row
        if len(payload) > 1:
            payload = _joined(payload)
        self._count += 1
        row = (topic_uuid, partition, len(payload), message)
        queued = _Queued(self._count, row, payload, size_bytes)
        is_committed = type(message) is Append and message.previous.offset < message.commit.offset
        if (payload and is_committed) or (topic_uuid, partition) in self._in_backlog:
            self._in_backlog[topic_uuid, partition] += 1
            self._backlog.append(queued)
        else:
            self._live.append(queued)
        return True

    def head(self) -> list[Buffer] | None:
        """Return the frames to send next, or None. They stay the same until `sent` is called."""
        if self._head is None and (self._live or self._backlog):
            self._head = self._pack()
        return self._head

    def sent(self) -> int:
        """Remove the head after it has been sent, and return its number of Raft messages."""
        assert self._head is not None
        self._head = None
        self.size_bytes -= self._head_bytes
        return self._head_rows

    def clear(self) -> int:
        """Empty the queue, and return the number of Raft messages dropped."""
        dropped = len(self._live) + len(self._backlog)
        if self._head is not None:
            dropped += self._head_rows
        self._live.clear()
        self._backlog.clear()
        self._in_backlog.clear()
        self._head = None
        self.size_bytes = 0
        return dropped

    def _pack(self) -> list[Buffer]:
        rows: list[Row] = []
        payloads: list[Buffer] = []
        size_bytes = 0
        while (queue := self._next_queue()) and len(rows) < BULK_MESSAGE_ROWS:
            if rows and size_bytes + queue[0].size_bytes > MESSAGE_BYTES:
                break
            queued = queue.popleft()
            if queue is self._backlog:
                self._leave_backlog(queued)
            elif self._backlog:
                self._overtaking_bytes += queued.size_bytes
            rows.append(queued.row)
            payloads.extend(queued.payload)
            size_bytes += queued.size_bytes
        self._head_bytes, self._head_rows = size_bytes, len(rows)
        return encode_rows(rows, payloads)

    def _next_queue(self) -> deque[_Queued]:
        if not (self._live and self._backlog):
            return self._live or self._backlog
        # The backlog overtakes nothing, because an older live message may be of its partition.
        is_older = self._backlog[0].number < self._live[0].number
        return self._backlog if is_older and self._overtaking_bytes >= MESSAGE_BYTES else self._live

    def _leave_backlog(self, queued: _Queued) -> None:
        self._overtaking_bytes = max(
            0, min(self._overtaking_bytes, 2 * MESSAGE_BYTES) - queued.size_bytes
        )
        key = queued.row[:2]
        self._in_backlog[key] -= 1
        if not self._in_backlog[key]:
            del self._in_backlog[key]


def _joined(payload: Sequence[Buffer]) -> Payload:
    """Join adjacent small frames. Each resulting frame still contains only whole batches."""
    found: list[Buffer] = []
    small: list[Buffer] = []
    for frame in payload:
        if len(frame) < SMALL_FRAME_BYTES:
            small.append(frame)
            continue
        if small:
            found.append(b"".join(small))
            small = []
        found.append(frame)
    if small:
        found.append(b"".join(small))
    return tuple(found)
