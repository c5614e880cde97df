"""The `sticky` (KIP-54), `roundrobin` and `range` partition assignors, as pure functions.

All assign every partition of a subscribed topic to one of its subscribers. The result does not
depend on the iteration order of the arguments.

`sticky` balances the members as evenly as their subscriptions allow, and members with equal
subscriptions differ by at most one partition. If all subscriptions are equal, or the group is
within `MAX_EXACT_WORK`, no equally balanced assignment moves fewer partitions.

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

References: Ahuja, Magnanti and Orlin, "Network Flows", chapter 14 (successive shortest paths for
convex costs); Frank and Murota, "Decreasing minimization" (least squares gives the most even
loads).
"""

import collections
import heapq
from collections.abc import Callable, Mapping, Sequence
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

Balancer = Callable[[Sequence[ClassHoldings], Mapping[str, int]], list[Counts]]
"""The signature of `balance_exactly` and `balance_quickly`."""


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


class _Flow:
    """The partition counts and loads of all member classes, which define the residual graph."""

    def __init__(
        self, shares: Sequence[ClassHoldings], partitions: Mapping[str, int], *, counts_moves: bool
    ) -> None:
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
                    back = flow.counts[number][node] < flow.shares[number].held.get(node, 0)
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
"""Largest members x partitions for which unequal subscriptions are balanced exactly, which takes up
to about 10 ms.
"""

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
    work = sum(len(row.owned) for row in classes) * sum(partitions.values())
    is_exact = len(classes) > 1 and work <= MAX_EXACT_WORK
    if is_exact:
        classes = _split_classes(classes)
    target: Target = {}
    pool: dict[str, list[PartitionKey]] = {}
    home = {member_id: row for row in classes for member_id in row.owned}
    for name in names:
        pool[name] = []
        for key in _keys(topics[name]):
            owner = current.get(key, "")
            row = home.get(owner)
            if row is not None and name in row.wants:
                row.owned[owner].append((name, key))
            else:
                pool[name].append(key)
    shares = [row.holdings() for row in classes]
    level: Balancer = balance_exactly if is_exact else balance_quickly
    counts = level(shares, partitions)
    for row, wanted in zip(classes, counts, strict=True):
        row.release_excess(wanted, pool)
    for keys in pool.values():
        keys.sort(reverse=True)
    for row, wanted in zip(classes, counts, strict=True):
        row.take(wanted, pool)
        for member_id, owned in row.owned.items():
            target.update((key, member_id) for _name, key in owned)
    return target


class _MemberClass:
    """Members with the same subscription, and the partitions assigned to them so far."""

    def __init__(self, topics: tuple[str, ...], members: list[str]) -> None:
        self.topics = topics
        self.wants = frozenset(topics)
        self.owned: dict[str, list[tuple[str, PartitionKey]]] = {name: [] for name in members}
        self._quotas: dict[str, int] = {}

    def holdings(self) -> ClassHoldings:
        """Return the class's member count, topics and partition counts."""
        held = collections.Counter(name for owned in self.owned.values() for name, _key in owned)
        return ClassHoldings(len(self.owned), self.topics, held)

    def release_excess(self, wanted: Counts, pool: dict[str, list[PartitionKey]]) -> None:
        """Move partitions to `pool` if they exceed a member's quota or the class's topic count."""
        held = self.holdings().held
        spare = {name: max(0, held[name] - wanted[name]) for name in self.topics}
        least, more = divmod(sum(wanted.values()), len(self.owned))
        heaviest = sorted(
            self.owned, key=lambda member_id: (-len(self.owned[member_id]), member_id)
        )
        self._quotas = {
            member_id: least + (place < more) for place, member_id in enumerate(heaviest)
        }
        for member_id in heaviest:
            excess = len(self.owned[member_id]) - self._quotas[member_id]
            for only_spare in (True, False):
                excess -= self._drop(member_id, excess, spare, pool, only_spare=only_spare)
        for member_id in heaviest:
            self._drop(member_id, sum(spare.values()), spare, pool, only_spare=True)

    def _drop(
        self,
        member_id: str,
        most: int,
        spare: dict[str, int],
        pool: dict[str, list[PartitionKey]],
        *,
        only_spare: bool,
    ) -> int:
        """Remove up to `most` partitions from a member, evenly by topic. Return how many."""
        if most <= 0:
            return 0
        dropped = 0
        kept = []
        for name, key in reversed(_interleaved(self.owned[member_id])):
            if dropped < most and (spare[name] or not only_spare):
                pool[name].append(key)
                spare[name] = max(0, spare[name] - 1)
                dropped += 1
            else:
                kept.append((name, key))
        self.owned[member_id] = kept[::-1]
        return dropped

    def take(self, wanted: Counts, pool: dict[str, list[PartitionKey]]) -> None:
        """Deal partitions from `pool` to the members until the class has its `wanted` counts."""
        held = self.holdings().held
        below_quota = collections.deque(
            member_id
            for member_id in self.owned
            if len(self.owned[member_id]) < self._quotas[member_id]
        )
        for name in self.topics:
            for _ in range(wanted[name] - held[name]):
                member_id = below_quota.popleft()
                self.owned[member_id].append((name, pool[name].pop()))
                if len(self.owned[member_id]) < self._quotas[member_id]:
                    below_quota.append(member_id)


def _classes(subscriptions: Subscriptions, names: list[str]) -> list[_MemberClass]:
    """Group the members by subscription."""
    existing = set(names)
    grouped: dict[tuple[str, ...], list[str]] = {}
    for member_id in sorted(subscriptions):
        wants = tuple(sorted(existing.intersection(subscriptions[member_id])))
        if wants:
            grouped.setdefault(wants, []).append(member_id)
    return [_MemberClass(wants, members) for wants, members in sorted(grouped.items())]


def _split_classes(classes: list[_MemberClass]) -> list[_MemberClass]:
    """Split the classes so that each has a single member."""
    return [_MemberClass(row.topics, [member_id]) for row in classes for member_id in row.owned]


def _interleaved(owned: list[tuple[str, PartitionKey]]) -> list[tuple[str, PartitionKey]]:
    """Order partitions so that topics alternate: each topic's first, then each one's second."""
    seen: collections.Counter[str] = collections.Counter()
    ranked = []
    for name, key in sorted(owned):
        ranked.append((seen[name], name, key))
        seen[name] += 1
    return [(name, key) for _rank, name, key in sorted(ranked)]


def _wanted_topics(subscriptions: Subscriptions, topics: Topics) -> list[str]:
    """Return the sorted names of the existing topics that have a subscriber."""
    return sorted({name for names in subscriptions.values() for name in names if name in topics})


def _keys(shape: TopicShape) -> list[PartitionKey]:
    return [(shape.topic_uuid, number) for number in range(shape.partitions)]


ASSIGNORS: Mapping[str, Assignor] = {"sticky": sticky, "roundrobin": roundrobin}
