"""Selection of the replicas to move to or from one broker in a `Layout`.

`attract` serves a join or a weight increase:

- Replicas and leaderships move only to the target broker, up to its share by weight and within each
  topic's bounds.
- No partition ends up with more replicas in one rack or on one host than before.
- Replicas come from the broker with the most per unit of weight, first within the topic and then
  overall.
- The target becomes the preferred leader only of partitions that it has just received.

`release_all` and `release_some` serve a decommission or a weight decrease:

- Only the source broker's replicas move. Each goes to a registered broker that has no replica of
  the partition, in an available rack with the fewest of the partition's replicas, and there on a
  host with the fewest.
- A topic's replica or leader bounds are exceeded only if that is unavoidable.
- Replicas and leaderships go to the broker with the fewest per unit of weight, first within the
  topic and then overall.
"""

from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from math import ceil, floor

from ringlog.registry.placement.layout import Layout, Members, TopicLayout, load_keys, without
from ringlog.registry.placement.ring import point_of
from ringlog.registry.placement.spread import Followers, Leaders


def attract(layout: Layout, members: Members, broker_id: int, limit: int) -> None:
    """Move up to `limit` replicas to `broker_id`. `members` includes it, with the new weights."""
    gains = [_IncomingReplicas(layout, members, topic, broker_id) for topic in layout.topics]
    share = sum((gain.share for gain in gains), start=Fraction())
    left = min(limit, floor(share) - layout.load.get(broker_id, 0))
    for gain in gains:
        while left > 0 and gain.held < floor(gain.share) and gain.take():
            left -= 1
    gains.sort(key=lambda gain: (gain.held - gain.share, gain.point))
    _round_robin(gains, left, _IncomingReplicas.take)
    leading = sum((gain.leader_share for gain in gains), start=Fraction())
    left = floor(leading) - layout.leaders.get(broker_id, 0)
    for gain in gains:
        while left > 0 and gain.led < floor(gain.leader_share) and gain.lead():
            left -= 1
    gains.sort(key=lambda gain: (gain.led - gain.leader_share, gain.point))
    _round_robin(gains, left, _IncomingReplicas.lead)


class _IncomingReplicas:
    """Tracks the replicas and leaderships of one topic that move to the target broker."""

    __slots__ = ("_bounds", "_broker", "_layout", "_members", "_stacks", "_taken", "leader_share",
                 "point", "share", "topic")  # fmt: skip

    def __init__(
        self, layout: Layout, members: Members, topic: TopicLayout, broker_id: int
    ) -> None:
        self.topic = topic
        self.share = min(topic.share(members, broker_id), topic.plain_share(members, broker_id))
        self.leader_share = topic.leader_share(members, broker_id)
        self.point = point_of(topic.topic.name)
        self._bounds = topic.bounds(members)
        self._layout = layout
        self._members = members
        self._broker = broker_id
        self._stacks: tuple[dict[int, list[int]], dict[int, list[int]]] | None = None
        self._taken: dict[int, list[int]] = {}

    @property
    def held(self) -> int:
        """The number of the topic's replicas now on the target broker."""
        return self.topic.load.get(self._broker, 0)

    @property
    def led(self) -> int:
        """The number of the topic's partitions that now have the target as preferred leader."""
        return self.topic.leaders.get(self._broker, 0)

    def take(self) -> bool:
        """Move one replica to the target, preferably a follower. Return False if none can."""
        if self.held >= self._bounds.replicas[self._broker]:
            return False
        if self._stacks is None:
            self._stacks = self._movable()
        followers, leaders = self._stacks
        may_lead = self.led < self._bounds.leaders[self._broker]
        for stacks in (followers, leaders) if may_lead else (followers,):
            self._prune(stacks)
            found = self._fullest(stacks, self.topic.load, self._layout.load)
            if found is not None:
                donor, number = found
                row = self.topic.rows[number]
                after = [self._broker if other == donor else other for other in row]
                self._layout.set_row(self.topic, number, after)
                if after[0] != self._broker:
                    self._taken.setdefault(after[0], []).append(number)
                return True
        return False

    def lead(self) -> bool:
        """Make the target the preferred leader of a partition that it has just received.

        Return False if there is no such partition or the target has reached its leader bound.
        """
        if self.led >= self._bounds.leaders[self._broker]:
            return False
        found = self._fullest(self._taken, self.topic.leaders, self._layout.leaders)
        if found is None:
            return False
        _, number = found
        others = [other for other in self.topic.rows[number] if other != self._broker]
        self._layout.set_row(self.topic, number, [self._broker, *others])
        return True

    def _movable(self) -> tuple[dict[int, list[int]], dict[int, list[int]]]:
        """Return each donor broker's movable partitions: those it follows and those it leads.

        The lists are popped from the end, so moves that improve the spread are placed last.
        """
        found: tuple[dict[int, list[tuple[int, int, int]]], ...] = ({}, {})
        crowding = self._layout.crowding
        for number, row in enumerate(self.topic.rows):
            if self._broker in row:
                continue
            for place, donor in enumerate(row):
                before = crowding(row, donor, without=donor)
                after = crowding(row, self._broker, without=donor)
                if after.is_within(before):
                    stack = found[place == 0].setdefault(donor, [])
                    stack.append((before.rack - after.rack, before.host - after.host, -number))
        followers, leaders = (
            {donor: [-number for *_, number in sorted(stack)] for donor, stack in stacks.items()}
            for stacks in found
        )
        return followers, leaders

    def _prune(self, stacks: dict[int, list[int]]) -> None:
        """Pop partitions for which the target has already received another donor's replica."""
        for donor, stack in list(stacks.items()):
            while stack and self._broker in self.topic.rows[stack[-1]]:
                stack.pop()
            if not stack:
                del stacks[donor]

    def _fullest(
        self,
        stacks: Mapping[int, list[int]],
        topic_load: Mapping[int, int],
        total_load: Mapping[int, int],
    ) -> tuple[int, int] | None:
        """Pop a partition from the most loaded broker's stack, and return (broker, partition)."""
        keys = load_keys(self._members, topic_load, total_load)
        brokers = (broker for broker, stack in stacks.items() if stack)
        fullest = max(brokers, key=keys.__getitem__, default=None)
        return None if fullest is None else (fullest, stacks[fullest].pop())


