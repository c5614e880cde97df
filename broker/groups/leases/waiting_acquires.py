"""The Acquire requests of one group that wait for records, in the order in which they came.

Requests that want the same partitions form a *line*. Once a line has nothing left to get, the rest
of it is not visited. A record therefore costs one step for each line, and none for idle members.
"""

import heapq
from collections import OrderedDict
from collections.abc import Container, Hashable, Iterator
from itertools import islice
from operator import attrgetter

import msgspec

from ringlog.broker.runtime.interface import Reply, Timer
from ringlog.client.protocol.groups import AcquireRequest

_Asker = tuple[str, int]
"""A member, and the broker at which a share consumer asks."""


class WaitingAcquire(msgspec.Struct):
    """An Acquire request that is waiting for records."""

    request: AcquireRequest
    reply: Reply
    timer: Timer
    until_ms: int
    line: Hashable = None
    """Equal for requests that want the same partitions."""
    serial: int = 0


class WaitingAcquires:
    """Holds at most one request for each member and broker."""

    def __init__(self) -> None:
        self._all: dict[_Asker, WaitingAcquire] = {}
        # A plain dict would search past its removed entries to find its first one.
        self._lines: dict[Hashable, OrderedDict[_Asker, WaitingAcquire]] = {}
        self._serial = 0

    def __len__(self) -> int:
        return len(self._all)

    def __contains__(self, waiter: WaitingAcquire) -> bool:
        return self._all.get(_asker(waiter.request)) is waiter

    def __iter__(self) -> Iterator[WaitingAcquire]:
        """Iterate over a copy of all requests, oldest first."""
        return iter(list(self._all.values()))

    def add(self, waiter: WaitingAcquire, topics: tuple[str, ...]) -> None:
        """Append the request of a member that subscribes to `topics` and has none waiting."""
        request = waiter.request
        waiter.line = topics, request.paused, request.only
        waiter.serial = self._serial = self._serial + 1
        self._all[_asker(request)] = waiter
        self._lines.setdefault(waiter.line, OrderedDict())[_asker(request)] = waiter

    def pop(self, request: AcquireRequest) -> WaitingAcquire | None:
        """Remove and return the waiting request of the same member and broker, if there is one."""
        waiter = self._all.pop(_asker(request), None)
        if waiter is not None:
            line = self._lines[waiter.line]
            del line[_asker(request)]
            if not line:
                del self._lines[waiter.line]
        return waiter

    def oldest_first(self, finished: Container[Hashable]) -> Iterator[WaitingAcquire]:
        """Yield the requests that wait now, but none of a line once it is in `finished`.

        The caller may remove requests and add to `finished` between two steps.
        """
        lines = [self._walk(line, self._serial, finished) for line in self._lines.values()]
        return heapq.merge(*lines, key=attrgetter("serial"))

    def _walk(
        self, line: OrderedDict[_Asker, WaitingAcquire], newest: int, finished: Container[Hashable]
    ) -> Iterator[WaitingAcquire]:
        # The line changes during the walk, so read it in copies. Their sizes double, which keeps
        # both a short walk and a complete one in proportion to their lengths.
        last, size = 0, 2
        while part := list(islice((w for w in line.values() if last < w.serial <= newest), size)):
            for waiter in part:
                if waiter.line in finished:
                    return
                yield waiter
            last, size = part[-1].serial, 2 * size


def _asker(request: AcquireRequest) -> _Asker:
    return request.member_id, request.broker_id
