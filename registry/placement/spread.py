"""Giving replicas and leaderships to brokers within bounds, racks first.

Owns the search. Must not know why: `placement` makes new rows, `release` mends rows that lost a
broker. A row is the list of the brokers of one partition.

Invariants:
    SP1 A row never holds a broker twice.
    SP2 A replica goes into a rack that holds as few of its row as any rack with a free broker.
    SP3 A bound is passed only when no chain of moves among the replicas given here makes room.
        Then all brokers the chains reach, which are all full, may hold some more.

Source: bounded loads after Mirrokni, Thorup, Zadimoghaddam 2016; the chains are the augmenting
paths of a maximum flow (Ford, Fulkerson 1956).
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence

from ringlog.registry.placement.shares import Member, lone_rack


class _Bounded(ABC):
    """Gives items, numbered as their rows, to brokers, none of which holds more than its bound."""

    def __init__(self, load: Mapping[int, int], bound: Mapping[int, int]) -> None:
        """`load` is what each broker holds already; `bound` has a key for each that may be given.

        Neither is changed.
        """
        self.load = {broker: load.get(broker, 0) for broker in bound}
        self._bound = dict(bound)
        self._given: dict[int, dict[tuple[int, str], None]] = {broker: {} for broker in bound}

    def has_room(self, broker: int) -> bool:
        """Whether one more keeps the broker within its bound."""
        return self.load[broker] < self._bound[broker]

    @abstractmethod
    def _key(self, row: int, broker: int) -> tuple[int, str]:
        """What is given: at most one of each key to a broker; expanded once in a search."""

    @abstractmethod
    def _others(self, row: int, broker: int, unmet: Sequence[int]) -> Iterator[int]:
        """Who of `unmet` may have what `broker` was given in `row` instead of it."""

    @abstractmethod
    def _exchange(self, row: int, before: int, after: int) -> None:
        """Put `after` in the place of `before`."""

    def _note(self, row: int, broker: int) -> None:
        self._given[broker][self._key(row, broker)] = None
        self.load[broker] += 1

    def _make_room(self, allowed: Sequence[int]) -> int:
        """One of `allowed` that has room now, after moves, or after wider bounds (SP3)."""
        assert allowed, "SP1: no broker is left to give to"
        while True:
            came: dict[int, tuple[int, int] | None] = dict.fromkeys(allowed)
            end = self._search(came)
            if end is not None:
                return self._shift(end, came)
            for broker in came:
                self._bound[broker] += 1 + self._bound[broker] // 16

    def _search(self, came: dict[int, tuple[int, int] | None]) -> int | None:
        """The nearest broker with room. `came` says over which row and broker each was met."""
        queue = deque(came)
        unmet = [broker for broker in self.load if broker not in came]
        expanded: set[tuple[int, str]] = set()
        while queue:
            broker = queue.popleft()
            if self.has_room(broker):
                return broker
            for key in self._given[broker]:
                if not unmet:
                    break
                if key in expanded:
                    continue
                expanded.add(key)
                found = list(self._others(key[0], broker, unmet))
                came.update((other, (key[0], broker)) for other in found)
                queue.extend(found)
                unmet = [other for other in unmet if other not in came]
        return None

    def _shift(self, end: int, came: Mapping[int, tuple[int, int] | None]) -> int:
        """Move one item along the chain that ends at `end`; the broker at its head has room now."""
        while (step := came[end]) is not None:
            row, before = step
            del self._given[before][self._key(row, before)]
            self.load[before] -= 1
            self._exchange(row, before, end)
            self._note(row, end)
            end = before
        return end


class Followers(_Bounded):
    """Adds replicas to the ends of rows."""

    def __init__(
        self,
        members: Sequence[Member],
        rows: list[list[int]],
        load: Mapping[int, int],
        bound: Mapping[int, int],
    ) -> None:
        """`members` may be given replicas; `rows`, changed in place, may hold others too."""
        super().__init__(load, {member.broker_id: bound[member.broker_id] for member in members})
        self._rows = rows
        self._racks = {member.broker_id: member.rack for member in members}
        self._rack_sizes: dict[str, int] = {}
        for member in members:
            self._rack_sizes[member.rack] = self._rack_sizes.get(member.rack, 0) + 1

    def add(self, row: int, order: Iterable[int]) -> None:
        """Append the first broker of `order`, an order of all members, that may be taken."""
        replicas = self._rows[row]
        racks = [self._rack(broker) for broker in replicas]
        least = self._least(replicas, racks)
        for broker in order:
            if (
                self.has_room(broker)
                and broker not in replicas
                and racks.count(self._racks[broker]) == least
            ):
                break
        else:
            broker = self._make_room(
                [
                    other
                    for other, rack in self._racks.items()
                    if other not in replicas and racks.count(rack) == least
                ]
            )
        replicas.append(broker)
        self._note(row, broker)

    def _rack(self, broker: int) -> str:
        return self._racks.get(broker) or lone_rack(broker)

    def _least(self, replicas: Sequence[int], racks: Sequence[str]) -> int:
        """How many of the row are in a rack that the next replica may go to (SP2)."""
        if len(self._rack_sizes) > len(racks):
            return 0
        taken: dict[str, int] = {}
        for broker in replicas:
            if broker in self._racks:
                taken[self._racks[broker]] = taken.get(self._racks[broker], 0) + 1
        free = (rack for rack, size in self._rack_sizes.items() if size > taken.get(rack, 0))
        return min((racks.count(rack) for rack in free), default=0)

    def _key(self, row: int, broker: int) -> tuple[int, str]:
        return row, self._racks[broker]

    def _others(self, row: int, broker: int, unmet: Sequence[int]) -> Iterator[int]:
        replicas = self._rows[row]
        racks = [self._rack(other) for other in replicas]
        own = self._racks[broker]
        held = racks.count(own)
        for other in unmet:
            rack = self._racks[other]
            if other not in replicas and (rack == own or racks.count(rack) < held):
                yield other

    def _exchange(self, row: int, before: int, after: int) -> None:
        replicas = self._rows[row]
        replicas[replicas.index(before)] = after


class Leaders(_Bounded):
    """Chooses the preferred leader of rows among their brokers. `chosen` is by row number."""

    def __init__(
        self, rows: Sequence[Sequence[int]], load: Mapping[int, int], bound: Mapping[int, int]
    ) -> None:
        """Only brokers that have a key in `bound` are chosen."""
        super().__init__(load, bound)
        self._rows = rows
        self.chosen: dict[int, int] = {}

    def choose(self, row: int, order: Iterable[int]) -> None:
        """Take the first of `order`, an order of the row's brokers that may lead, with room."""
        allowed = list(order)
        for broker in allowed:
            if self.has_room(broker):
                break
        else:
            broker = self._make_room(allowed)
        self.chosen[row] = broker
        self._note(row, broker)

    def _key(self, row: int, broker: int) -> tuple[int, str]:  # noqa: ARG002  as the base has it
        return row, ""

    def _others(
        self,
        row: int,
        broker: int,  # noqa: ARG002  as the base has it
        unmet: Sequence[int],
    ) -> Iterator[int]:
        replicas = self._rows[row]
        return (other for other in unmet if other in replicas)

    def _exchange(self, row: int, before: int, after: int) -> None:  # noqa: ARG002  as the base has it
        self.chosen[row] = after
