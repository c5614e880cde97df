"""Containers for requests that wait for a commit position or for readable bytes.

Handlers add waits and partitions release them. Each wait leaves its container exactly once. A
commit touches only the waits that it releases, and new bytes touch only the fetches for that
partition.

Based on Kafka's purgatory (delayed produce and fetch), without the timing wheel. Callers use their
own timers for deadlines.
"""

import heapq
from collections.abc import Hashable, Iterable
from itertools import count

from ringlog.storage.types import Position


class CommitWaits[W]:
    """The waits for log positions of one partition, ordered by position and then by arrival."""

    __slots__ = ("_arrival", "heap")

    def __init__(self) -> None:
        self.heap: list[tuple[Position, int, W]] = []
        """The waits. Other classes may only read its length, which saves them a call."""
        self._arrival = count()

    def __len__(self) -> int:
        return len(self.heap)

    def add(self, position: Position, wait: W) -> None:
        """Add a wait that is released once the commit position reaches `position`."""
        heapq.heappush(self.heap, (position, next(self._arrival), wait))

    def release(self, committed: Position) -> list[W]:
        """Remove and return the waits at or below `committed`, in order."""
        released = []
        heap = self.heap
        while heap and heap[0][0] <= committed:
            released.append(heapq.heappop(heap)[2])
        return released

    def drain(self) -> list[W]:
        """Remove and return all waits, in order."""
        drained = [entry[2] for entry in sorted(self.heap, key=lambda entry: entry[:2])]
        self.heap.clear()
        return drained


class ByteWait[K: Hashable, W]:
    """A wait for bytes from several partitions, as returned by `ByteWaits.add`."""

    __slots__ = ("is_request", "keys", "missing_bytes", "wait")

    def __init__(
        self, wait: W, keys: tuple[K, ...], missing_bytes: int, *, is_request: bool
    ) -> None:
        self.is_request = is_request
        self.wait = wait
        self.keys = keys
        self.missing_bytes = missing_bytes


class ByteWaits[K: Hashable, W]:
    """Long polls that each wait for a minimum number of bytes across their partitions."""

    __slots__ = ("_by_key", "_count")

    def __init__(self) -> None:
        # The inner dicts are ordered sets, so a partition's waits end in order of arrival.
        self._by_key: dict[K, dict[ByteWait[K, W], None]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(
        self, keys: Iterable[K], missing_bytes: int, wait: W, *, is_request: bool = True
    ) -> ByteWait[K, W]:
        """Add a wait that is released once `missing_bytes` more bytes arrive across `keys`.

        `missing_bytes` must be positive, and `keys` must not be empty. Only requests count
        towards `len`.
        """
        assert missing_bytes > 0, "missing_bytes must be positive"
        entry = ByteWait(wait, tuple(dict.fromkeys(keys)), missing_bytes, is_request=is_request)
        assert entry.keys, "a wait needs at least one key"
        for key in entry.keys:
            self._by_key.setdefault(key, {})[entry] = None
        self._count += is_request
        return entry

    def arrived(self, key: K, size_bytes: int) -> list[W]:
        """Count new bytes for `key`, and remove and return the waits that now have enough."""
        if key not in self._by_key:
            return []
        waits = []
        for entry in tuple(self._by_key[key]):
            entry.missing_bytes -= size_bytes
            if entry.missing_bytes <= 0:
                self.remove(entry)
                waits.append(entry.wait)
        return waits

    def gone(self, key: K) -> list[W]:
        """Remove and return all waits on `key`, even those without enough bytes."""
        waits = []
        for entry in tuple(self._by_key.get(key, ())):
            self.remove(entry)
            waits.append(entry.wait)
        return waits

    def remove(self, entry: ByteWait[K, W]) -> None:
        """Remove a wait, if it is still present."""
        if entry not in self._by_key.get(entry.keys[0], ()):
            return
        for key in entry.keys:
            waits = self._by_key[key]
            del waits[entry]
            if not waits:
                del self._by_key[key]
        self._count -= entry.is_request
