"""Rack-aware assignment of replicas and leaders to brokers with bounded loads.

A *row* is the list of one partition's brokers. A row never contains a broker twice, and each new
replica goes to an available rack with the fewest of the row's replicas, and among those racks to a
host with the fewest.

If every eligible broker is full, the search looks for a chain of moves, among the replicas assigned
here, that frees a slot. Only if there is none are the bounds raised, for all the brokers that the
search reached.

The bounds follow Mirrokni, Thorup and Zadimoghaddam (2016). The chains are the augmenting paths of
a maximum flow (Ford and Fulkerson, 1956).
"""

from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from ringlog.registry.placement.shares import Member, on_host_of, placeholder_rack, shared_hosts

_Key = tuple[int, str, str]


class _Bounded(ABC):
    """Base class that assigns items, identified by row number, to brokers within bounds."""

    def __init__(self, load: Mapping[int, int], bound: Mapping[int, int]) -> None:
        """Start from copies of each broker's current `load` and of its `bound`.

        Only brokers that have a key in `bound` can receive items.
        """
        self.load = {broker: load.get(broker, 0) for broker in bound}
        self._bound = dict(bound)
        self._given: dict[int, dict[_Key, None]] = {broker: {} for broker in bound}

    def has_capacity(self, broker: int) -> bool:
        """Return True if the broker is below its bound."""
        return self.load[broker] < self._bound[broker]

    @abstractmethod
    def _key(self, row: int, broker: int) -> _Key:
        """Return the key of an assigned item.

        A broker has at most one item per key, and a search expands each key once.
        """

    @abstractmethod
    def _others(self, row: int, broker: int, unvisited: Sequence[int]) -> Iterator[int]:
        """Yield the brokers in `unvisited` that could take over `broker`'s item in `row`."""

    @abstractmethod
    def _exchange(self, row: int, before: int, after: int) -> None:
        """Reassign the item in `row` from broker `before` to broker `after`."""

    def _record(self, row: int, broker: int) -> None:
        self._given[broker][self._key(row, broker)] = None
        self.load[broker] += 1

    def _free_slot(self, allowed: Sequence[int]) -> int:
        """Free a slot on one of the `allowed` brokers and return that broker.

        Move other items if possible, and raise the bounds otherwise.
        """
        assert allowed, "no broker is eligible for the assignment"
        while True:
            parents: dict[int, tuple[int, int] | None] = dict.fromkeys(allowed)
            end = self._search(parents)
            if end is not None:
                return self._shift(end, parents)
            for broker in parents:
                self._bound[broker] += 1 + self._bound[broker] // 16

    def _search(self, parents: dict[int, tuple[int, int] | None]) -> int | None:
        """Search breadth-first for a broker below its bound, and return it or None.

        `parents` is filled with the row and broker through which each broker was reached.
        """
        queue = deque(parents)
        unvisited = [broker for broker in self.load if broker not in parents]
        expanded: set[_Key] = set()
        while queue:
            broker = queue.popleft()
            if self.has_capacity(broker):
                return broker
            for key in self._given[broker]:
                if not unvisited:
                    break
                if key in expanded:
                    continue
                expanded.add(key)
                found = list(self._others(key[0], broker, unvisited))
                parents.update((other, (key[0], broker)) for other in found)
                queue.extend(found)
                unvisited = [other for other in unvisited if other not in parents]
        return None

    def _shift(self, end: int, parents: Mapping[int, tuple[int, int] | None]) -> int:
        """Move items along the path that ends at `end`, and return the broker that was freed."""
        while (step := parents[end]) is not None:
            row, before = step
            del self._given[before][self._key(row, before)]
            self.load[before] -= 1
            self._exchange(row, before, end)
            self._record(row, end)
            end = before
        return end


