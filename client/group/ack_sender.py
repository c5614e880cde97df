"""Send acknowledgements to the coordinator and handle its responses.

- An acknowledgement whose outcome is unknown is sent again. The coordinator counts it only once.
- An acknowledgement that is refused permanently is dropped with a warning, and its record is
  delivered again.
- Requests are split so that none exceeds the size that brokers accept.
- After a retriable refusal, the oldest range is sent alone and the count then doubles with each
  success. A coordinator at its limit accepts only some ranges and does not say which.
- Partitions that were refused are sent in separate requests, because the coordinator may delay its
  response while it waits for an unavailable partition leader.
"""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Protocol

from ringlog.client.errors import RinglogError, error_from, some_of
from ringlog.client.group.assigned_partition import Holding
from ringlog.client.group.coordinator_client import Ask, Line
from ringlog.client.network.requests import Answer
from ringlog.client.protocol.chunking import portions
from ringlog.client.protocol.groups import (
    NO_CARE,
    NO_OFFSET,
    SettlePartition,
    SettleRequest,
    SettleResponse,
)
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")


class OnCare(Protocol):
    """Callback for the coordinator's response to a request to end poison-record isolation."""

    def __call__(self, *, is_kept: bool) -> None:
        """Handle the response. `is_kept` is True if the coordinator refused to end isolation."""


class Settling:
    """Sends the acknowledgements of all assigned partitions."""

    def __init__(
        self,
        line: Line,
        on_stored: Callable[[Holding, range], None],
        on_late: Callable[[Holding], None],
        on_care: OnCare,
    ) -> None:
        """Set the callbacks, each of which is called once per partition in a response.

        `on_stored` receives the partition and the offsets of the isolation batch that may now be
        delivered. `on_late` receives a partition whose acknowledgements were refused for good.
        """
        self._line = line
        self._on_stored = on_stored
        self._on_late = on_late
        self._on_care = on_care

    def turn(
        self,
        asks: list[Ask],
        holdings: Mapping[TopicPartition, Holding],
        alone: Mapping[TopicPartition, int],
        now_ms: int,
        *,
        tells: bool,
    ) -> None:
        """Create the settle requests that are due.

        Args:
            asks: The list to append the requests to.
            holdings: All assigned partitions.
            alone: The isolation update to report for a partition (`SettlePartition.alone`).
            now_ms: The current time.
            tells: True to send all pending acknowledgements, False to send only urgent ones.
        """
        if now_ms < self._line.not_before_ms:
            return
        kinds: dict[bool, list[tuple[Holding, SettlePartition]]] = {}
        for holding in holdings.values():
            named = alone.get(holding.partition, NO_OFFSET)
            is_urgent = holding.is_revoked or holding.rounds < holding.awaited_rounds
            row = holding.request(tells=tells or is_urgent, alone=named, now_ms=now_ms)
            if row is not None:
                kinds.setdefault(holding.is_refused, []).append((holding, row))
        member = self._line.member
        for kind in kinds.values():
            asked, rows = [one for one, _ in kind], [row for _, row in kind]
            for part in portions(rows):
                body = SettleRequest(
                    member.group_id, member.member_id, member.epoch, rows[part], member.handlers
                )
                asks.append(self._line.ask(body, partial(self._on_answer, asked[part], holdings)))

    def _on_answer(
        self,
        asked: list[Holding],
        holdings: Mapping[TopicPartition, Holding],
        answer: Answer,
        now_ms: int,
    ) -> None:
        body = answer.body
        if not isinstance(body, SettleResponse) or len(body.results) != len(asked):
            for holding in asked:
                holding.on_lost()
            self._line.on_error(answer, now_ms)
            return
        for holding, result in zip(asked, body.results, strict=True):
            part = holding.sent.part if holding.sent is not None else None
            holding.refusal = None if result.error is None else error_from(result.error)
            if holding.refusal is not None:
                self._refused(holding, holding.refusal, now_ms)
            elif part is not None and holdings.get(holding.partition) is holding:
                holding.on_stored(result, now_ms)
                if part.alone == NO_CARE:
                    self._on_care(is_kept=result.keeps_care)
                is_named = part.alone != NO_OFFSET
                end = max(part.alone + 1, result.alone_end) if is_named else part.alone
                self._on_stored(holding, range(part.alone, end))

    def _refused(self, holding: Holding, error: RinglogError, now_ms: int) -> None:
        if error.retriable:
            holding.on_lost()
            holding.most = 1
            self._line.failed(error, now_ms)
            return
        # Do not warn if the application acknowledged nothing: a request may only report how far
        # records have been delivered.
        if holding.has_own_verdicts:
            log.warning(
                "%s: acknowledgements came too late, so their records will be "
                "redelivered if they still exist: %s",
                holding.partition,
                error,
            )
        holding.on_refused()
        self._on_late(holding)


def await_rounds(holdings: Iterable[Holding]) -> dict[TopicPartition, int]:
    """Mark the pending acknowledgements of these partitions for immediate sending.

    Returns:
        For each partition with pending work, the value that its `ack_rounds` will have reached once
            that work is stored.
    """
    wanted = {}
    for one in holdings:
        if one.sent is not None or one.handed.has_verdicts or one.is_moving:
            one.awaited_rounds = one.rounds + (2 if one.sent is not None else 1)
            wanted[one.partition] = one.awaited_rounds
    return wanted


def unflushed(
    holdings: Mapping[TopicPartition, Holding], wanted: Mapping[TopicPartition, int]
) -> list[Holding]:
    """Return the partitions, if still assigned, whose flush has not completed yet."""
    held = ((holdings[one], rounds) for one, rounds in wanted.items() if one in holdings)
    return [
        one
        for one, rounds in held
        if one.is_moving or (one.rounds < rounds and (one.sent or one.handed.has_verdicts))
    ]


def unstored(left: Sequence[Holding], trouble: RinglogError | None) -> str:
    """Describe which partitions have unstored acknowledgements, and why.

    A partition's own error is preferred to `trouble`, the last coordinator error, which a
    successful response for another partition can clear.
    """
    why = next((one.refusal for one in left if one.refusal), trouble)
    cause = "the coordinator has not responded" if why is None else why.cause
    return (
        f"acknowledgements for {some_of([one.partition for one in left])} are not stored: {cause}"
    )
