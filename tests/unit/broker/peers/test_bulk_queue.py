"""Tests for the bulk queue's ordering, size limit and batching."""

import pytest

from ringlog.broker.peers import bulk_queue
from ringlog.broker.peers.bulk_queue import (
    BULK_MESSAGE_ROWS,
    MAX_QUEUED_BYTES,
    MESSAGE_BYTES,
    SMALL_FRAME_BYTES,
    BulkQueue,
)
from ringlog.replication.messages import Addressed, Append, Payload, Row, decode
from ringlog.storage.types import LeaderEpoch, Offset, Position

AT = Position(Offset(0), 0)
APPEND = Append(1, AT, LeaderEpoch(0), AT, AT)


def row(partition: int) -> Row:
    return (bytes(16), partition, 0, APPEND)


def taken(queue: BulkQueue) -> list[list[Addressed]]:
    """Drain the queue and return its bulk messages."""
    messages = []
    while (frames := queue.head()) is not None:
        messages.append(decode(frames))
        assert queue.sent() == len(messages[-1])
    assert queue.size_bytes == 0
    return messages


def filled(*sizes: int) -> BulkQueue:
    queue = BulkQueue()
    for partition, size_bytes in enumerate(sizes):
        assert queue.put(row(partition), (bytes(size_bytes),))
    return queue


def test_small_messages_are_combined_and_a_large_one_is_sent_alone() -> None:
    half = MESSAGE_BYTES // 2
    queue = filled(half, half, 1, 10 * MESSAGE_BYTES, 1, 1)
    assert [[m.partition for m in part] for part in taken(queue)] == [[0, 1], [2], [3], [4, 5]]


def test_number_of_combined_messages_is_limited() -> None:
    queue = filled(*[1] * (BULK_MESSAGE_ROWS + 1))
    assert [len(part) for part in taken(queue)] == [BULK_MESSAGE_ROWS, 1]


def test_head_is_unchanged_until_it_is_sent() -> None:
    queue = filled(1)
    head = queue.head()
    assert queue.put(row(1), (b"x",))
    assert queue.head() is head
    assert queue.sent() == 1
    assert [m.partition for part in taken(queue) for m in part] == [1]


def test_limit_is_in_bytes_and_includes_the_head(monkeypatch: pytest.MonkeyPatch) -> None:
    assert MAX_QUEUED_BYTES == 128 << 20
    monkeypatch.setattr(bulk_queue, "MAX_QUEUED_BYTES", 10)
    queue = filled(6)
    queue.head()
    assert not queue.put(row(1), (bytes(5),))
    assert queue.put(row(2), (bytes(4),))
    queue.sent()
    assert queue.put(row(3), (bytes(6),))
    assert [m.partition for part in taken(queue) for m in part] == [2, 3]


def test_message_over_the_limit_is_accepted_by_an_empty_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(bulk_queue, "MAX_QUEUED_BYTES", 10)
    queue = filled(11)
    assert not queue.put(row(1), (b"x",))
    assert len(taken(queue)) == 1


def test_clear_empties_the_queue_and_returns_the_count() -> None:
    queue = filled(1, 1, MESSAGE_BYTES)
    assert queue.clear() == 3
    queue = filled(1, 1, MESSAGE_BYTES)
    queue.head()
    assert queue.clear() == 3
    assert queue.head() is None
    assert queue.size_bytes == 0
    assert queue.clear() == 0


@pytest.mark.parametrize(
    ("payload", "frames"),
    [
        ((b"a", b"b", b"c"), (b"abc",)),
        ((b"a", bytes(SMALL_FRAME_BYTES), b"b", b"c"), (b"a", bytes(SMALL_FRAME_BYTES), b"bc")),
        ((bytes(SMALL_FRAME_BYTES),) * 2, (bytes(SMALL_FRAME_BYTES),) * 2),
        ((b"a",), (b"a",)),
        ((memoryview(b"ab"), bytearray(b"c")), (b"abc",)),
    ],
)
def test_small_frames_of_a_message_are_joined(payload: Payload, frames: Payload) -> None:
    queue = BulkQueue()
    queue.put(row(0), payload)
    ((message,),) = taken(queue)
    assert message.payload == frames
    assert message.message == APPEND
