"""Drives a ledger, computing and applying the commands of each request in one step."""

import random
from collections.abc import Sequence

from ringlog.broker.groups.state.acks import AckContext, AckResult, settle
from ringlog.broker.groups.state.commands import AnyLedgerCommand, Leased
from ringlog.broker.groups.state.lease_policy import acquire, start_isolation_batch
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.groups.state.poison_isolation import HeldPartition, handle_crash
from ringlog.broker.groups.state.settings import Settings
from ringlog.client.protocol.groups import NACK, Failure

UUID = b"0123456789abcdef"


class NoJitter(random.Random):
    """A random source that returns the midpoint of each range, which removes backoff jitter."""

    def uniform(self, a: float, b: float) -> float:
        return (a + b) / 2


class LedgerDriver:
    """A ledger under test. `now_ms` and `settings` may be changed between steps."""

    def __init__(self, settings: Settings | None = None, *, max_unsettled: int = 10_000) -> None:
        self.ledger = Ledger(UUID, 0)
        self.settings = Settings() if settings is None else settings
        self.now_ms = 1_000
        self.high_watermark = 1_000
        self.max_unsettled = max_unsettled
        self.max_isolated = 1
        self.run(self.ledger.begin(0, 1))

    @property
    def ack_context(self) -> AckContext:
        return AckContext(self.settings, self.now_ms, NoJitter(), self.max_unsettled)

    def run(self, commands: Sequence[AnyLedgerCommand]) -> Sequence[AnyLedgerCommand]:
        for command in commands:
            self.ledger.apply(command)
        return commands

    def settle(self, acked: Sequence[int], *failed: Failure) -> AckResult:
        outcome = settle(
            self.ledger,
            acked,
            failed,
            member_id="m",
            high_watermark=self.high_watermark,
            ack_context=self.ack_context,
        )
        self.run(outcome.commands)
        return outcome

    def acquire(self, most: int, member_id: str = "m") -> list[tuple[int, int, int, bool]]:
        found = acquire(
            self.ledger,
            member_id,
            most,
            is_idle=not holds(self.ledger, member_id),
            high_watermark=self.high_watermark,
            settings=self.settings,
            now_ms=self.now_ms,
            most_alone=self.max_isolated,
            max_unsettled=self.max_unsettled,
        )
        self.run(found)
        return [_plain(each) for each in found]

    def isolate(self, offset: int, member_id: str = "m") -> Sequence[AnyLedgerCommand]:
        return self.run(
            start_isolation_batch(
                self.ledger,
                member_id,
                offset,
                high_watermark=self.high_watermark,
                most=self.max_isolated,
            )
        )

    def crash(self, handed_end: int | None, member_id: str = "m") -> Sequence[AnyLedgerCommand]:
        return self.run(
            handle_crash([HeldPartition(self.ledger, handed_end)], member_id, self.ack_context)
        )

    @property
    def retries(self) -> list[tuple[int, int, int, int]]:
        """The retries, as (start, end, attempt, not_before_ms)."""
        return [
            (start, end, each.attempt, each.not_before_ms)
            for start, end, each in self.ledger.retries
        ]

    @property
    def leases(self) -> list[tuple[int, int, str]]:
        return [(start, end, each.member_id) for start, end, each in self.ledger.leases]


def nack(start: int, end: int | None = None, *, attempt: int = 1, delay_ms: int = -1) -> Failure:
    return failure(start, end, NACK, attempt=attempt, delay_ms=delay_ms)


def failure(
    start: int, end: int | None, kind: int, *, attempt: int = 1, delay_ms: int = -1
) -> Failure:
    return Failure(start, start + 1 if end is None else end, kind, delay_ms, "why", attempt)


def _plain(each: Leased) -> tuple[int, int, int, bool]:
    return each.start, each.end, each.attempt, each.is_alone


def holds(ledger: Ledger, member_id: str) -> bool:
    """Return True if the member has any lease in the partition."""
    return any(lease.member_id == member_id for _, _, lease in ledger.leases)
