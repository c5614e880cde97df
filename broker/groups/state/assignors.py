"""The `sticky` (KIP-54), `roundrobin` and `range` partition assignors, as pure functions.

All assign every partition of a subscribed topic to one of its subscribers. The result does not
depend on the iteration order of the arguments.

`sticky` balances the members as evenly as their subscriptions allow. Members with equal
subscriptions differ by at most one partition, in total and in each topic, because one topic may
have all the work. If all subscriptions are equal and the group is within `MAX_EXACT_WORK`, no
assignment that is as even moves fewer partitions.

It groups members with equal subscriptions into *classes* and first decides how many partitions of
each topic go to each class. That is a minimum-cost flow from topics to classes. The main cost is
the sum of the squared member loads. A much smaller cost is charged for each partition that a class
gives up. There are two solvers:

- `balance_exactly` starts from the current holdings and repeatedly moves partitions along the
  cheapest path, until no path lowers the cost. No negative cycle exists between augmentations, so
  the cheapest path is always found. It needs one search per moved partition. When each class has
  one member, it minimizes movement.
- `balance_quickly` moves single partitions from a topic's most loaded subscriber to its least
  loaded one, then follows up to `MAX_CHAINS` longer paths. Within that limit it balances equally
  well, but may move slightly more.

`spread_topics` then divides each class's partitions among its members.

References: Ahuja, Magnanti and Orlin, "Network Flows", chapter 14 (successive shortest paths for
convex costs); Frank and Murota, "Decreasing minimization" (least squares gives the most even
loads).
"""

import collections
import heapq
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

MAX_ROUNDS = 4
"""Maximum passes of single-partition moves over all topics."""

MAX_CHAINS = 32
"""Maximum path searches in `balance_quickly`. Each takes up to a few milliseconds."""


class ClassHoldings(msgspec.Struct, frozen=True):
    """Members with the same subscription: their count, sorted topics and partitions per topic."""

    members: int
    topics: tuple[str, ...]
    held: Mapping[str, int]


Counts = dict[str, int]
"""Number of partitions, by topic."""


def balance_exactly(shares: Sequence[ClassHoldings], partitions: Mapping[str, int]) -> list[Counts]:
    """Return each class's partition counts, with the most even loads and the fewest moves.

    Each topic in `partitions` must have a subscriber, and at least as many partitions as are held.
    """
    flow = _Flow(shares, partitions, counts_moves=True)
    for name in sorted(partitions):
        flow.move(-1, name, flow.subscribers[name][0], flow.free(name))
    while flow.augment():
        pass
    return flow.counts


def balance_quickly(shares: Sequence[ClassHoldings], partitions: Mapping[str, int]) -> list[Counts]:
    """Return each class's partition counts, with even loads and few, but not minimal, moves."""
    if len(shares) == 1:
        return [{name: partitions[name] for name in shares[0].topics}]
    flow = _Flow(shares, partitions, counts_moves=False)
    for name in sorted(partitions, key=lambda name: (len(flow.subscribers[name]), name)):
        takers = [(flow.level(number, 1), number) for number in flow.subscribers[name]]
        heapq.heapify(takers)
        for _ in range(flow.free(name)):
            taker = takers[0][1]
            flow.move(-1, name, taker)
            heapq.heapreplace(takers, (flow.level(taker, 1), taker))
    for _round in range(MAX_ROUNDS):
        if not sum(_balance_topic(flow, name) for name in sorted(partitions)):
            break
    for _chain in range(MAX_CHAINS):
        if not flow.augment():
            break
    return flow.counts


def _balance_topic(flow: _Flow, name: str) -> int:
    """Move partitions of one topic while that evens out loads. Return the number moved."""
    takers = [(flow.level(number, 1), number) for number in flow.subscribers[name]]
    givers = [
        (-flow.level(number), number)
        for number in flow.subscribers[name]
        if flow.counts[number][name]
    ]
    heapq.heapify(takers)
    heapq.heapify(givers)
    moved = 0
    while givers and -givers[0][0] > takers[0][0]:
        giver, taker = heapq.heappop(givers)[1], takers[0][1]
        flow.move(giver, name, taker)
        moved += 1
        heapq.heapreplace(takers, (flow.level(taker, 1), taker))
        if flow.counts[giver][name]:
            heapq.heappush(givers, (-flow.level(giver), giver))
    return moved


