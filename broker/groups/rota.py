"""Of which partitions the next lease of a member is, in mode `shared`.

Owns who is at which partition, and which has waited longest. Must not know ledgers or requests.
Nothing of it is kept: another coordinator begins anywhere.

A member downloads whole batches, and has room for those of a few partitions. So it stays with few,
and goes on where its last lease ended (decision 76).

Invariants:
    ROT1 A member stays at one partition for each handler, `MAX_WIDTH` at most, for `TURN_MS` times
         that number; handlers need several, for the records of one key wait for each other.
         That time begins with its next request: before, it works off what it had from elsewhere.
    ROT2 Then it goes to the one that has waited longest, to that of another member last. But
         first to one that it has left to others for two rounds: they may be slow.
    ROT3 Retries that are due, and then partitions with `FEW` records or what half a lease empties,
         wait for no turn. They get that half before the others, so that they starve nobody either.
    ROT4 A member that newly does without a partition gets one lease of all others: if a broker is
         silent, it finds out about all its partitions at once.
    ROT5 No lease is smaller for any of this.
"""

from collections.abc import Callable, Collection, Container, Mapping
from dataclasses import dataclass, field

from ringlog.broker.groups.assignors import PartitionKey
from ringlog.client.group_messages import AcquireRequest

TURN_MS = 1_000
MAX_WIDTH = 8
"""Two answers of each fit into what a member buffers for leases."""

FEW = 10

Waiting = Mapping[PartitionKey, tuple[int, int]]
"""Partitions that have records to give: how many are due retries, and how many fresh."""

Give = Callable[[PartitionKey, int], int]
"""Leases up to so many records of a partition; returns how much of the lease that has used."""


@dataclass
class _Seat:
    """What is remembered of one member."""

    until_ms: dict[PartitionKey, int] = field(default_factory=dict)
    """Where it is, and when that turn ends."""
    new: set[PartitionKey] = field(default_factory=set)
    """Those of them that it came to with its last lease."""
    left_ms: dict[PartitionKey, int] = field(default_factory=dict)
    """Where it has seen others, and when, and has not been since."""
    paused: frozenset[PartitionKey] = frozenset()
    leases: int = 0


class Rota:
    """See the module. Times are of the monotonic clock."""

    def __init__(self) -> None:
        self._seats: dict[str, _Seat] = {}
        self._served: dict[PartitionKey, int] = {}
        """The higher, the later it was left with records to give."""
        self._serial = 0

    def keep(self, members: Collection[str]) -> None:
        """Forget the others, once they would be too many."""
        if len(self._seats) > len(members):
            self._seats = {name: seat for name, seat in self._seats.items() if name in members}

    def deal(
        self, request: AcquireRequest, waiting: Waiting, most: int, now_ms: int, give: Give
    ) -> None:
        """Have up to `most` records given; among equals in the order of `waiting`."""
        seat = self._seats.setdefault(request.member_id, _Seat())
        before, seat.paused = seat.paused, frozenset(request.paused)
        if not waiting:
            return
        if seat.paused - before:
            spread(list(waiting), most, give)
            return
        # A member that is at work asks a little after its turn has ended, and may stay then.
        taken = {
            key
            for other in self._seats.values()
            for key, until_ms in other.until_ms.items()
            if other is not seat and now_ms < until_ms + TURN_MS
        }
        seat.leases += 1
        half = (most + seat.leases % 2) // 2  # of leases of one record, every other
        if len(waiting) > 1:  # else nobody is passed, and the lease would only come in two pieces
            most -= _give_pressing(waiting, taken, half, give)
        width = min(max(request.handlers, 1), MAX_WIDTH)
        turns = seat.until_ms | dict.fromkeys(seat.new, now_ms + width * TURN_MS)
        own = seat.until_ms = {
            key: at_ms for key, at_ms in turns.items() if now_ms < at_ms and key in waiting
        }
        before_own = set(own)
        line = self._line(seat, waiting, taken, now_ms)
        line[:width] = sorted(line[:width], key=self._rank)

        def give_turn(key: PartitionKey, count: int) -> int:
            used = give(key, count)
            if used < count:
                own.pop(key, None)  # it keeps its place in the line: it holds up nobody
            else:
                own.setdefault(key, now_ms + width * TURN_MS)
                seat.left_ms.pop(key, None)
                self._served[key] = self._serial = self._serial + 1
            return used

        spread(line, most, give_turn, width)
        seat.new = own.keys() - before_own

    def _line(
        self, seat: _Seat, waiting: Waiting, taken: Container[PartitionKey], now_ms: int
    ) -> list[PartitionKey]:
        """Where a member is, and then where it goes (ROT2)."""
        own, before = seat.until_ms, seat.left_ms
        left = seat.left_ms = {
            key: before.get(key, now_ms)
            for key in waiting
            if key not in own and (key in taken or key in before)
        }
        long_ago_ms = now_ms - 2 * len(waiting) * TURN_MS

        def place(key: PartitionKey) -> tuple[int, int]:
            if key in own:
                return 0, 0
            if left.get(key, now_ms) <= long_ago_ms:
                return 1, left[key]
            return (3 if key in taken else 2), self._rank(key)

        return sorted(waiting, key=place)

    def _rank(self, key: PartitionKey) -> int:
        return self._served.get(key, 0)


def spread(keys: list[PartitionKey], most: int, give: Give, width: int = 0) -> None:
    """Equal parts of the first `width` that have records (0: of all), then what there is (ROT5)."""
    share = -(-most // max(1, width or len(keys)))
    for portion in (share, most):
        for key in keys:
            if most <= 0:
                return
            most -= give(key, min(portion, most))


def _give_pressing(waiting: Waiting, taken: Container[PartitionKey], most: int, give: Give) -> int:
    """ROT3; returns how much of the lease that has used."""
    left = most
    for key, (due, _) in waiting.items():
        if due and left > 0:
            left -= give(key, min(due, left))
    for key, (_, fresh) in waiting.items():
        if left > 0 and 0 < fresh <= (FEW if key in taken else max(left, FEW)):
            left -= give(key, min(fresh, left))
    return most - left
