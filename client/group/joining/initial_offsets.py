"""Commit the offset at which a group starts a partition, initially and after a backward seek.

An initial offset is stored only once. If two members propose one, the first wins and both read from
there.
"""

from collections.abc import Callable, Mapping
from functools import partial

from ringlog.client.errors import error_from
from ringlog.client.fetch.partition_state import FetchState, FetchStatus
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.group.joining.coordinator_client import CoordinatorClient, CoordinatorRequest
from ringlog.client.network.requests import Response
from ringlog.client.protocol.chunking import chunk_slices
from ringlog.client.protocol.groups import (
    CommitOffsetsRequest,
    CommitOffsetsResponse,
    Grant,
    LedgerView,
)
from ringlog.storage.types import TopicPartition


def resolve_start(fetch_state: FetchState, grant: Grant, reset_ms: int) -> None:
    """Set or look up the starting position of a partition that has no committed offset.

    A partition created after the group began starts at offset 0, so that any records already
    deleted are reported as lost. Other partitions start where `auto_offset_reset` says.
    """
    if grant.from_start:
        fetch_state.start_at(0)
    else:
        fetch_state.resolve(reset_ms)


class InitialOffsets:
    """Sends the commits that set a partition's starting offset."""

    def __init__(
        self,
        coordinator: CoordinatorClient,
        on_ledger: Callable[[AssignedPartition, LedgerView, int], None],
    ) -> None:
        """`on_ledger(partition, ledger, now_ms)` receives the progress that was stored."""
        self._coordinator = coordinator
        self._on_ledger = on_ledger

    def step(
        self,
        requests: list[CoordinatorRequest],
        partitions: Mapping[TopicPartition, AssignedPartition],
        now_ms: int,
    ) -> bool:
        """Commit newly resolved positions. Return True if any partition had one."""
        if now_ms < self._coordinator.not_before_ms:
            return False
        placed = [
            one
            for one in partitions.values()
            if not (
                one.is_committing_start
                or one.is_revoked
                or (one.is_initialized and not one.is_seeking)
            )
            and one.fetch_state is not None
            and one.fetch_state.status is FetchStatus.READY
        ]
        if placed:
            self._commit(
                requests, [one for one in placed if not one.is_initialized], only_first=True
            )
            self._commit(
                requests, [one for one in placed if one.is_initialized and one.finish_seek()]
            )
        return bool(placed)

    def _commit(
        self,
        requests: list[CoordinatorRequest],
        new: list[AssignedPartition],
        *,
        only_first: bool = False,
    ) -> None:
        if not new:
            return
        rows = [one.start_entry() for one in new]
        member = self._coordinator.member
        for part in chunk_slices(rows):
            body = CommitOffsetsRequest(
                member.group_id, member.member_id, member.epoch, rows[part], only_first=only_first
            )
            requests.append(self._coordinator.request(body, partial(self._on_response, new[part])))

    def _on_response(self, asked: list[AssignedPartition], answer: Response, now_ms: int) -> None:
        for assigned in asked:
            assigned.on_start_answered()
        body = answer.body
        if not isinstance(body, CommitOffsetsResponse) or len(body.results) != len(asked):
            self._coordinator.on_error(answer, now_ms)
            return
        for assigned, result in zip(asked, body.results, strict=True):
            if result.error is not None:
                self._coordinator.failed(error_from(result.error), now_ms)
            elif result.ledger is not None:
                self._on_ledger(assigned, result.ledger, now_ms)