def spread_topics(held: Sequence[Counts], partitions: Counts) -> list[Counts]:
    """Divide each topic evenly among members with equal subscriptions, moving few partitions.

    `held` has each member's present counts. Every member gets a topic's count divided by the number
    of members, so only the remainders leave a choice: a member gets at most one of each topic.
    """
    members = len(held)
    least = {name: count // members for name, count in partitions.items()}
    remainders = {name: count % members for name, count in partitions.items() if count % members}
    # A member that holds more than the least can keep one partition of the remainder.
    keepable = [
        {name: 1 for name, count in counts.items() if name in remainders and count > least[name]}
        for counts in held
    ]
    extras = _deal_remainders(keepable, remainders)
    if members * sum(remainders.values()) <= MAX_EXACT_WORK:
        extras = _even_out_exactly(extras, keepable, remainders)
    else:
        _even_out_quickly(extras, keepable)
    common = {name: count for name, count in least.items() if count}
    return [common | {name: least[name] + 1 for name in names} for names in extras]


def _deal_remainders(keepable: Sequence[Counts], remainders: Counts) -> list[set[str]]:
    """Return the topics of which each member gets one more. They move as little as possible."""
    keepers: dict[str, list[int]] = {name: [] for name in remainders}
    for member, names in enumerate(keepable):
        for name in names:
            keepers[name].append(member)
    extras: list[set[str]] = [set() for _ in keepable]
    for name in sorted(remainders):
        keepers[name].sort(key=lambda member: len(extras[member]))
        for member in keepers[name][: remainders[name]]:
            extras[member].add(name)
    lightest = [(len(names), member) for member, names in enumerate(extras)]
    heapq.heapify(lightest)
    for name in sorted(remainders):
        missing = remainders[name] - len(keepers[name])
        visited = []
        while missing > 0:
            _, member = heapq.heappop(lightest)
            visited.append(member)
            missing -= name not in extras[member]
            extras[member].add(name)
        for member in visited:
            heapq.heappush(lightest, (len(extras[member]), member))
    return extras


def _even_out_exactly(
    extras: list[set[str]], keepable: Sequence[Counts], remainders: Counts
) -> list[set[str]]:
    topics = tuple(sorted(remainders))
    shares = [ClassHoldings(1, topics, counts) for counts in keepable]
    flow = _Flow(shares, remainders, counts_moves=True, most_of_topic=1)
    flow.counts = [{name: int(name in names) for name in topics} for names in extras]
    flow.loads = list(map(len, extras))
    while flow.augment():
        pass
    return [{name for name in topics if counts[name]} for counts in flow.counts]


def _even_out_quickly(extras: list[set[str]], keepable: Sequence[Counts]) -> None:
    """Move partitions straight from the heaviest members to the lightest."""
    least, more = divmod(sum(map(len, extras)), len(extras))
    heaviest = sorted(range(len(extras)), key=lambda member: -len(extras[member]))
    quotas = {member: least + (place < more) for place, member in enumerate(heaviest)}
    takers = [member for member in heaviest if len(extras[member]) < quotas[member]]
    for giver in heaviest:
        while (excess := len(extras[giver]) - quotas[giver]) > 0:
            taker = takers[-1]
            room = quotas[taker] - len(extras[taker])
            # The giver is the heavier, so it has enough topics that the taker lacks.
            costs = [
                ((name in keepable[giver]) - (name in keepable[taker]), name)
                for name in extras[giver] - extras[taker]
            ]
            for _, name in heapq.nsmallest(min(excess, room), costs):
                extras[giver].remove(name)
                extras[taker].add(name)
            if room <= excess:
                takers.pop()


class _Flow:
    """The partition counts and loads of all member classes, which define the residual graph."""

    def __init__(
        self,
        shares: Sequence[ClassHoldings],
        partitions: Mapping[str, int],
        *,
        counts_moves: bool,
        most_of_topic: int = sys.maxsize,
    ) -> None:
        self.most_of_topic = most_of_topic
        """The most partitions of one topic that a class may get."""
        self.shares = shares
        self.partitions = partitions
        self.counts_moves = counts_moves
        self.counts: list[Counts] = [
            {name: share.held.get(name, 0) for name in share.topics} for share in shares
        ]
        self.loads = [sum(counts.values()) for counts in self.counts]
        self.subscribers: dict[str, list[int]] = {name: [] for name in partitions}
        for number, share in enumerate(shares):
            for name in share.topics:
                self.subscribers[name].append(number)
        self.unit = 4 * (len(shares) + len(partitions) + 1)
        """Cost of one unit of load, chosen to exceed the movement cost of any path."""

    def free(self, name: str) -> int:
        """Return the number of a topic's partitions that no class holds."""
        return self.partitions[name] - sum(share.held.get(name, 0) for share in self.shares)

    def level(self, number: int, more: int = 0) -> int:
        """Return the load, minus one, of a class's busiest member with `more` partitions added."""
        return (self.loads[number] + more - 1) // self._size(number)

    def move(self, giver: int, name: str, taker: int, amount: int = 1) -> None:
        """Move partitions of a topic between classes. `giver` is -1 for unassigned partitions."""
        if giver >= 0:
            self.counts[giver][name] -= amount
            self.loads[giver] -= amount
        self.counts[taker][name] += amount
        self.loads[taker] += amount

    def augment(self) -> bool:
        """Move partitions along the cheapest path. Return False if no path lowers the cost."""
        search = _Search(self)
        for number, load in enumerate(self.loads):
            if load:
                search.reach_class(number, -self._step(self.level(number)), "")
        search.run()
        cost, end = self._cheapest(search)
        if cost >= 0:
            return False
        path = search.path_to(end)
        start = path[0][0]
        amount = min(
            (self.loads[start] - 1) % self._size(start) + 1,
            self._size(end) - self.loads[end] % self._size(end),
        )
        for giver, name, taker in path:
            count, held = self.counts[giver][name], self.shares[giver].held.get(name, 0)
            amount = min(amount, count - held if count > held else count)
            count, held = self.counts[taker][name], self.shares[taker].held.get(name, 0)
            if count < held:
                amount = min(amount, held - count)
        for giver, name, taker in path:
            self.move(giver, name, taker, amount)
        return True

    def _size(self, number: int) -> int:
        return self.shares[number].members

    def _step(self, level: int) -> int:
        return (2 * level + 1) * self.unit

    def _cheapest(self, search: _Search) -> tuple[int, int]:
        ends = (
            (cost + self._step(self.level(number, 1)), number)
            for number, cost in search.classes.items()
        )
        return min(ends, default=(0, -1))


class _Search:
    """Finds the cheapest path to every class, using Bellman-Ford with a queue."""

    def __init__(self, flow: _Flow) -> None:
        self.flow = flow
        self.classes: dict[int, int] = {}
        self.topics: dict[str, int] = {}
        self._into_class: dict[int, str] = {}
        self._into_topic: dict[str, int] = {}
        self._queue: collections.deque[int | str] = collections.deque()

    def reach_class(self, number: int, cost: int, source: str) -> None:
        """Relax the edge from topic `source` to a class. An empty `source` marks a start node."""
        if number not in self.classes or cost < self.classes[number]:
            self.classes[number] = cost
            self._into_class[number] = source
            self._queue.append(number)

    def reach_topic(self, name: str, cost: int, source: int) -> None:
        """Relax the edge from class `source` to a topic."""
        if name not in self.topics or cost < self.topics[name]:
            self.topics[name] = cost
            self._into_topic[name] = source
            self._queue.append(name)

    def run(self) -> None:
        """Relax edges until no path gets cheaper."""
        flow = self.flow
        move = 1 if flow.counts_moves else 0
        while self._queue:
            node = self._queue.popleft()
            if isinstance(node, str):
                cost = self.topics[node]
                for number in flow.subscribers[node]:
                    if (count := flow.counts[number][node]) < flow.most_of_topic:
                        back = count < flow.shares[number].held.get(node, 0)
                        self.reach_class(number, cost - move * back, node)
            else:
                cost = self.classes[node]
                held = flow.shares[node].held
                for name, count in flow.counts[node].items():
                    if count:
                        self.reach_topic(name, cost + move * (count <= held.get(name, 0)), node)

    def path_to(self, end: int) -> list[tuple[int, str, int]]:
        """Return the (giver, topic, taker) steps of the cheapest path to class `end`."""
        path: list[tuple[int, str, int]] = []
        taker = end
        while name := self._into_class[taker]:
            giver = self._into_topic[name]
            path.append((giver, name, taker))
            taker = giver
        path.reverse()
        return path


MAX_EXACT_WORK = 4_096
"""Largest members x partitions that are balanced exactly, which takes up to about 10 ms."""

PartitionKey = tuple[bytes, int]
"""A partition, as (topic UUID, partition number)."""

Target = dict[PartitionKey, str]
"""A target assignment, mapping each partition to a member id."""


class TopicShape(NamedTuple):
    """A topic's UUID and current partition count."""

    topic_uuid: bytes
    partitions: int


Subscriptions = Mapping[str, tuple[str, ...]]
"""Subscribed topic names, by member id."""

Topics = Mapping[str, TopicShape]
"""All existing topics, by name."""

Assignor = Callable[[Subscriptions, Topics, Mapping[PartitionKey, str]], Target]
"""Computes a target from subscriptions, topics and current owners.

A current owner may have left or unsubscribed.
"""


def roundrobin(
    subscriptions: Subscriptions, topics: Topics, _current: Mapping[PartitionKey, str]
) -> Target:
    """Assign partitions to members in rotation, skipping members that do not subscribe."""
    members = sorted(subscriptions)
    wants = {member_id: set(names) for member_id, names in subscriptions.items()}
    target: Target = {}
    turn = 0
    for name in _wanted_topics(subscriptions, topics):
        for key in _keys(topics[name]):
            while name not in wants[members[turn % len(members)]]:
                turn += 1
            target[key] = members[turn % len(members)]
            turn += 1
    return target


def in_ranges(
    subscriptions: Subscriptions, topics: Topics, _current: Mapping[PartitionKey, str]
) -> Target:
    """Give each subscriber one range of each topic, so that topics of equal size stay aligned.

    This is Kafka's `range`. Only KIP-848 members can ask for it.
    """
    target: Target = {}
    for name in _wanted_topics(subscriptions, topics):
        members = sorted(one for one, names in subscriptions.items() if name in names)
        keys = _keys(topics[name])
        target.update((key, members[key[1] * len(members) // len(keys)]) for key in keys)
    return target


def sticky(
    subscriptions: Subscriptions, topics: Topics, current: Mapping[PartitionKey, str]
) -> Target:
    """Balance the members' loads while moving few partitions from their current owners."""
    names = _wanted_topics(subscriptions, topics)
    partitions = {name: topics[name].partitions for name in names}
    classes = _classes(subscriptions, names)
    reads: dict[str, frozenset[str]] = {}
    for subscription, ids in classes.items():
        reads.update(dict.fromkeys(ids, frozenset(subscription)))
    owned: dict[str, dict[str, list[PartitionKey]]] = {member_id: {} for member_id in reads}
    free: dict[str, list[PartitionKey]] = {name: [] for name in names}
    for name in names:
        for key in _keys(topics[name]):
            owner = current.get(key, "")
            if name in reads.get(owner, ()):
                owned[owner].setdefault(name, []).append(key)
            else:
                free[name].append(key)
    held = {
        member_id: {name: len(keys) for name, keys in by_topic.items()}
        for member_id, by_topic in owned.items()
    }
    counts: dict[str, Counts] = {}
    for ids, total in zip(classes.values(), _class_counts(classes, held, partitions), strict=True):
        spread = spread_topics([held[member_id] for member_id in ids], total)
        counts.update(zip(ids, spread, strict=True))
    return _move_partitions(owned, free, counts)


_Classes = dict[tuple[str, ...], list[str]]
"""The ids of the members that have each subscription."""


def _classes(subscriptions: Subscriptions, names: list[str]) -> _Classes:
    """Group the members by subscription."""
    existing = set(names)
    grouped: _Classes = {}
    for member_id in sorted(subscriptions):
        wants = tuple(sorted(existing.intersection(subscriptions[member_id])))
        if wants:
            grouped.setdefault(wants, []).append(member_id)
    return dict(sorted(grouped.items()))


def _class_counts(classes: _Classes, held: dict[str, Counts], partitions: Counts) -> list[Counts]:
    """Return how many partitions of each topic each class gets."""
    if len(classes) > 1 and len(held) * sum(partitions.values()) <= MAX_EXACT_WORK:
        alone = [
            ClassHoldings(1, topics, held[member_id])
            for topics, ids in classes.items()
            for member_id in ids
        ]
        counts = iter(balance_exactly(alone, partitions))
        return [_total(next(counts) for _ in ids) for ids in classes.values()]
    shares = [
        ClassHoldings(len(ids), topics, _total(held[member_id] for member_id in ids))
        for topics, ids in classes.items()
    ]
    return balance_quickly(shares, partitions)


def _total(parts: Iterable[Counts]) -> Counts:
    total: collections.Counter[str] = collections.Counter()
    for counts in parts:
        total.update(counts)
    return total


def _move_partitions(
    owned: dict[str, dict[str, list[PartitionKey]]],
    free: dict[str, list[PartitionKey]],
    counts: dict[str, Counts],
) -> Target:
    """Return a target with these counts, in which each member keeps as much as they allow."""
    target: Target = {}
    for member_id, by_topic in owned.items():
        for name, keys in by_topic.items():
            count = counts[member_id].get(name, 0)
            target.update(dict.fromkeys(keys[:count], member_id))
            free[name] += keys[count:]
    takers: dict[str, list[tuple[int, str]]] = {name: [] for name in free}
    for member_id, wanted in counts.items():
        for name, count in wanted.items():
            missing = count - len(owned[member_id].get(name, ()))
            takers[name] += ((turn, member_id) for turn in range(missing))
    for name, keys in free.items():
        for key, (_, member_id) in zip(sorted(keys), sorted(takers[name]), strict=True):
            target[key] = member_id
    return target


def _wanted_topics(subscriptions: Subscriptions, topics: Topics) -> list[str]:
    """Return the sorted names of the existing topics that have a subscriber."""
    return sorted({name for names in subscriptions.values() for name in names if name in topics})


def _keys(shape: TopicShape) -> list[PartitionKey]:
    return [(shape.topic_uuid, number) for number in range(shape.partitions)]


ASSIGNORS: Mapping[str, Assignor] = {"sticky": sticky, "roundrobin": roundrobin}
