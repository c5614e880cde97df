"""A reference model of the ledger that stores each record separately and uses linear scans."""

from collections.abc import Callable, Iterable, Sequence
from itertools import takewhile
from typing import NamedTuple

from ringlog.broker.groups.state.settings import Settings
from ringlog.client.protocol.groups import REJECT, Failure

RetryTime = Callable[[int], int]
"""Maps an offset to its retry time, as chosen with jitter by the real ledger."""


class ModelRetry(NamedTuple):
    """A record that is waiting to be retried."""

    attempt: int
    not_before_ms: int
    reason: str


class ModelDeadLetter(NamedTuple):
    """A record that is being dead-lettered."""

    attempts: int
    reason: str
    member_id: str
    started_ms: int


class ModelLease(NamedTuple):
    """A record that is leased to a member."""

    member_id: str
    attempt: int
    is_alone: bool


class LedgerModel:
    def __init__(self) -> None:
        self.committed = -1
        self.leader_epoch = -1
        self.metadata = ""
        self.careful_until = 0
        self.parked = self.lost = self.rejected = 0
        self.settled: set[int] = set()
        self.retries: dict[int, ModelRetry] = {}
        self.dead_letters: dict[int, ModelDeadLetter] = {}
        self.copies: dict[int, tuple[int, int, int]] = {}
        self.leases: dict[int, ModelLease] = {}
        self.sweep, self.owed = range(0), 0
        self.harmless: set[int] = set()
        self.crashed: set[int] = set()

    def attempt(self, offset: int) -> int:
        return self.retries[offset].attempt if offset in self.retries else 1

    def is_open(self, offset: int) -> bool:
        return (
            offset >= self.committed
            and offset not in self.settled
            and offset not in self.dead_letters
        )

    def advance_committed(self) -> None:
        while self.committed in self.settled:
            self.settled.remove(self.committed)
            self.committed += 1
        if self.careful_until <= self.committed:
            self.careful_until = 0

    def done(self, offset: int) -> None:
        self.retries.pop(offset, None)
        self.leases.pop(offset, None)
        if offset >= self.committed:
            self.settled.add(offset)

    def dead_letter(self, offset: int, fate: ModelDeadLetter) -> None:
        self.retries.pop(offset, None)
        self.leases.pop(offset, None)
        self.dead_letters[offset] = fate

    # -- Acks, nacks and rejects -----------------------------------------------------------------

    def settle(
        self,
        acked: Iterable[int],
        failed: Sequence[Failure],
        member_id: str,
        settings: Settings,
        now_ms: int,
        wait: RetryTime,
    ) -> None:
        for offset in acked:
            if self.is_open(offset):
                self.done(offset)
        for failure in failed:
            for offset in range(failure.start, failure.end):
                if self.is_open(offset) and failure.attempt >= self.attempt(offset):
                    self.fail(offset, failure, member_id, settings, now_ms, wait)
        self.advance_committed()

    def fail(
        self,
        offset: int,
        failure: Failure,
        member_id: str,
        settings: Settings,
        now_ms: int,
        wait: RetryTime,
    ) -> None:
        if failure.kind == REJECT and not settings.dead_letters:
            self.rejected += 1
            self.done(offset)
        elif failure.kind == REJECT or (
            failure.attempt >= settings.max_attempts and settings.dead_letters
        ):
            self.dead_letter(
                offset, ModelDeadLetter(failure.attempt, failure.reason, member_id, now_ms)
            )
        else:
            least, most = bounds(failure.attempt, settings)
            if failure.attempt >= settings.max_attempts:
                least = settings.retry_backoff_max_ms * 8 // 10
                most = settings.retry_backoff_max_ms
            if failure.delay_ms >= 0:
                least = most = failure.delay_ms
            assert least <= wait(offset) - now_ms <= most
            lent = self.leases.pop(offset, None)
            if lent is not None and lent.is_alone:
                self.harmless.add(offset)
            self.retries[offset] = ModelRetry(failure.attempt + 1, wait(offset), failure.reason)

    # -- Expired members -------------------------------------------------------------------------

    def expire_member(
        self,
        member_id: str,
        handed_end: int | None,
        settings: Settings,
        now_ms: int,
        reason: str,
        wait: RetryTime,
    ) -> None:
        lent = {at: lease for at, lease in self.leases.items() if lease.member_id == member_id}
        alone = sorted(at for at, lease in lent.items() if lease.is_alone)
        if handed_end is None:
            hands = sorted(lent)
            firsts = [at for at in hands if self.lease_begins_at(at)]
            end = hands[-1] + 1 if hands else 0
        else:
            hands = [
                at
                for at in range(max(self.committed, self.careful_until), handed_end)
                if self.is_open(at) and not (at in self.retries and self.retries[at][1] > now_ms)
            ]
            firsts = hands[:1]
            end = handed_end if hands else 0
        until = end if self.crashed.intersection(firsts) else 0
        is_only = len(hands) == 1 and hands[0] + 1 == end
        firsts = [
            at
            for at in firsts[:4]
            if at >= self.careful_until
            and (is_only or at not in self.crashed or self.attempt(at) == 1)
        ]
        if any(self.attempt(at) + 1 >= settings.max_attempts for at in firsts):
            until = end
        if hands and not alone:
            self.crashed.update(hands if handed_end is None else range(hands[0], handed_end))
        if alone:
            firsts = alone
            until = alone[-1] + 1
        for offset in lent:
            del self.leases[offset]
        self.careful_until = max(self.careful_until, until)
        self.harmless = set() if until else self.harmless
        is_sure = len(alone) == 1 and (alone[0] in self.retries or not self.lost)
        for offset in firsts:
            self.blame(
                offset,
                member_id,
                settings,
                now_ms,
                reason,
                wait,
                is_sure=is_sure,
            )
        self.advance_committed()

    def blame(
        self,
        offset: int,
        member_id: str,
        settings: Settings,
        now_ms: int,
        reason: str,
        wait: RetryTime,
        *,
        is_sure: bool,
    ) -> None:
        self.leases.pop(offset, None)
        attempt = self.attempt(offset)
        is_last = attempt >= settings.max_attempts
        if is_last and is_sure and settings.dead_letters:
            self.dead_letter(offset, ModelDeadLetter(attempt, reason, member_id, now_ms))
            return
        self.retries[offset] = ModelRetry(
            attempt if is_last and not is_sure else attempt + 1, wait(offset), reason
        )

    # -- Leasing ---------------------------------------------------------------------------------

    def acquire(
        self,
        most: int,
        *,
        most_alone: int,
        is_idle: bool,
        high_watermark: int,
        settings: Settings,
        now_ms: int,
    ) -> tuple[dict[int, int], bool]:
        """Return the records to lease as {offset: attempt}, and whether they are isolated."""
        if self.committed < 0:
            return {}, False
        places = [
            at
            for at in range(self.committed, high_watermark)
            if self.is_open(at) and at not in self.leases
        ]
        due = [
            at for at in places if at in self.retries and self.retries[at].not_before_ms <= now_ms
        ]
        due, due_end = self.in_sweep(due), max(due, default=-1) + 1
        fresh = [at for at in places if at not in self.retries]
        together = list(takewhile(lambda at: at >= self.careful_until or at in self.harmless, due))
        first_due = [] if together else due[:1]
        careful = sorted(at for at in [*first_due, *fresh] if at < self.careful_until)
        if careful and not is_idle:
            return {}, False
        if settings.retry_order != "continue" and any(self.attempt(at) > 1 for at in self.retries):
            fresh = []
        is_owed = bool(self.owed and fresh)
        usual = [*due, *fresh] if together == due else together
        chosen = fresh[: min(self.owed, most)] if is_owed else careful or usual[:most]
        is_alone = bool(chosen) and chosen[0] in careful
        if is_alone:
            chosen = self.shared_isolation_batch(chosen[0], most_alone, high_watermark)
        stubborn = [at for at in chosen if self.attempt(at) > 4]
        paid = sum(at not in self.retries for at in chosen)
        for_lot = most if is_alone and self.attempt(chosen[0]) > 4 else 0
        self.owed = max(0, (self.owed if is_owed else len(stubborn) + for_lot) - paid)
        if not (is_owed or is_alone) and together == due and len(due) < most:
            self.sweep = range(0)
        elif stubborn:
            self.sweep = range(
                stubborn[-1] + 1, self.sweep.stop if stubborn[0] in self.sweep else due_end
            )
        return {at: self.attempt(at) for at in chosen}, is_alone

    def in_sweep(self, due: list[int]) -> list[int]:
        """Return the due offsets in the current pass over the retries, or all if it has none."""
        return [at for at in due if at in self.sweep] or due

    def isolation_batch(self, start: int, most: int, high_watermark: int) -> list[int]:
        """Return the isolation batch at `start`: one retry, or consecutive undelivered records."""
        found = [start]
        while (
            start not in self.retries
            and len(found) < most
            and (following := found[-1] + 1) < high_watermark
            and self.is_open(following)
            and not (following in self.retries or self.lease_begins_at(following))
            and not found[-1] < self.careful_until <= following
        ):
            found.append(following)
        return found

    def shared_isolation_batch(self, start: int, most: int, high_watermark: int) -> list[int]:
        """Return one retry, or undelivered suspects with only finished records between them."""
        if start in self.retries:
            return [start]
        suspects = range(start, min(self.careful_until, high_watermark))
        unfinished = (at for at in suspects if at not in self.settled)
        taken = {*self.retries, *self.leases, *self.dead_letters}
        return list(takewhile(lambda at: at not in taken, unfinished))[:most]

    def requested_isolation_batch(self, start: int, most: int, high_watermark: int) -> list[int]:
        """Return the isolation batch that a partition's owner requests at `start`.

        Unlike `isolation_batch`, it may extend over gaps to later suspect records that are not
        retries.
        """
        found = self.isolation_batch(start, most, high_watermark)
        if not (self.leases or start in self.retries):
            later = range(found[-1] + 1, min(self.careful_until, high_watermark))
            found += [at for at in later if self.is_open(at) and at not in self.retries]
        return found[:most]

    def lease_begins_at(self, offset: int) -> bool:
        """Return True if a lease begins at `offset`."""
        return offset in self.leases and self.leases.get(offset - 1) != self.leases[offset]

    # -- Offsets -------------------------------------------------------------------------------

    def commit(self, offset: int, leader_epoch: int, metadata: str) -> None:
        self.committed, self.leader_epoch, self.metadata = offset, leader_epoch, metadata
        self.careful_until = 0
        self.crashed.clear()
        self.settled.clear()
        self.retries.clear()
        self.leases.clear()
        self.advance_committed()

    def gone(self, log_start: int) -> None:
        for offset in [at for at in self.dead_letters if at < log_start]:
            del self.dead_letters[offset]
            self.copies.pop(offset, None)
            self.lost += offset < self.committed
        if self.committed < 0:
            return
        for offset in range(self.committed, log_start):
            self.lost += offset not in self.settled
            self.done(offset)
        self.advance_committed()

    def copied(self, offset: int) -> None:
        if offset in self.dead_letters:
            del self.dead_letters[offset]
            self.copies.pop(offset, None)
            self.parked += 1
            self.done(offset)
            self.advance_committed()


def bounds(attempt: int, settings: Settings) -> tuple[int, int]:
    """Return the minimum and maximum backoff after a failed attempt, in milliseconds."""
    wait = min(settings.retry_backoff_ms * 2 ** (attempt - 1), settings.retry_backoff_max_ms)
    return wait * 8 // 10, min(wait * 12 // 10 + 1, settings.retry_backoff_max_ms)
