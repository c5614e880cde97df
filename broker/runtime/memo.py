"""Values that took long to find, kept as long as what they were found from is the same.

Owns the comparison, and how many are kept. Must not know what the values are.

Invariants:
    KP1 What is given was made on grounds equal to those given now, never on others.
    KP2 At most `MOST` are kept; the one that was asked for longest ago goes first.
"""

from collections.abc import Callable
from typing import Generic, TypeVar

MOST = 100

G = TypeVar("G")
V = TypeVar("V")


class Kept(Generic[G, V]):
    """See the module. Grounds and values are never changed by anybody."""

    __slots__ = ("_rows",)

    def __init__(self) -> None:
        self._rows: dict[str, tuple[G, V]] = {}

    def get(self, name: str, grounds: G, make: Callable[[], V]) -> V:
        """The value of `name`, which is what `make` gives on these grounds."""
        row = self._rows.pop(name, None)
        if row is None or row[0] != grounds:
            row = grounds, make()
            if len(self._rows) >= MOST:
                del self._rows[next(iter(self._rows))]
        self._rows[name] = row
        return row[1]
