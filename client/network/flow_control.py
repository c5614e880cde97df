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
    FW5 Distance is no lack of bandwidth: the span counts on top of the round trip. That is taken
        only from a question that stood behind nothing and waits for no disk, and anew when answers
        are late, at most once in `SPANS_A_TRIP`. A link that is full is let run empty for it.

Source: TCP's slow start (RFC 5681) for FW1; draft-cheng-iccrg-delivery-rate-estimation for what an
answer says of a link that carries several requests; BBR's ProbeRTT (draft-ietf-ccwg-bbr) for FW5.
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
SPANS_A_TRIP = 5
LONGEST_TRIP_SPANS = 2
"""What takes longer is rather a broker that stood still, and a slow link would be overfilled."""


def _first_bytes(time_ms: int) -> int:
    """What a link of which nothing is known is trusted to carry in that time."""
    return max(LEAST_BYTES, FIRST_BYTES * time_ms // SPAN_MS)


class Gauge:
    """What one link carries, in one direction, in a span of time."""

    __slots__ = ("_trip_due_ms", "is_late", "most_bytes", "span_ms", "trip_ms", "wants_trip")

    def __init__(self, span_ms: int = SPAN_MS) -> None:
        self.span_ms = span_ms
        self.most_bytes = _first_bytes(span_ms)
        self.trip_ms = 0
        self.is_late = False
        """Whether the last answer took half a span more than the round trip: there is a queue."""
        self.wants_trip = False
        """Whether the round trip is to be measured (FW5)."""
        self._trip_due_ms = 0

    def on_answer(self, size_bytes: int, since_ms: int, now_ms: int, *, held_ms: int = 0) -> None:
        """So much has passed in that time; the broker may have held it back for `held_ms`."""
        took_ms = now_ms - since_ms
        fitting_bytes = size_bytes * (self.trip_ms + self.span_ms) // max(1, took_ms)
        late_ms = took_ms - self.trip_ms - held_ms
        # A small answer in good time says nothing against the link.
        is_slow = late_ms > self.span_ms
        self.most_bytes = max(fitting_bytes, LEAST_BYTES if is_slow else self.most_bytes)
        self.is_late = late_ms > self.span_ms // 2
        self.wants_trip |= self.is_late and now_ms >= self._trip_due_ms

    def on_trip(self, since_ms: int, now_ms: int) -> None:
        """A question that stood behind nothing, and waited for nothing, is answered."""
        trip_ms = min(now_ms - since_ms, LONGEST_TRIP_SPANS * self.span_ms)
        if trip_ms > self.trip_ms + self.span_ms // 2:
            # What was held against the link was its length.
            self.is_late = False
            self.most_bytes = max(self.most_bytes, _first_bytes(trip_ms + self.span_ms))
        self.trip_ms, self.wants_trip = trip_ms, False
        self._trip_due_ms = now_ms + SPANS_A_TRIP * self.span_ms


class Passage(NamedTuple):
    """One request on its way."""

    number: int
    size_bytes: int
    timeouts: int
    """How many it gets (FW2)."""
    arrived_bytes: int
    """What had arrived when it left, by `arrived_ms`."""
    arrived_ms: int
    is_trip: bool = False
    """Whether it is empty and stands behind nothing (FW5)."""


class Outflow:
    """To one broker."""

    __slots__ = (
        "_arrived_bytes",
        "_arrived_ms",
        "_count",
        "_gauge",
        "_is_draining",
        "_lost_number",
        "_passages",
        "on_way_bytes",
    )

    def __init__(self, span_ms: int = SPAN_MS) -> None:
        self.on_way_bytes = 0
        self._gauge = Gauge(span_ms)
        self._passages: deque[Passage] = deque()
        self._count = self._arrived_bytes = self._arrived_ms = 0
        self._is_draining = False
        self._lost_number = 0
        """Of the last that was given up and may still be on the link; 0: none."""

    @property
    def room_bytes(self) -> int:
        """How much more may leave (FW3); the last batch may be larger than that."""
        if self._is_draining and self.on_way_bytes:
            return 0
        return min(self._gauge.most_bytes, MOST_ON_ITS_WAY_BYTES) - self.on_way_bytes

    @property
    def request_bytes(self) -> int:
        """Of a request with several batches."""
        return min(self._gauge.most_bytes // REQUESTS_A_SPAN, REQUEST_BYTES)

    @property
    def is_slow(self) -> bool:
        """Whether the link has set the bound, and neither memory nor that it is still growing."""
        return self._gauge.is_late and self._gauge.most_bytes < MOST_ON_ITS_WAY_BYTES

    @property
    def ends_in_batches(self) -> bool:
        """Whether the last request on its way has any: its answer may wait for a commit (FW4)."""
        return bool(self._passages) and self._passages[-1].size_bytes > 0

    @property
    def wants_trip(self) -> bool:
        """Whether an empty request is to go ahead of what leaves now (FW5)."""
        return self._gauge.wants_trip and not self.on_way_bytes and not self._lost_number

    def is_on_way(self, passage: Passage) -> bool:
        """Whether it is neither known to have arrived nor given up (FW4)."""
        return passage in self._passages

    def send(self, size_bytes: int, now_ms: int) -> Passage:
        """A request leaves."""
        if not self._passages:
            self._arrived_ms = now_ms  # a pause is not the link's fault
        is_trip = not size_bytes and self.wants_trip
        if is_trip:
            self._gauge.wants_trip = self._is_draining = False
            self._arrived_ms = now_ms
        self._count += 1
        self.on_way_bytes += size_bytes
        timeouts = 1 + self.on_way_bytes // BYTES_A_TIMEOUT
        passage = Passage(
            self._count, size_bytes, timeouts, self._arrived_bytes, self._arrived_ms, is_trip
        )
        self._passages.append(passage)
        return passage

    def on_heard(self, passage: Passage, now_ms: int, *, is_full: bool = False) -> None:
        """It is answered, so all before it has arrived too. `is_full`: somebody waits for room."""
        passages = self._passages
        if not passages or passages[0].number > passage.number:
            return
        while passages and passages[0].number <= passage.number:
            size_bytes = passages.popleft().size_bytes
            self.on_way_bytes -= size_bytes
            self._arrived_bytes += size_bytes
        self._arrived_ms = now_ms
        if passage.number > self._lost_number:
            self._lost_number = 0
        if passage.is_trip:
            self._gauge.on_trip(passage.arrived_ms, now_ms)
        else:
            self._measure(passage, now_ms)
        self._is_draining = self._gauge.wants_trip and (is_full or self._is_draining)

    def on_lost(self, passage: Passage, now_ms: int) -> None:
        """It has ended without an answer."""
        if self.is_on_way(passage):
            self._passages.remove(passage)
            self._lost_number = max(self._lost_number, passage.number)
            self.on_way_bytes -= passage.size_bytes
            self._measure(passage, now_ms)

    def _measure(self, passage: Passage, now_ms: int) -> None:
        size_bytes = self._arrived_bytes - passage.arrived_bytes
        self._gauge.on_answer(size_bytes, passage.arrived_ms, now_ms)
