"""Virtual nodes on the hash ring.

`Ring` accepts arbitrary labels. The position of a label is the first 8 hex digits of its MD5 hash.
"""

import hashlib

import pytest

from ringlog.registry.placement.ring import VNODES, Ring, broker_ring

LABELS = {f"partition-{p}-replica-{r}": (p, r) for p in range(3) for r in range(3)}


def ring_position(text: str) -> int:
    return int(hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()[:8], 16)


def test_labels_are_ordered_by_hash() -> None:
    ring = Ring(LABELS.items())
    clockwise = [LABELS[label] for label in sorted(LABELS, key=ring_position)]
    first = min(LABELS, key=ring_position)
    assert list(ring.walk(first)) == clockwise


@pytest.mark.parametrize("label", LABELS)
def test_label_used_as_a_key_maps_to_its_own_owner(label: str) -> None:
    assert Ring(LABELS.items()).owner(label) == LABELS[label]


def test_virtual_nodes_spread_keys_evenly_over_brokers() -> None:
    keys = [f"topic-{number}" for number in range(3000)]
    owners = [broker_ring(((0, 1), (1, 1), (2, 1))).owner(key) for key in keys]
    assert VNODES == 128
    assert all(0.7 < owners.count(broker) / 1000 < 1.3 for broker in range(3))
