"""What a link is asked to carry, so that a slow one gets on and a dead one fills no memory.

Owns the size of fetches, and of produce requests their size, their time and how much of them is on
its way at once. Must not know partitions, sockets or the clock.

Invariants:
    FW1 A fetch asks for what its link was seen to bring in `SPAN_MS`: heartbeats of a group wait
        behind the answer.
    FW2 A produce request gets its time once more for each `BYTES_A_TIMEOUT` that have to pass the
        link until it is through: sent again sooner, it would only stand behind itself.
    FW3 There is room for more while less is on its way than the link was seen to carry in
        `SPAN_MS`, and than `MOST_ON_ITS_WAY_BYTES`: zmq holds a copy of it, and takes nothing back.
    FW4 A request is on its way until it has ended, or one behind it is answered: what has arrived
        and waits for its commit takes no room.

Source: TCP's slow start (RFC 5681) for FW1; draft-cheng-iccrg-delivery-rate-estimation for what an
answer says of a link that carries several requests.
"""

from collections import deque
from typing import NamedTuple

SPAN_MS = 2_000
FIRST_BYTES = 1 << 20
LEAST_BYTES = 64 << 10
BYTES_A_TIMEOUT = 1 << 20
MOST_ON_ITS_WAY_BYTES = 16 << 20
REQUEST_BYTES = 1 << 20
"""However fast a link was: it may be slow by now, and a request ends as a whole."""
REQUESTS_A_SPAN = 4


class Gauge:
    """What one link carries, in one direction, in a span of time."""

    __slots__ = ("most_bytes", "span_ms")

    def __init__(self, span_ms: int = SPAN_MS) -> None:
        self.span_ms = span_ms
        self.most_bytes = max(LEAST_BYTES, FIRST_BYTES * span_ms // SPAN_MS)

    def on_answer(self, size_bytes: int, took_ms: int, *, held_ms: int = 0) -> None:
        """So much has passed in that time; the broker may have held it back for `held_ms`."""
        fitting_bytes = size_bytes * self.span_ms // max(1, took_ms)
        # A small answer in good time says nothing against the link.
        is_slow = took_ms > self.span_ms + held_ms
        self.most_bytes = max(fitting_bytes, LEAST_BYTES if is_slow else self.most_bytes)


class Passage(NamedTuple):
    """One request on its way."""

    number: int
    size_bytes: int
    timeouts: int
    """How many it gets (FW2)."""
    arrived_bytes: int
    """What had arrived when it left, by `arrived_ms`."""
    arrived_ms: int


class Outflow:
    """To one broker."""

    __slots__ = ("_arrived_bytes", "_arrived_ms", "_count", "_gauge", "_passages", "on_way_bytes")

    def __init__(self, span_ms: int = SPAN_MS) -> None:
        self.on_way_bytes = 0
        self._gauge = Gauge(span_ms)
        self._passages: deque[Passage] = deque()
        self._count = self._arrived_bytes = self._arrived_ms = 0

    @property
    def room_bytes(self) -> int:
        """How much more may leave (FW3); the last batch may be larger than that."""
        return min(self._gauge.most_bytes, MOST_ON_ITS_WAY_BYTES) - self.on_way_bytes

    @property
    def request_bytes(self) -> int:
        """Of a request with several batches."""
        return min(self._gauge.most_bytes // REQUESTS_A_SPAN, REQUEST_BYTES)

    @property
    def is_slow(self) -> bool:
        """Whether the link has set the bound, and not memory."""
        return self._gauge.most_bytes < MOST_ON_ITS_WAY_BYTES

    @property
    def ends_in_batches(self) -> bool:
        """Whether the last request on its way has any: its answer may wait for a commit (FW4)."""
        return bool(self._passages) and self._passages[-1].size_bytes > 0

    def is_on_way(self, passage: Passage) -> bool:
        """Whether it is neither known to have arrived nor given up (FW4)."""
        return passage in self._passages

    def send(self, size_bytes: int, now_ms: int) -> Passage:
        """A request leaves."""
        if not self._passages:
            self._arrived_ms = now_ms  # a pause is not the link's fault
        self._count += 1
        self.on_way_bytes += size_bytes
        timeouts = 1 + self.on_way_bytes // BYTES_A_TIMEOUT
        passage = Passage(self._count, size_bytes, timeouts, self._arrived_bytes, self._arrived_ms)
        self._passages.append(passage)
        return passage

    def on_heard(self, passage: Passage, now_ms: int) -> None:
        """The broker has answered it, so all before it has arrived too."""
        passages = self._passages
        if not passages or passages[0].number > passage.number:
            return
        while passages and passages[0].number <= passage.number:
            size_bytes = passages.popleft().size_bytes
            self.on_way_bytes -= size_bytes
            self._arrived_bytes += size_bytes
        self._arrived_ms = now_ms
        self._gauge.on_answer(
            self._arrived_bytes - passage.arrived_bytes, now_ms - passage.arrived_ms
        )

    def on_lost(self, passage: Passage, now_ms: int) -> None:
        """It has ended without an answer."""
        if self.is_on_way(passage):
            self._passages.remove(passage)
            self.on_way_bytes -= passage.size_bytes
            self._gauge.on_answer(
                self._arrived_bytes - passage.arrived_bytes, now_ms - passage.arrived_ms
            )
