"""Who should own which partition: pure functions from subscriptions to a target.

Owns the two assignors, `sticky` and `roundrobin`. Must not know members beyond their ids and
topics, epochs, nor how a target is reached (`broker.groups.reconciler`).

Invariants:
    ASG1 Every partition of a topic that somebody subscribes to is assigned, to a subscriber.
    ASG2 Equal arguments give equal targets, whatever the order of mappings.
    ASG3 `sticky`: members of equal subscriptions differ by at most one partition; the loads of all
        are as level as the subscriptions allow.
    ASG4 `sticky`: with equal subscriptions, or up to `MAX_EXACT_WORK`, no target that keeps ASG3
        moves fewer partitions away from a `current` owner that subscribes to them.

Source: sticky assignment, Kafka KIP-54; round robin as in Kafka's RoundRobinAssignor.

How many partitions of each topic go to each class of members, so that loads are level.

Owns the arithmetic of counts: a class is a number of members with equal subscriptions. Must not
know which member or which partition.

Level loads are a flow of least cost from topics to classes: one more partition in a class costs
more the higher its load. Little movement is a second cost, far below the first: one for each
partition by which a count sinks under what the class holds.

`exactly` starts from what classes hold and free partitions at any subscriber, which moves nothing,
and sends partitions of loaded classes along the cheapest path through topics and classes, until no
path saves cost. That is exact and takes a search for each partition. `nearly` moves by single steps
from the most to the least loaded subscriber of a topic, then along paths where only a chain of
steps levels loads: it is quick, as level, and moves little more.

Invariants:
    LV1 Counts of a topic add up to its partitions, and only subscribing classes have any.
    LV2 No other counts have more level loads: sum of squares over all members, spread evenly
        within each class. `nearly`: as far as `MAX_CHAINS` chains lead.
    LV3 `exactly`, where each class is one member: no other counts as level move fewer partitions.
    LV4 Between augmentations no cycle of negative cost exists, so each cheapest path is found.

Source: successive shortest paths for convex costs (Ahuja, Magnanti, Orlin, "Network Flows", 14);
least squares and the most level vector coincide (Frank, Murota, "Decreasing minimization").
"""

import collections
import heapq
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

MAX_ROUNDS = 4
"""Of single steps over all topics."""

MAX_CHAINS = 32
"""A search each, which takes up to some milliseconds."""


class Share(msgspec.Struct, frozen=True):
    """A class: how many members, of which topics (sorted), and what they hold of each."""

    members: int
    topics: tuple[str, ...]
    held: Mapping[str, int]


Counts = dict[str, int]
"""Partitions by topic."""

Leveller = Callable[[Sequence[Share], Mapping[str, int]], list[Counts]]
"""`exactly` or `nearly`."""


def exactly(shares: Sequence[Share], partitions: Mapping[str, int]) -> list[Counts]:
    """Counts of each class: most level, then least moved.

    `partitions[topic]` is at least what is held of it, and some class subscribes to it.
    """
    flow = _Flow(shares, partitions, counts_moves=True)
    for name in sorted(partitions):
        flow.move(-1, name, flow.wanting[name][0], flow.free(name))
    while flow.push_loaded():
        pass
    return flow.counts


def nearly(shares: Sequence[Share], partitions: Mapping[str, int]) -> list[Counts]:
    """The same, with little movement instead of the least."""
    if len(shares) == 1:
        return [{name: partitions[name] for name in shares[0].topics}]
    flow = _Flow(shares, partitions, counts_moves=False)
    for name in sorted(partitions, key=lambda name: (len(flow.wanting[name]), name)):
        takers = [(flow.level(number, 1), number) for number in flow.wanting[name]]
        heapq.heapify(takers)
        for _ in range(flow.free(name)):
            taker = takers[0][1]
            flow.move(-1, name, taker)
            heapq.heapreplace(takers, (flow.level(taker, 1), taker))
    for _round in range(MAX_ROUNDS):
        if not sum(_level_topic(flow, name) for name in sorted(partitions)):
            break
    for _chain in range(MAX_CHAINS):
        if not flow.push_loaded():
            break
    return flow.counts


