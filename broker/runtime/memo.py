"""A small LRU cache for values that are expensive to compute."""

from collections.abc import Callable
from typing import Generic, TypeVar

MOST = 100

G = TypeVar("G")
V = TypeVar("V")


class Kept(Generic[G, V]):
    """An LRU cache of up to `MAX_ENTRIES` values, each stored with the inputs it was computed from.

    Callers must not mutate the inputs or the values.
    """

    __slots__ = ("_rows",)

    def __init__(self) -> None:
        self._rows: dict[str, tuple[G, V]] = {}

    def get(self, name: str, grounds: G, make: Callable[[], V]) -> V:
        """Return the cached value of `name`, or call `make` if it is absent or `inputs` differ."""
        row = self._rows.pop(name, None)
        if row is None or row[0] != grounds:
            row = grounds, make()
            if len(self._rows) >= MOST:
                del self._rows[next(iter(self._rows))]
        self._rows[name] = row
        return row[1]
