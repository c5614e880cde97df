"""B12: `PartitionManager(partitions=3, replicas=3)` puts `partition-{p}-replica-{r}` on a ring.

Ours: `Ring` takes any labels; brokers are the owners of ours. Their labels, put on it, lie where
they lie on theirs: at the first 8 hexadecimal digits of the md5, as a number.
"""

import hashlib

import pytest

from ringlog.registry.placement.ring import VNODES, Ring, broker_ring

LABELS = {f"partition-{p}-replica-{r}": (p, r) for p in range(3) for r in range(3)}


def place_of(text: str) -> int:
    return int(hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()[:8], 16)


def test_b12_labels_lie_in_the_order_of_their_hashes() -> None:
    ring = Ring(LABELS.items())
    clockwise = [LABELS[label] for label in sorted(LABELS, key=place_of)]
    first = min(LABELS, key=place_of)
    assert list(ring.walk(first)) == clockwise


@pytest.mark.parametrize("label", LABELS)
def test_b12_a_label_is_its_own_owner(label: str) -> None:
    assert Ring(LABELS.items()).owner(label) == LABELS[label]


def test_b12_brokers_have_many_virtual_nodes_each() -> None:
    keys = [f"topic-{number}" for number in range(3000)]
    owners = [broker_ring(((0, 1), (1, 1), (2, 1))).owner(key) for key in keys]
    assert VNODES == 128
    assert all(0.7 < owners.count(broker) / 1000 < 1.3 for broker in range(3))
