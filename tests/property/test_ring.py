"""The hash ring compared with a linear scan, and the effect of removing a broker."""

import random

from hypothesis import given
from hypothesis import strategies as st

from ringlog.registry.placement.ring import Ring, broker_ring, point_of

labels = st.dictionaries(st.text(max_size=6), st.integers(0, 5), max_size=40)
weights = st.dictionaries(st.integers(0, 200), st.integers(1, 3), min_size=2, max_size=6)


def scanned(points: dict[str, int], key: str) -> list[int]:
    """Return the distinct owners clockwise from `key`, by sorting all points."""
    own = point_of(key)
    order = sorted(points, key=lambda label: (point_of(label) < own, point_of(label), label))
    return list(dict.fromkeys(points[label] for label in order))


@given(labels, st.text(max_size=8), st.randoms(use_true_random=False))
def test_ring_matches_a_linear_scan(points: dict[str, int], key: str, rng: random.Random) -> None:
    given_order = list(points.items())
    rng.shuffle(given_order)
    ring = Ring(given_order)
    for asked in (key, *list(points)[:3]):
        expected = scanned(points, asked)
        assert list(ring.walk(asked)) == expected
        assert ring.owner(asked) == (expected[0] if expected else None)


@given(weights, st.lists(st.text(max_size=8), max_size=30), st.data())
def test_removing_a_broker_moves_only_its_own_keys(
    cluster: dict[int, int], keys: list[str], data: st.DataObject
) -> None:
    leaver = data.draw(st.sampled_from(sorted(cluster)))
    before = broker_ring(tuple(sorted(cluster.items())))
    after = broker_ring(tuple(sorted((b, w) for b, w in cluster.items() if b != leaver)))
    for key in keys:
        others = [broker for broker in before.walk(key) if broker != leaver]
        assert list(after.walk(key)) == others, "those that stay are met in the same order"
