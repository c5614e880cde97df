"""Assignors compared with brute force: the most even loads, with the fewest moves."""

import itertools
import random
from collections import Counter
from collections.abc import Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.broker.groups.state import assignors
from ringlog.broker.groups.state.assignors import (
    ASSIGNORS,
    PartitionKey,
    Subscriptions,
    Target,
    Topics,
    TopicShape,
    roundrobin,
    sticky,
)

NAMES = ("orders", "payments", "users")
World = tuple[Subscriptions, Topics, Mapping[PartitionKey, str]]
MEMBERS = tuple("abcdef")


@st.composite
def worlds(draw: st.DrawFn, *, members: int = 3, partitions: int = 6, equal: bool = False) -> World:
    """Generate subscriptions, topics with up to `partitions` in total, and current owners.

    Some owners may have left the group.
    """
    ids = draw(st.lists(st.sampled_from(MEMBERS), min_size=1, max_size=members, unique=True))
    names = st.lists(st.sampled_from(NAMES), max_size=3, unique=True).map(tuple)
    everyone = draw(names)
    subscriptions = {name: everyone if equal else draw(names) for name in ids}
    topics: dict[str, TopicShape] = {}
    room = partitions
    for number, name in enumerate(NAMES):
        count = draw(st.integers(0, room))
        room -= count
        if count:
            topics[name] = TopicShape(bytes([number]) * 16, count)
    keys = [(shape.topic_uuid, n) for shape in topics.values() for n in range(shape.partitions)]
    owners = st.sampled_from([*MEMBERS, ""])
    current = {key: owner for key in keys if (owner := draw(owners))}
    return subscriptions, topics, current


def keys_by_topic(topics: Topics) -> dict[PartitionKey, str]:
    return {
        (shape.topic_uuid, n): name
        for name, shape in topics.items()
        for n in range(shape.partitions)
    }


def loads(target: Target, subscriptions: Subscriptions) -> list[int]:
    owners = list(target.values())
    return sorted((owners.count(member_id) for member_id in subscriptions), reverse=True)


def moves(
    target: Target,
    subscriptions: Subscriptions,
    topics: Topics,
    current: Mapping[PartitionKey, str],
) -> int:
    """Count the partitions moved away from an owner that still subscribes to their topic."""
    names = keys_by_topic(topics)
    return sum(
        current[key] != owner and names[key] in subscriptions.get(current[key], ())
        for key, owner in target.items()
        if key in current
    )


def is_spread(target: Target, subscriptions: Subscriptions, topics: Topics) -> bool:
    """Return True if members that read the same topics differ by at most one in each topic."""
    names = keys_by_topic(topics)
    counts = Counter((owner, names[key]) for key, owner in target.items())
    return all(
        abs(counts[first, name] - counts[second, name]) <= 1
        for first, second in itertools.combinations(subscriptions, 2)
        if topics.keys() & subscriptions[first] == topics.keys() & subscriptions[second]
        for name in topics
    )


def best(
    subscriptions: Subscriptions, topics: Topics, current: Mapping[PartitionKey, str]
) -> tuple[list[int], int]:
    """Return the most even loads and the fewest moves that achieve them, by exhaustive search."""
    names = keys_by_topic(topics)
    choices = [
        (key, takers)
        for key, name in names.items()
        if (takers := [m for m in subscriptions if name in subscriptions[m]])
    ]
    found = []
    for picks in itertools.product(*(takers for _key, takers in choices)):
        target = {key: pick for (key, _takers), pick in zip(choices, picks, strict=True)}
        if is_spread(target, subscriptions, topics):
            moved = moves(target, subscriptions, topics, current)
            found.append((loads(target, subscriptions), moved))
    return min(found)


@pytest.mark.parametrize("assignor", ASSIGNORS)
@given(world=worlds(members=6, partitions=20))
def test_every_subscribed_partition_is_assigned_to_a_subscriber(
    assignor: str, world: World
) -> None:
    subscriptions, topics, current = world
    target = ASSIGNORS[assignor](subscriptions, topics, current)
    names = keys_by_topic(topics)
    wanted = {name for names in subscriptions.values() for name in names}
    assert target.keys() == {key for key, name in names.items() if name in wanted}
    assert all(names[key] in subscriptions[owner] for key, owner in target.items())


@pytest.mark.parametrize("assignor", ASSIGNORS)
@given(world=worlds(members=6, partitions=20), shuffle=st.randoms(use_true_random=False))
def test_assignment_does_not_depend_on_dict_order[V, K](
    assignor: str, world: World, shuffle: random.Random
) -> None:
    def mixed(mapping: Mapping[K, V]) -> dict[K, V]:
        items = list(mapping.items())
        shuffle.shuffle(items)
        return dict(items)

    subscriptions, topics, current = world
    target = ASSIGNORS[assignor](subscriptions, topics, current)
    again = ASSIGNORS[assignor](mixed(subscriptions), mixed(topics), mixed(current))
    assert again == target


@pytest.mark.parametrize("exact_work", [0, assignors.MAX_EXACT_WORK])
@given(world=worlds(members=6, partitions=40, equal=True))
def test_equal_subscriptions_give_balanced_and_stable_assignments(
    exact_work: int, world: World
) -> None:
    subscriptions, topics, current = world
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(assignors, "MAX_EXACT_WORK", exact_work)
        target = sticky(subscriptions, topics, current)
        assert sticky(subscriptions, topics, target) == target
    spread = loads(target, subscriptions)
    assert spread[0] - spread[-1] <= 1
    assert is_spread(target, subscriptions, topics)


@given(world=worlds(members=6, partitions=40, equal=True))
def test_member_within_its_share_of_a_topic_keeps_those_partitions(world: World) -> None:
    subscriptions, topics, current = world
    target = sticky(subscriptions, topics, current)
    for member_id, shape in itertools.product(subscriptions, topics.values()):
        held = {key for key in target if key[0] == shape[0] and current.get(key) == member_id}
        if len(held) <= shape.partitions // len(subscriptions):
            assert all(target[key] == member_id for key in held)


@given(world=worlds(equal=True))
def test_equal_subscriptions_give_the_fewest_moves(world: World) -> None:
    subscriptions, topics, current = world
    target = sticky(subscriptions, topics, current)
    assert (loads(target, subscriptions), moves(target, *world)) == best(*world)


@given(world=worlds())
def test_unequal_subscriptions_give_even_loads_and_spread_topics(world: World) -> None:
    subscriptions, topics, _ = world
    target = sticky(*world)
    level, fewest = best(*world)
    assert loads(target, subscriptions) == level
    assert is_spread(target, subscriptions, topics)
    assert sticky(subscriptions, topics, target) == target
    if len({frozenset(topics.keys() & names) for names in subscriptions.values()}) == len(level):
        assert moves(target, *world) == fewest


@given(world=worlds(members=4, partitions=5))
def test_approximation_for_large_groups_still_gives_the_most_even_loads(world: World) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(assignors, "MAX_EXACT_WORK", 0)
        target = sticky(*world)
    level, _least = best(*world)
    assert loads(target, world[0]) == level


@given(world=worlds(members=6, partitions=40))
def test_round_robin_gives_equal_shares_for_equal_subscriptions(world: World) -> None:
    subscriptions, topics, current = world
    wants = dict.fromkeys(subscriptions, NAMES)
    spread = loads(roundrobin(wants, topics, current), wants)
    assert spread[0] - spread[-1] <= 1
