"""Sending verdicts, and taking in what became of them.

Owns the requests. Which verdicts there are, `holding` knows. Must not know records.

Invariants:
    SE1 A verdict whose outcome is not known is sent again; the coordinator counts it once.
    SE2 A verdict that came too late is dropped, with a warning: the record is delivered again.
    SE3 Whatever verdicts there are, each request is one that brokers take. What is refused for the
        moment is sent in smaller parts: the oldest verdict alone, then twice as many each time. A
        ledger at its limit takes some of them, and does not say which. It travels apart from
        the rest: the coordinator may hold it back, waiting for a leader that is away.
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
    """Gets the answer to `NO_CARE`."""

    def __call__(self, *, is_kept: bool) -> None:
        """`is_kept`: it is no."""


class Settling:
    """See the module."""

    def __init__(
        self,
        line: Line,
        on_stored: Callable[[Holding, range], None],
        on_late: Callable[[Holding], None],
        on_care: OnCare,
    ) -> None:
        """Ask by `line`; `on_stored(holding, lot)` or `on_late(holding)` is called for each.

        `lot`: offsets that may be handed out alone from now on.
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
        """Send what is to be sent, in as many requests as it takes.

        Args:
            asks: takes the requests.
            holdings: all partitions.
            alone: the record of a partition that is to be handed out alone.
            now_ms: the time.
            tells: whether verdicts are to be sent, or only what may not wait.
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
        # A request may tell no more than how far records are handed out.
        if holding.has_own_verdicts:
            log.warning(
                "%s: verdicts came too late; their records come again, if they are still there: %s",
                holding.partition,
                error,
            )
        holding.on_refused()
        self._on_late(holding)


def await_rounds(holdings: Iterable[Holding]) -> dict[TopicPartition, int]:
    """Hurry those that have verdicts; gives the `Holding.rounds` by which these are stored."""
    wanted = {}
    for one in holdings:
        if one.sent is not None or one.handed.has_verdicts or one.is_moving:
            one.awaited_rounds = one.rounds + (2 if one.sent is not None else 1)
            wanted[one.partition] = one.awaited_rounds
    return wanted


def unflushed(
    holdings: Mapping[TopicPartition, Holding], wanted: Mapping[TopicPartition, int]
) -> list[Holding]:
    """Those that are still held, and have not got through these rounds."""
    held = ((holdings[one], rounds) for one, rounds in wanted.items() if one in holdings)
    return [
        one
        for one, rounds in held
        if one.is_moving or (one.rounds < rounds and (one.sent or one.handed.has_verdicts))
    ]


def unstored(left: Sequence[Holding], trouble: RinglogError | None) -> str:
    """Says whose verdicts wait, and why; `trouble`: that of the line, which others may end."""
    why = next((one.refusal for one in left if one.refusal), trouble)
    cause = "the coordinator has not answered" if why is None else why.cause
    return f"verdicts on {some_of([one.partition for one in left])} are not stored: {cause}"