def _round_robin(
    gains: Sequence[_IncomingReplicas], left: int, step: Callable[[_IncomingReplicas], bool]
) -> None:
    """Apply `step` to the topics in turn, until it succeeds `left` times or fails for all."""
    progress = True
    while left > 0 and progress:
        progress = False
        for gain in gains:
            if left > 0 and step(gain):
                left -= 1
                progress = True


Rows = list[tuple[TopicLayout, list[int]]]
"""Pairs of a topic and a list of its partition numbers."""


def release_all(
    layout: Layout, members: Members, broker_id: int, *, keeps_spread: bool = False
) -> None:
    """Move all replicas that another broker can take off `broker_id`.

    `members` lists the brokers that remain. With `keeps_spread`, no rack gets more replicas of a
    partition than before.
    """
    takers = {one.broker_id for one in layout.registered}
    for topic in layout.topics:
        numbers = [
            number
            for number, row in enumerate(topic.rows)
            if broker_id in row
            and (_can_move(layout, row, broker_id) if keeps_spread else takers.difference(row))
        ]
        _reassign_replicas(layout, members, topic, numbers, broker_id)


def release_some(layout: Layout, members: Members, broker_id: int, limit: int) -> None:
    """Move up to `limit` replicas off `broker_id`, down to its share among `members`."""
    offers = [_OutgoingReplicas(layout, members, topic, broker_id) for topic in layout.topics]
    left = min(limit, layout.load.get(broker_id, 0) - ceil(sum(offer.share for offer in offers)))
    for offer in offers:
        while left > 0 and offer.kept > ceil(offer.share) and offer.give():
            left -= 1
    offers.sort(key=lambda offer: (offer.share - offer.kept, offer.point))
    while left > 0:
        before = left
        for offer in offers:
            left -= left > 0 and offer.kept > floor(offer.share) and offer.give()
        if left == before:
            break
    for offer in offers:
        _reassign_replicas(layout, members, offer.topic, sorted(offer.given), broker_id)


