"""A consistent hash ring with virtual nodes (Karger et al., 1997).

A string's point on the ring is the first 8 hexadecimal digits of its MD5 hash. A key belongs to the
first point at or after its own, wrapping around after the last. The ring does not depend on the
order in which the labels are given.
"""

import functools
import hashlib
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Final

VNODES: Final = 128
"""Number of virtual nodes per unit of broker weight."""


def point_of(text: str) -> int:
    """Return the position of `text` on the ring, in the range [0, 2**32)."""
    return int(hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()[:8], 16)


class Ring[Owner]:
    """An immutable hash ring in which each owner can have many points."""

    __slots__ = ("_owner_count", "_owners", "_points")

    def __init__(self, labels: Iterable[tuple[str, Owner]]) -> None:
        """Build the ring from (label, owner) pairs with unique labels and hashable owners."""
        placed = sorted(
            ((point_of(label), label, owner) for label, owner in labels), key=itemgetter(0, 1)
        )
        self._points = [point for point, _, _ in placed]
        self._owners = [owner for _, _, owner in placed]
        self._owner_count = len(set(self._owners))

    def owner(self, key: str) -> Owner | None:
        """Return the owner of `key`, or None if the ring is empty."""
        return next(self.walk(key), None)

    def points(self) -> list[tuple[int, Owner]]:
        """Return each point with its owner, in clockwise order."""
        return list(zip(self._points, self._owners, strict=True))

    def walk(self, key: str) -> Iterator[Owner]:
        """Yield each owner once, in clockwise order starting from `key`."""
        owners = self._owners
        start = bisect_left(self._points, point_of(key))
        met: set[Owner] = set()
        place = start - len(owners)  # starting at a negative index handles the wrap-around
        while len(met) < self._owner_count:
            owner = owners[place]
            place += 1
            if owner not in met:
                met.add(owner)
                yield owner


@functools.lru_cache(maxsize=8)
def broker_ring(weights: tuple[tuple[int, int], ...]) -> Ring[int]:
    """Return the ring for (broker id, weight) pairs, with `VNODES` points per unit of weight."""
    return Ring(
        (f"broker-{broker_id}-{number}", broker_id)
        for broker_id, weight in weights
        for number in range(VNODES * weight)
    )
