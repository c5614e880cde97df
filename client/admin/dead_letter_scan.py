"""Read dead letters oldest first across partitions, in bounded memory.

Each partition buffers its share of `BUFFER_BYTES`, but at least one dead letter.
"""

import heapq
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial

from msgspec import structs

from ringlog.client.admin.dead_letter_topic import (
    DeadLetterTopic,
    FetchedRecords,
    RedrivenOffsets,
    fetch_records,
    list_offset_bounds,
)
from ringlog.client.admin.redrive import size_of
from ringlog.client.group_info import DeadLetter
from ringlog.client.network.operations import Steps
from ringlog.client.runtime.config import check_callback_result

BUFFER_BYTES = 32 << 20
OBJECT_BYTES = 2_000
"""Roughly what the objects of one dead letter add to its stored size."""
FETCHED_TOGETHER = 16

Visit = Callable[[DeadLetter], object]
Progress = Mapping[DeadLetterTopic, Mapping[int, RedrivenOffsets]]
"""The redriven offsets of each partition of some dead-letter topics."""


class _Partition:
    """The dead letters of one partition that the scan has yet to visit."""

    def __init__(
        self, dlq: DeadLetterTopic, number: int, offsets: range, redriven: RedrivenOffsets
    ) -> None:
        self.dlq = dlq
        self.number = number
        self.unread = offsets
        self.letters: deque[DeadLetter] = deque()
        self._redriven = redriven

    def keep(self, fetched: FetchedRecords, room_bytes: int, *, pending: bool) -> None:
        """Buffer as many of the fetched dead letters as fit. The others are fetched again."""
        reached = fetched.end
        for record in fetched.records:
            if room_bytes <= 0 or record.offset not in self.unread:
                reached = record.offset
                break
            is_redriven = record.offset in self._redriven
            if not (pending and is_redriven) and (letter := DeadLetter.of(record)) is not None:
                self.letters.append(structs.replace(letter, redriven=is_redriven))
                room_bytes -= size_of(letter) + OBJECT_BYTES
        self.unread = range(reached, self.unread.stop)


def scan(progress: Progress, visit: Visit, timeout_ms: int, *, pending: bool) -> Steps[None]:
    """Pass the dead letters that exist now to `visit`, until it returns False."""
    topics = []
    for dlq, redriven in progress.items():
        topics.append((yield from _partitions_of(dlq, redriven, timeout_ms, pending=pending)))
    partitions = [one for rows in topics for one in rows]
    share_bytes = 1 + BUFFER_BYTES // max(1, len(partitions))
    fill = partial(_fill, share_bytes=share_bytes, timeout_ms=timeout_ms, pending=pending)
    for rows in topics:
        yield from fill(rows)
    heads = [(one.letters[0].parked_ms, at) for at, one in enumerate(partitions) if one.letters]
    heapq.heapify(heads)
    while heads:
        _, at = heapq.heappop(heads)
        oldest = partitions[at]
        result = visit(oldest.letters.popleft())
        check_callback_result("visit", result)
        if result is False:
            return
        if not oldest.letters:
            yield from fill([oldest])
        if oldest.letters:
            heapq.heappush(heads, (oldest.letters[0].parked_ms, at))


def _partitions_of(
    dlq: DeadLetterTopic, redriven: Mapping[int, RedrivenOffsets], timeout_ms: int, *, pending: bool
) -> Steps[list[_Partition]]:
    partitions = []
    for number, (start, end) in enumerate((yield from list_offset_bounds(dlq, timeout_ms))):
        if offsets := range(max(start, redriven[number].committed) if pending else start, end):
            partitions.append(_Partition(dlq, number, offsets, redriven[number]))
    return partitions


def _fill(
    partitions: list[_Partition], *, share_bytes: int, timeout_ms: int, pending: bool
) -> Steps[None]:
    """Fetch until each of these partitions of one topic has a dead letter, or is at its end."""
    while empty := [one for one in partitions if one.unread and not one.letters]:
        offsets = {one.number: one.unread.start for one in empty[:FETCHED_TOGETHER]}
        fetched = yield from fetch_records(empty[0].dlq, offsets, timeout_ms)
        for one in empty[:FETCHED_TOGETHER]:
            one.keep(fetched.pop(one.number), share_bytes, pending=pending)
