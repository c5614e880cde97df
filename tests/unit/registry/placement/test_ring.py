"""Tests for the consistent hash ring."""

import itertools
import random

from ringlog.registry.placement.ring import VNODES, Ring, broker_ring, point_of

EQUAL = tuple((number, 1) for number in range(10))
KEYS = [f"topic-{number}" for number in range(5000)]


def test_a_point_is_the_first_eight_digits_of_md5() -> None:
    # md5("") is d41d8cd98f00b204e9800998ecf8427e, md5("abc") 900150983cd24fb0d6963f7d28e17f72
    assert point_of("") == 0xD41D8CD9
    assert point_of("abc") == 0x90015098


def test_empty_ring_has_no_owner() -> None:
    empty: Ring[int] = Ring([])
    assert empty.owner("key") is None
    assert list(empty.walk("key")) == []


def test_a_key_belongs_to_the_point_at_or_after_it() -> None:
    ring = Ring([("label", "its own"), ("other", "another")])
    assert ring.owner("label") == "its own"
    assert ring.owner("other") == "another"


def test_lookup_wraps_around_after_the_last_point() -> None:
    labels = sorted((f"{number}" for number in range(50)), key=point_of)
    ring = Ring((label, label) for label in labels)
    beyond = next(key for key in KEYS if point_of(key) > point_of(labels[-1]))
    assert ring.owner(beyond) == labels[0]
    assert list(ring.walk(beyond)) == labels


def test_walk_yields_each_owner_once_in_clockwise_order() -> None:
    labels = sorted((f"{number}" for number in range(8)), key=point_of)
    ring = Ring((label, int(label) % 3) for label in labels)
    for place, label in enumerate(labels):
        clockwise = [int(other) % 3 for other in labels[place:] + labels[:place]]
        assert list(ring.walk(label)) == list(dict.fromkeys(clockwise))


def test_ring_is_independent_of_label_order() -> None:
    labels = [(f"{number}", number) for number in range(100)]
    shuffled = list(labels)
    random.Random(5).shuffle(shuffled)
    one, other = Ring(labels), Ring(shuffled)
    assert [one.owner(key) for key in KEYS] == [other.owner(key) for key in KEYS]


def test_colliding_points_are_ordered_by_label() -> None:
    # Two strings whose hashes share the first eight digits, found by brute force.
    seen: dict[int, str] = {}
    numbers = map(str, itertools.count())
    text = next(text for text in numbers if seen.setdefault(point_of(text), text) != text)
    pair = sorted((seen[point_of(text)], text))
    assert pair[0] != pair[1]
    for order in (pair, pair[::-1]):
        assert list(Ring((label, label) for label in order).walk(pair[1])) == pair


def test_weight_multiplies_the_number_of_points() -> None:
    owners = [broker_ring(((1, 1), (2, 3))).owner(key) for key in KEYS]
    assert 0.6 < owners.count(2) / len(KEYS) < 0.9
    assert VNODES == 128


def test_a_new_broker_takes_its_share_and_nothing_else_moves() -> None:
    before, after = broker_ring(EQUAL), broker_ring((*EQUAL, (10, 1)))
    changed = [key for key in KEYS if before.owner(key) != after.owner(key)]
    assert {after.owner(key) for key in changed} == {10}
    assert 0.5 / 11 < len(changed) / len(KEYS) < 1.5 / 11