class _OutgoingReplicas:
    """Tracks the replicas of one topic that are selected to leave the source broker."""

    __slots__ = ("_followed", "_led", "_to_lead", "given", "held", "point", "share", "topic")

    def __init__(
        self, layout: Layout, members: Members, topic: TopicLayout, broker_id: int
    ) -> None:
        self.topic = topic
        self.point = point_of(topic.topic.name)
        self.held = topic.load.get(broker_id, 0)
        self.share = topic.share(members, broker_id)
        self.given: list[int] = []
        movable = [
            number
            for number, row in enumerate(topic.rows)
            if broker_id in row and _keeps_hosts_apart(layout, row, broker_id)
        ]
        self._led = [number for number in movable if topic.rows[number][0] == broker_id]
        self._followed = [number for number in movable if topic.rows[number][0] != broker_id]
        excess = topic.leaders.get(broker_id, 0) - topic.leader_share(members, broker_id)
        self._to_lead = max(0, floor(excess))

    @property
    def kept(self) -> int:
        """The number of the topic's replicas that the source broker would still have."""
        return self.held - len(self.given)

    def give(self) -> bool:
        """Select one more replica to move, and return False if none can.

        Prefer a partition that the broker leads if it leads more than its share.
        """
        first = self._led if self._to_lead > 0 else self._followed
        stack = first or self._led or self._followed
        if not stack:
            return False
        self._to_lead -= stack is self._led
        self.given.append(stack.pop())
        return True


def _can_move(layout: Layout, row: Sequence[int], broker_id: int) -> bool:
    """Return True if a registered broker can take the replica without a worse rack spread."""
    held = layout.in_rack_of(row, broker_id, without=broker_id)
    return any(
        layout.in_rack_of(row, other.broker_id, without=broker_id) <= held
        for other in layout.registered
        if other.broker_id not in row
    )


def _keeps_hosts_apart(layout: Layout, row: Sequence[int], broker_id: int) -> bool:
    """Like `_can_move`, for hosts too. Healing does not ask this, since it restores a lost copy."""
    held = layout.crowding(row, broker_id, without=broker_id)
    takers = (one.broker_id for one in layout.registered if one.broker_id not in row)
    best = min((layout.crowding(row, one, without=broker_id) for one in takers), default=None)
    return best is not None and best.is_within(held)


def spread_out(layout: Layout) -> None:
    """Move each replica that shares a rack or a host to a broker where it shares less."""
    for topic in layout.topics:
        for number in range(len(topic.rows)):
            # Each move lowers the number of pairs that share a rack or a host, so this ends.
            while (after := _spread_by_one_move(layout, topic, topic.rows[number])) is not None:
                layout.set_row(topic, number, after)


def _spread_by_one_move(layout: Layout, topic: TopicLayout, row: list[int]) -> list[int] | None:
    """Return the row after the best move, or None if none helps. Followers move first."""
    crowded = {one: held for one in row if any(held := layout.crowding(row, one, without=one))}
    if not crowded:
        return None
    keys = load_keys(layout.registered, topic.load, layout.load)
    for donor in sorted(
        crowded, key=lambda one: (crowded[one], one != row[0], keys[one]), reverse=True
    ):
        better = [
            (after, keys[taker], taker)
            for taker in keys
            if taker not in row
            and (after := layout.crowding(row, taker, without=donor)) != crowded[donor]
            and after.is_within(crowded[donor])
        ]
        if better:
            *_, taker = min(better)
            return [taker if one == donor else one for one in row]
    return None


def _reassign_replicas(
    layout: Layout, members: Members, topic: TopicLayout, numbers: Sequence[int], broker_id: int
) -> None:
    """Replace `broker_id` in the given partitions, and choose new leaders where it led."""
    takers = without(layout.registered, broker_id)
    bounds = topic.bounds(members)
    rows = [[other for other in topic.rows[number] if other != broker_id] for number in numbers]
    followers = Followers(takers, rows, topic.load, bounds.replicas)
    for index in range(len(rows)):
        order = load_keys(takers, followers.load, layout.load)
        followers.add(index, sorted(order, key=order.__getitem__))
    leaders = Leaders(
        rows, topic.leaders, {taker.broker_id: bounds.leaders[taker.broker_id] for taker in takers}
    )
    for index, number in enumerate(numbers):
        if topic.rows[number][0] == broker_id:
            order = load_keys(takers, leaders.load, layout.leaders)
            able = (other for other in rows[index] if other in order)
            leaders.choose(index, sorted(able, key=order.__getitem__))
    for index, number in enumerate(numbers):
        *others, new = rows[index]
        row = [new if other == broker_id else other for other in topic.rows[number]]
        if index in leaders.chosen:
            leader = leaders.chosen[index]
            row = [leader, *(other for other in (*others, new) if other != leader)]
        layout.set_row(topic, number, row)