def _level_topic(flow: "_Flow", name: str) -> int:
    """Move partitions of one topic while that levels loads. How many."""
    takers = [(flow.level(number, 1), number) for number in flow.wanting[name]]
    givers = [
        (-flow.level(number), number) for number in flow.wanting[name] if flow.counts[number][name]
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
    """Counts, loads, and the residual graph that they imply."""

    def __init__(
        self, shares: Sequence[Share], partitions: Mapping[str, int], *, counts_moves: bool
    ) -> None:
        self.shares = shares
        self.partitions = partitions
        self.counts_moves = counts_moves
        self.counts: list[Counts] = [
            {name: share.held.get(name, 0) for name in share.topics} for share in shares
        ]
        self.loads = [sum(counts.values()) for counts in self.counts]
        self.wanting: dict[str, list[int]] = {name: [] for name in partitions}
        for number, share in enumerate(shares):
            for name in share.topics:
                self.wanting[name].append(number)
        self.unit = 4 * (len(shares) + len(partitions) + 1)
        """Cost of one step of load: more than the moves of any path."""

    def free(self, name: str) -> int:
        """Partitions of a topic that no class holds."""
        return self.partitions[name] - sum(share.held.get(name, 0) for share in self.shares)

    def level(self, number: int, more: int = 0) -> int:
        """Load of the fullest member of a class, once it has `more`."""
        return (self.loads[number] + more - 1) // self._size(number)

    def move(self, giver: int, name: str, taker: int, amount: int = 1) -> None:
        """Change two counts of a topic; a free partition has no giver (-1)."""
        if giver >= 0:
            self.counts[giver][name] -= amount
            self.loads[giver] -= amount
        self.counts[taker][name] += amount
        self.loads[taker] += amount

    def push_loaded(self) -> bool:
        """Take some from a loaded class to a less loaded one, or save moves. False: at the best."""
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

    def _cheapest(self, search: "_Search") -> tuple[int, int]:
        ends = (
            (cost + self._step(self.level(number, 1)), number)
            for number, cost in search.classes.items()
        )
        return min(ends, default=(0, -1))


class _Search:
    """Cheapest ways from the starts to every class (Bellman-Ford with a queue)."""

    def __init__(self, flow: _Flow) -> None:
        self.flow = flow
        self.classes: dict[int, int] = {}
        self.topics: dict[str, int] = {}
        self._into_class: dict[int, str] = {}
        self._into_topic: dict[str, int] = {}
        self._queue: collections.deque[int | str] = collections.deque()

    def reach_class(self, number: int, cost: int, source: str) -> None:
        """A class is reached from a topic, or is a start (empty)."""
        if number not in self.classes or cost < self.classes[number]:
            self.classes[number] = cost
            self._into_class[number] = source
            self._queue.append(number)

    def reach_topic(self, name: str, cost: int, source: int) -> None:
        """A topic is reached from a class."""
        if name not in self.topics or cost < self.topics[name]:
            self.topics[name] = cost
            self._into_topic[name] = source
            self._queue.append(name)

    def run(self) -> None:
        """Follow every arc until no way gets cheaper."""
        flow = self.flow
        move = 1 if flow.counts_moves else 0
        while self._queue:
            node = self._queue.popleft()
            if isinstance(node, str):
                cost = self.topics[node]
                for number in flow.wanting[node]:
                    back = flow.counts[number][node] < flow.shares[number].held.get(node, 0)
                    self.reach_class(number, cost - move * back, node)
            else:
                cost = self.classes[node]
                held = flow.shares[node].held
                for name, count in flow.counts[node].items():
                    if count:
                        self.reach_topic(name, cost + move * (count <= held.get(name, 0)), node)

    def path_to(self, end: int) -> list[tuple[int, str, int]]:
        """Steps (giver, topic, taker) from a start to the class `end`."""
        path: list[tuple[int, str, int]] = []
        taker = end
        while name := self._into_class[taker]:
            giver = self._into_topic[name]
            path.append((giver, name, taker))
            taker = giver
        path.reverse()
        return path


MAX_EXACT_WORK = 4_096
"""Members times partitions, up to which members of unequal subscriptions are levelled one by one,
which is exact (ASG4) and takes up to some 10 ms."""

PartitionKey = tuple[bytes, int]
"""Topic uuid and number of a partition."""

Target = dict[PartitionKey, str]
"""Member id by partition."""


class TopicShape(NamedTuple):
    """What a topic is at present."""

    topic_uuid: bytes
    partitions: int


Subscriptions = Mapping[str, tuple[str, ...]]
"""Topic names by member id."""

Topics = Mapping[str, TopicShape]
"""By name. A topic that is not in it does not exist."""

Assignor = Callable[[Subscriptions, Topics, Mapping[PartitionKey, str]], Target]
"""(subscriptions, topics, current owners) -> target. Owners may be out or unsubscribed."""


def roundrobin(
    subscriptions: Subscriptions, topics: Topics, _current: Mapping[PartitionKey, str]
) -> Target:
    """Partitions in order to members in turn, passing over those that do not subscribe."""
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


def sticky(
    subscriptions: Subscriptions, topics: Topics, current: Mapping[PartitionKey, str]
) -> Target:
    """Level loads; of all ways there, one that moves little."""
    names = _wanted_topics(subscriptions, topics)
    partitions = {name: topics[name].partitions for name in names}
    classes = _classes(subscriptions, names)
    work = sum(len(row.owned) for row in classes) * sum(partitions.values())
    is_exact = len(classes) > 1 and work <= MAX_EXACT_WORK
    if is_exact:
        classes = _alone(classes)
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
    shares = [row.share() for row in classes]
    level: Leveller = exactly if is_exact else nearly
    wishes = level(shares, partitions)
    for row, wanted in zip(classes, wishes, strict=True):
        row.give_up(wanted, pool)
    for keys in pool.values():
        keys.sort(reverse=True)
    for row, wanted in zip(classes, wishes, strict=True):
        row.take(wanted, pool)
        for member_id, owned in row.owned.items():
            target.update((key, member_id) for _name, key in owned)
    return target


class _Class:
    """Members of equal subscriptions, and which partitions are theirs so far."""

    def __init__(self, topics: tuple[str, ...], members: list[str]) -> None:
        self.topics = topics
        self.wants = frozenset(topics)
        self.owned: dict[str, list[tuple[str, PartitionKey]]] = {name: [] for name in members}
        self._quotas: dict[str, int] = {}

    def share(self) -> Share:
        """As counts."""
        held = collections.Counter(name for owned in self.owned.values() for name, _key in owned)
        return Share(len(self.owned), self.topics, held)

    def give_up(self, wanted: Counts, pool: dict[str, list[PartitionKey]]) -> None:
        """Put into the pool what exceeds a member's quota, or the class's count of a topic."""
        held = self.share().held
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
        """Take up to `most` from a member, evenly of its topics. The number taken."""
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
        """Fill the members up to their quotas, in turn, with what the class wants of each topic."""
        held = self.share().held
        hungry = collections.deque(
            member_id
            for member_id in self.owned
            if len(self.owned[member_id]) < self._quotas[member_id]
        )
        for name in self.topics:
            for _ in range(wanted[name] - held[name]):
                member_id = hungry.popleft()
                self.owned[member_id].append((name, pool[name].pop()))
                if len(self.owned[member_id]) < self._quotas[member_id]:
                    hungry.append(member_id)


def _classes(subscriptions: Subscriptions, names: list[str]) -> list[_Class]:
    """Members grouped by what they subscribe to."""
    existing = set(names)
    grouped: dict[tuple[str, ...], list[str]] = {}
    for member_id in sorted(subscriptions):
        wants = tuple(sorted(existing.intersection(subscriptions[member_id])))
        if wants:
            grouped.setdefault(wants, []).append(member_id)
    return [_Class(wants, members) for wants, members in sorted(grouped.items())]


def _alone(classes: list[_Class]) -> list[_Class]:
    """Each member a class."""
    return [_Class(row.topics, [member_id]) for row in classes for member_id in row.owned]


def _interleaved(owned: list[tuple[str, PartitionKey]]) -> list[tuple[str, PartitionKey]]:
    """First the first of every topic, then the second of every topic, and so on."""
    seen: collections.Counter[str] = collections.Counter()
    ranked = []
    for name, key in sorted(owned):
        ranked.append((seen[name], name, key))
        seen[name] += 1
    return [(name, key) for _rank, name, key in sorted(ranked)]


def _wanted_topics(subscriptions: Subscriptions, topics: Topics) -> list[str]:
    """Existing topics that somebody subscribes to, sorted."""
    return sorted({name for names in subscriptions.values() for name in names if name in topics})


def _keys(shape: TopicShape) -> list[PartitionKey]:
    return [(shape.topic_uuid, number) for number in range(shape.partitions)]


ASSIGNORS: Mapping[str, Assignor] = {"sticky": sticky, "roundrobin": roundrobin}
