"""The virtual-node ring: which owner a key belongs to, and who comes after it clockwise.

Owns hashing and the order of points. Must not know racks, loads or what is stored: `placement`
walks the ring and skips whom it may not take.

Invariants:
    H1  A point is the first 8 hexadecimal digits of the md5 of a text, as a number.
    H2  A key belongs to the first point at or after its own, and past the last to the first.
    H3  The order of points depends on their labels alone, not on the order they were given in.

Source: consistent hashing with virtual nodes (Karger et al. 1997).
"""

import functools
import hashlib
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Final, Generic, TypeVar

VNODES: Final = 128
"""Points of a broker of weight 1."""

Owner = TypeVar("Owner")


def point_of(text: str) -> int:
    """Where `text` lies on the ring, in [0, 2**32) (H1)."""
    return int(hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()[:8], 16)


class Ring(Generic[Owner]):
    """Labelled points, each of an owner; an owner may have many. Never changed once made."""

    __slots__ = ("_owner_count", "_owners", "_points")

    def __init__(self, labels: Iterable[tuple[str, Owner]]) -> None:
        """`labels` are unique texts, each with the owner of its point; the owners are hashable."""
        placed = sorted(
            ((point_of(label), label, owner) for label, owner in labels), key=itemgetter(0, 1)
        )
        self._points = [point for point, _, _ in placed]
        self._owners = [owner for _, _, owner in placed]
        self._owner_count = len(set(self._owners))

    def owner(self, key: str) -> Owner | None:
        """Whom `key` belongs to (H2); None on an empty ring."""
        return next(self.walk(key), None)

    def walk(self, key: str) -> Iterator[Owner]:
        """All owners, each once, in the order in which they are met clockwise from `key`."""
        owners = self._owners
        start = bisect_left(self._points, point_of(key))
        met: set[Owner] = set()
        place = start - len(owners)  # a negative index wraps by itself
        while len(met) < self._owner_count:
            owner = owners[place]
            place += 1
            if owner not in met:
                met.add(owner)
                yield owner


@functools.lru_cache(maxsize=8)
def broker_ring(weights: tuple[tuple[int, int], ...]) -> Ring[int]:
    """The ring of (broker id, weight) pairs: `VNODES` points for each unit of weight."""
    return Ring(
        (f"broker-{broker_id}-{number}", broker_id)
        for broker_id, weight in weights
        for number in range(VNODES * weight)
    )
