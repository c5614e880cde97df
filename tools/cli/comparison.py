"""Whether the replicas of a partition hold the same, and where not.

Owns the walk over a partition and what it says. Must not know who asks the brokers, or how.

    bounds of every replica -> from the highest log start to the high watermark:
    a long range of the first that answers, the same of the others; where one differs, short ranges

Invariants:
    CO1 Only what is committed is compared: behind that, replicas may differ.
    CO2 A replica that does not answer, or has not caught up, is told; it is never taken for equal.
    CO3 Neighbouring ranges in which the same replicas differ are one difference.
    CO4 Records that are deleted meanwhile are passed over: brokers do so at different times.
    CO5 Whoever stops answering, and whenever: the bounds that are told are of what each of the
        others has digested, and a difference that was seen is told.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Protocol

import msgspec

from ringlog.client.errors import RinglogError

LONG_BYTES = 4 << 20
SHORT_BYTES = 64 << 10
"""Stretchs are named to so many bytes, or to a batch."""

PAUSES = 20
"""How often somebody who is behind is waited for."""


class Digest(Protocol):
    """As `client.protocol.replicas.DigestReplicaResponse`."""

    log_start: int
    high_watermark: int
    next_offset: int
    size_bytes: int
    crc: int
    log_end: int


Ask = Callable[[int, int, int, int], Digest]
"""(broker id, offset, end offset, bytes at most) -> digest. Raises RinglogError."""


class Stretch(msgspec.Struct, frozen=True):
    """A range, and who holds what of it. `end_offset` is exclusive."""

    first_offset: int
    end_offset: int
    groups: tuple[tuple[int, ...], ...]
    """Brokers that hold the same, the largest group first."""

    @property
    def differs(self) -> bool:
        """Whether not all replicas hold the same."""
        return len(self.groups) > 1

    @property
    def odd(self) -> tuple[int, ...]:
        """Brokers that differ from most; empty: there is no majority."""
        most = self.groups[0]
        others = tuple(broker for group in self.groups[1:] for broker in group)
        return tuple(sorted(others)) if len(most) > len(others) else ()


class Comparison:
    """Of one partition.

    Attributes:
        first_offset, end_offset: what was compared (end exclusive).
        missing: replicas that could not be compared to the end, and why.
        differences: in order.
    """

    def __init__(self, replicas: Sequence[int], ask: Ask, pause: Callable[[], None]) -> None:
        """Ask nothing yet.

        Args:
            replicas: broker ids, the leader first, if there is one: it is ahead of the others.
            ask: for a digest.
            pause: lets those who are behind catch up for a moment.
        """
        self.missing: dict[int, str] = {}
        self.differences: list[Stretch] = []
        self.first_offset = self.end_offset = 0
        self._replicas = replicas
        self._ask = ask
        self._pause = pause

    def run(self) -> Iterator[int]:
        """Compare; yields how many offsets each step has passed."""
        end = self._find_bounds()
        passed = self.first_offset
        for found in self._walk(passed, end, LONG_BYTES):
            for one in self._narrowed(found) if found.differs else ():
                self._note(one)
            self.end_offset = found.end_offset
            yield found.end_offset - passed
            passed = found.end_offset

    def _find_bounds(self) -> int:
        """Find the log start; the highest high watermark that is told.

        After a start a broker does not know what is committed: nobody may, and all have records.
        """
        high_watermark = log_end = 0
        for _ in range(PAUSES):
            told = [row for one in self._replicas if (row := self._of(one, -1, 0, 1)) is not None]
            self.first_offset = max((row.log_start for row in told), default=0)
            high_watermark = max((row.high_watermark for row in told), default=0)
            # Of the first look: what comes while it is compared is not waited for.
            log_end = log_end or max((row.log_end for row in told), default=0)
            if high_watermark >= log_end:
                break
            self._pause()
        self.end_offset = self.first_offset
        if high_watermark <= self.first_offset < log_end:
            unsure = dict.fromkeys(self._replicas, "it does not know yet what is committed")
            self.missing = unsure | self.missing
        return high_watermark

    def _walk(self, offset: int, end: int, max_bytes: int) -> Iterator[Stretch]:
        """Each stretch of [offset, end), equal or not, for as long as two replicas answer."""
        while offset < end:
            found = self._range(offset, end, max_bytes)
            log_start = max((row.log_start for row in found.values()), default=0)
            if log_start > offset:
                self.first_offset = offset = min(log_start, end)
                self.end_offset = max(self.end_offset, offset)
                continue
            if len(found) <= 1:  # one alone is equal to nobody
                return
            first, offset = offset, max(row.next_offset for row in found.values())
            yield Stretch(first, offset, _groups(found))

    def _narrowed(self, found: Stretch) -> Sequence[Stretch]:
        """Where in it replicas differ. All of it, where who differs is lost on the way (CO5)."""
        short = [
            one
            for one in self._walk(found.first_offset, found.end_offset, SHORT_BYTES)
            if one.differs
        ]
        is_lost = any(broker in self.missing for group in found.groups for broker in group)
        return [found] if is_lost and not short else short

    def _note(self, new: Stretch) -> None:
        """Keep a difference (CO3)."""
        last = self.differences[-1] if self.differences else None
        if last is not None and (last.end_offset, last.groups) == (new.first_offset, new.groups):
            self.differences[-1] = Stretch(last.first_offset, new.end_offset, new.groups)
        else:
            self.differences.append(new)

    def _range(self, offset: int, end: int, max_bytes: int) -> Mapping[int, Digest]:
        """Digests of what the first that answers holds in so many bytes, by broker."""
        found: dict[int, Digest] = {}
        for broker in self._replicas:
            row = self._of_committed(broker, offset, end, max_bytes)
            if row is None:
                continue
            if not found and row.log_start <= offset:
                if row.next_offset <= offset:
                    self.missing[broker] = f"its batch at offset {offset} reaches over offset {end}"
                    continue
                # As many bytes again: one that holds more there has something else.
                end, max_bytes = row.next_offset, 2 * row.size_bytes
            found[broker] = row
            if row.log_start > offset:
                break
        return found

    def _of_committed(self, broker: int, offset: int, end: int, max_bytes: int) -> Digest | None:
        """As `_of`, once it knows that all of the range is committed."""
        row = self._of(broker, offset, end, max_bytes)
        for _ in range(PAUSES):
            if row is None or row.high_watermark >= end:
                return row
            self._pause()
            row = self._of(broker, offset, end, max_bytes)
        if row is not None:
            self.missing[broker] = f"it has only caught up to offset {row.high_watermark}"
        return None

    def _of(self, broker: int, offset: int, end: int, max_bytes: int) -> Digest | None:
        if broker in self.missing:
            return None
        try:
            return self._ask(broker, offset, end, max_bytes)
        except RinglogError as error:
            self.missing[broker] = str(error)
            return None


def _groups(found: Mapping[int, Digest]) -> tuple[tuple[int, ...], ...]:
    """Brokers by what they hold, the largest group first."""
    groups: dict[tuple[int, int, int], list[int]] = {}
    for broker, row in found.items():
        groups.setdefault((row.next_offset, row.size_bytes, row.crc), []).append(broker)
    return tuple(sorted((tuple(sorted(group)) for group in groups.values()), key=_by_size))


def _by_size(group: tuple[int, ...]) -> tuple[int, tuple[int, ...]]:
    return -len(group), group
