"""A key belongs to the next point on the hash ring, wrapping around at the end."""

import bisect
import hashlib

from ringlog.registry.placement.ring import Ring

LABELS = {f"partition-{p}-replica-{r}": (p, r) for p in range(3) for r in range(3)}


def ring_position(text: str) -> int:
    return int(hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()[:8], 16)


def test_lookup_matches_bisection_with_wraparound() -> None:
    ring = Ring(LABELS.items())
    points = sorted((ring_position(label), owner) for label, owner in LABELS.items())
    hashes = [point for point, _ in points]
    wrapped = 0
    for number in range(1000):
        key = f"user-{number}"
        index = bisect.bisect(hashes, ring_position(key))
        wrapped += index == len(points)
        assert ring.owner(key) == points[index % len(points)][1]
    assert wrapped > 0


def test_empty_ring_has_no_owner() -> None:
    assert Ring[tuple[int, int]]([]).owner("key") is None
