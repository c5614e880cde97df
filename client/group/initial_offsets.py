"""Commit the offset at which a group starts a partition, initially and after a backward seek.

An initial offset is stored only once. If two members propose one, the first wins and both read from
there.
"""

from collections.abc import Callable, Mapping
from functools import partial

from ringlog.client.errors import error_from
from ringlog.client.fetch.partition_state import Slot, SlotState
from ringlog.client.group.assigned_partition import Holding
from ringlog.client.group.coordinator_client import Ask, Line
from ringlog.client.network.requests import Answer
from ringlog.client.protocol.chunking import portions
from ringlog.client.protocol.groups import (
    CommitOffsetsRequest,
    CommitOffsetsResponse,
    CommitPartition,
    Grant,
    LedgerView,
)
from ringlog.storage.types import TopicPartition


def look_for_beginning(slot: Slot, grant: Grant, reset_ms: int) -> None:
    """Set or look up the starting position of a partition that has no committed offset.

    A partition created after the group began starts at offset 0, so that any records already
    deleted are reported as lost. Other partitions start where `auto_offset_reset` says.
    """
    if grant.from_start:
        slot.start_at(0)
    else:
        slot.look_for(reset_ms)


class Beginnings:
    """Sends the commits that set a partition's starting offset."""

    def __init__(self, line: Line, on_ledger: Callable[[Holding, LedgerView, int], None]) -> None:
        """`on_ledger(partition, ledger, now_ms)` receives the progress that was stored."""
        self._line = line
        self._on_ledger = on_ledger

    def turn(
        self, asks: list[Ask], holdings: Mapping[TopicPartition, Holding], now_ms: int
    ) -> bool:
        """Commit newly resolved positions. Return True if any partition had one."""
        if now_ms < self._line.not_before_ms:
            return False
        placed = [
            one
            for one in holdings.values()
            if not (one.begin_asked or one.is_revoked or (one.begun and not one.is_sought))
            and one.slot is not None
            and one.slot.state is SlotState.READY
        ]
        if placed:
            self._ask(asks, [one for one in placed if not one.begun], only_first=True)
            self._ask(asks, [one for one in placed if one.begun and one.begins_anew()])
        return bool(placed)

    def _ask(self, asks: list[Ask], new: list[Holding], *, only_first: bool = False) -> None:
        if not new:
            return
        rows = []
        for one in new:
            one.begin_asked = True
            rows.append(CommitPartition(one.partition.topic, *one.key, one.beginning, is_seek=True))
        member = self._line.member
        for part in portions(rows):
            body = CommitOffsetsRequest(
                member.group_id, member.member_id, member.epoch, rows[part], only_first=only_first
            )
            asks.append(self._line.ask(body, partial(self._on_answer, new[part])))

    def _on_answer(self, asked: list[Holding], answer: Answer, now_ms: int) -> None:
        for holding in asked:
            holding.begin_asked = False
        body = answer.body
        if not isinstance(body, CommitOffsetsResponse) or len(body.results) != len(asked):
            self._line.on_error(answer, now_ms)
            return
        for holding, result in zip(asked, body.results, strict=True):
            if result.error is not None:
                self._line.failed(error_from(result.error), now_ms)
            elif result.ledger is not None:
                self._on_ledger(holding, result.ledger, now_ms)
