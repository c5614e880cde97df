"""Splitting a partition's acknowledgements into parts that fit in a request."""

from itertools import pairwise

import pytest

from ringlog.client.group.acks.ack_outbox import PendingAcks
from ringlog.client.group.failure_reasons import MAX_REASON_CHARACTERS
from ringlog.client.group.joining.membership import Key
from ringlog.client.protocol.chunking import CHUNK_BYTES, size_of
from ringlog.client.protocol.groups import NACK, NO_OFFSET, Failure, SettlePartition

KEY = Key(b"u" * 16, 0)
FAR = 2**62


def failure(offset: int, reason: str = "") -> Failure:
    return Failure(offset, offset + 1, NACK, 2**31, reason, 2**31)


def parts_of(one: PendingAcks, most: int = CHUNK_BYTES) -> list[SettlePartition]:
    parts = []
    is_last = False
    while not is_last:
        part = one.next_part(KEY, FAR, NO_OFFSET, most=most)
        assert one.has_more == (
            len(part.acked) < len(one.acked) or len(part.failed) < len(one.failed)
        )
        parts.append(part)
        is_last = one.mark_part_stored()
        assert not one.has_more
    return parts


@pytest.mark.parametrize("reason", ["", "€" * MAX_REASON_CHARACTERS])
def test_each_acknowledgement_is_sent_once_oldest_first_in_parts_that_fit(reason: str) -> None:
    offsets = range(FAR, FAR + 20_000, 4)
    acked = [edge for offset in offsets for edge in (offset, offset + 1)]
    failed = [failure(offset + 2, reason) for offset in reversed(offsets)]
    parts = parts_of(PendingAcks(list(acked), failed))
    assert len(parts) > 1
    assert max(size_of(part) for part in parts) <= CHUNK_BYTES
    assert [edge for part in parts for edge in part.acked] == acked
    assert [one for part in parts for one in part.failed] == failed[::-1]
    spans = [(part.acked[0], part.failed[-1].start) for part in parts if part.acked and part.failed]
    assert spans == sorted(spans)
    assert all(end < start for (_, end), (start, _) in pairwise(spans))


def test_part_respects_the_range_limit() -> None:
    one = PendingAcks([0, 1, 4, 9], [failure(2), failure(3)])
    assert [(part.acked, len(part.failed)) for part in parts_of(one, 1)] == [
        ([0, 1], 0),
        ([], 1),
        ([], 1),
        ([4, 9], 0),
    ]


def test_empty_round_sends_one_part_with_the_delivery_end() -> None:
    assert [part.handed_end for part in parts_of(PendingAcks([], []))] == [FAR]


def test_only_the_later_of_two_failures_of_a_record_is_sent() -> None:
    before_reset, behind = Failure(3, 6, NACK, -1, "old", 3), Failure(4, 5, NACK, -1, "new", 1)
    (part,) = parts_of(PendingAcks([], [before_reset, behind]))
    sent = [(one.start, one.end, one.attempt) for one in part.failed]
    assert sent == [(3, 4, 3), (4, 5, 1), (5, 6, 3)]
