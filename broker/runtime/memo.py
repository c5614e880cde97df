"""A small LRU cache for values that are expensive to compute."""

from collections.abc import Callable

MAX_ENTRIES = 100


class Memo[G, V]:
    """An LRU cache of values, each stored with the inputs it was computed from.

    Callers must not mutate the inputs or the values.
    """

    __slots__ = ("_count_names", "_entries")

    def __init__(self, count_names: Callable[[], int] = int) -> None:
        """Keep `MAX_ENTRIES` values, or one for each name, so that a full listing finds all."""
        self._count_names = count_names
        self._entries: dict[str, tuple[G, V]] = {}

    def get(self, name: str, inputs: G, make: Callable[[], V]) -> V:
        """Return the cached value of `name`, or call `make` if it is absent or `inputs` differ."""
        entry = self._entries.pop(name, None)
        if entry is None or entry[0] != inputs:
            entry = inputs, make()
            while len(self._entries) >= max(MAX_ENTRIES, self._count_names()):
                del self._entries[next(iter(self._entries))]
        self._entries[name] = entry
        return entry[1]