class Followers(_Bounded):
    """Assigns follower replicas by appending brokers to rows."""

    def __init__(
        self,
        members: Sequence[Member],
        rows: list[list[int]],
        load: Mapping[int, int],
        bound: Mapping[int, int],
    ) -> None:
        """Assign replicas to `members`. `rows` is modified in place and may list other brokers."""
        super().__init__(load, {member.broker_id: bound[member.broker_id] for member in members})
        self._rows = rows
        self._racks = {member.broker_id: member.rack for member in members}
        self._hosts = shared_hosts(members)
        self._rack_sizes: dict[str, int] = {}
        for member in members:
            self._rack_sizes[member.rack] = self._rack_sizes.get(member.rack, 0) + 1

    def add(self, row: int, order: Iterable[int]) -> None:
        """Append the first eligible broker in `order`, which must list all members, to the row."""
        replicas = self._rows[row]
        is_eligible = self._eligibility(replicas)
        for broker in order:
            if self.has_capacity(broker) and is_eligible(broker):
                break
        else:
            broker = self._free_slot(list(filter(is_eligible, self._racks)))
        replicas.append(broker)
        self._record(row, broker)

    def _eligibility(self, replicas: Sequence[int]) -> Callable[[int], bool]:
        """Return a test for the brokers that spread the row best over racks, then over hosts."""
        racks = [self._rack(broker) for broker in replicas]
        least = self._least(replicas, racks)

        def is_in_best_rack(broker: int) -> bool:
            return broker not in replicas and racks.count(self._racks[broker]) == least

        if not self._hosts:
            return is_in_best_rack
        taken = Counter(self._hosts[broker] for broker in replicas if broker in self._hosts)
        fewest = len(replicas)
        for broker in filter(is_in_best_rack, self._racks):
            fewest = min(fewest, taken[self._hosts.get(broker, "")])
            if not fewest:
                break
        return lambda one: is_in_best_rack(one) and taken[self._hosts.get(one, "")] == fewest

    def _rack(self, broker: int) -> str:
        return self._racks.get(broker) or placeholder_rack(broker)

    def _least(self, replicas: Sequence[int], racks: Sequence[str]) -> int:
        """Return the lowest count of the row's replicas in any rack that has a free broker."""
        if len(self._rack_sizes) > len(racks):
            return 0
        taken: dict[str, int] = {}
        for broker in replicas:
            if broker in self._racks:
                taken[self._racks[broker]] = taken.get(self._racks[broker], 0) + 1
        free = (rack for rack, size in self._rack_sizes.items() if size > taken.get(rack, 0))
        return min((racks.count(rack) for rack in free), default=0)

    def _key(self, row: int, broker: int) -> _Key:
        return row, self._racks[broker], self._hosts.get(broker, "")

    def _others(self, row: int, broker: int, unvisited: Sequence[int]) -> Iterator[int]:
        replicas = self._rows[row]
        racks = [self._rack(other) for other in replicas]
        own = self._racks[broker]
        held = racks.count(own)
        on_own_host = on_host_of(self._hosts, replicas, broker, broker)
        for other in unvisited:
            rack = self._racks[other]
            if (
                other not in replicas
                and (rack == own or racks.count(rack) < held)
                and on_host_of(self._hosts, replicas, other, broker) <= on_own_host
            ):
                yield other

    def _exchange(self, row: int, before: int, after: int) -> None:
        replicas = self._rows[row]
        replicas[replicas.index(before)] = after


class Leaders(_Bounded):
    """Chooses each row's preferred leader. `chosen` maps row numbers to broker ids."""

    def __init__(
        self, rows: Sequence[Sequence[int]], load: Mapping[int, int], bound: Mapping[int, int]
    ) -> None:
        """Choose leaders only among the brokers that have a key in `bound`."""
        super().__init__(load, bound)
        self._rows = rows
        self.chosen: dict[int, int] = {}

    def choose(self, row: int, order: Iterable[int]) -> None:
        """Choose the first broker below its bound from `order`, the row's eligible brokers."""
        allowed = list(order)
        for broker in allowed:
            if self.has_capacity(broker):
                break
        else:
            broker = self._free_slot(allowed)
        self.chosen[row] = broker
        self._record(row, broker)

    def _key(self, row: int, broker: int) -> _Key:  # noqa: ARG002  override
        return row, "", ""

    def _others(
        self,
        row: int,
        broker: int,  # noqa: ARG002  override
        unvisited: Sequence[int],
    ) -> Iterator[int]:
        replicas = self._rows[row]
        return (other for other in unvisited if other in replicas)

    def _exchange(self, row: int, before: int, after: int) -> None:  # noqa: ARG002  override
        self.chosen[row] = after
