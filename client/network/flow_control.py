"""Bandwidth estimation that sizes requests for slow connections and bounds unsent data.

- A fetch asks for as much as the connection has delivered in `SPAN_MS`, because group heartbeats
  queue behind the response. The estimate grows like TCP slow start (RFC 5681).
- A produce request gets one extra timeout period for each `BYTES_PER_TIMEOUT` in transit, including
  its own. An earlier retry would only queue behind the original.
- More may be sent while the bytes in transit are below both the estimate for `SPAN_MS` and
  `MAX_IN_TRANSIT_BYTES`. ZeroMQ keeps a copy of each message, and a send cannot be cancelled.
- A request is in transit until it ends or a later request gets a response. One that has arrived and
  is only waiting to commit no longer counts. Rates are sampled as in
  draft-cheng-iccrg-delivery-rate-estimation.
- The round-trip time (RTT) is added to the span, so that latency is not mistaken for low bandwidth.
  It is measured with an empty request on an idle connection. When responses are late, it is
  measured again, at most once per `SPANS_PER_RTT_PROBE` spans. A saturated connection is drained
  first, as in BBR's ProbeRTT (draft-ietf-ccwg-bbr).
"""

from collections import deque
from typing import NamedTuple

SPAN_MS = 2_000
FIRST_BYTES = 1 << 20
LEAST_BYTES = 64 << 10
BYTES_A_TIMEOUT = 1 << 20
MOST_ON_ITS_WAY_BYTES = 16 << 20
REQUEST_BYTES = 1 << 20
"""The cap on a request with several batches.

A fast connection may suddenly slow down, and a request times out as a whole.
"""
REQUESTS_A_SPAN = 4
SPANS_A_TRIP = 5
LONGEST_TRIP_SPANS = 2
"""The cap on the RTT, in spans.

A longer RTT more likely means that the broker stalled, and using it would overload a slow
connection.
"""


def _first_bytes(time_ms: int) -> int:
    """Return the bytes that an unmeasured connection is assumed to carry in `time_ms`."""
    return max(LEAST_BYTES, FIRST_BYTES * time_ms // SPAN_MS)


class Gauge:
    """An estimate of the bytes that a connection carries in one direction per span."""

    __slots__ = ("_trip_due_ms", "is_late", "most_bytes", "span_ms", "trip_ms", "wants_trip")

    def __init__(self, span_ms: int = SPAN_MS) -> None:
        self.span_ms = span_ms
        self.most_bytes = _first_bytes(span_ms)
        self.trip_ms = 0
        self.is_late = False
        """True if the last response took over half a span longer than the RTT, implying a queue."""
        self.wants_trip = False
        """True if the RTT should be measured again."""
        self._trip_due_ms = 0

    def on_answer(self, size_bytes: int, since_ms: int, now_ms: int, *, held_ms: int = 0) -> None:
        """Update the estimate after a transfer. `held_ms` is the broker's long-poll allowance."""
        took_ms = now_ms - since_ms
        fitting_bytes = size_bytes * (self.trip_ms + self.span_ms) // max(1, took_ms)
        late_ms = took_ms - self.trip_ms - held_ms
        # Only a slow response lowers the estimate. A small one may just mean there was little data.
        is_slow = late_ms > self.span_ms
        self.most_bytes = max(fitting_bytes, LEAST_BYTES if is_slow else self.most_bytes)
        self.is_late = late_ms > self.span_ms // 2
        self.wants_trip |= self.is_late and now_ms >= self._trip_due_ms

    def on_trip(self, since_ms: int, now_ms: int) -> None:
        """Update the RTT from a probe that was neither queued nor delayed by the broker."""
        trip_ms = min(now_ms - since_ms, LONGEST_TRIP_SPANS * self.span_ms)
        if trip_ms > self.trip_ms + self.span_ms // 2:
            # The earlier delays were latency, not low bandwidth, so undo their effect.
            self.is_late = False
            self.most_bytes = max(self.most_bytes, _first_bytes(trip_ms + self.span_ms))
        self.trip_ms, self.wants_trip = trip_ms, False
        self._trip_due_ms = now_ms + SPANS_A_TRIP * self.span_ms


class Passage(NamedTuple):
    """The bookkeeping for one request in transit."""

    number: int
    size_bytes: int
    timeouts: int
    """The request's timeout as a multiple of the base timeout."""
    arrived_bytes: int
    """The total bytes delivered when this request was sent, as of `arrived_ms`."""
    arrived_ms: int
    is_trip: bool = False
    """True for an RTT probe: an empty request sent with no data ahead of it."""


class Outflow:
    """The send window for produce requests to one broker."""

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
        """The number of the last abandoned request that may still be in transit, or 0."""

    @property
    def room_bytes(self) -> int:
        """The bytes that may still be sent. The last batch may exceed this."""
        if self._is_draining and self.on_way_bytes:
            return 0
        return min(self._gauge.most_bytes, MOST_ON_ITS_WAY_BYTES) - self.on_way_bytes

    @property
    def request_bytes(self) -> int:
        """The size limit for a request with several batches."""
        return min(self._gauge.most_bytes // REQUESTS_A_SPAN, REQUEST_BYTES)

    @property
    def is_slow(self) -> bool:
        """True if low bandwidth limits the window, rather than the memory cap or slow start."""
        return self._gauge.is_late and self._gauge.most_bytes < MOST_ON_ITS_WAY_BYTES

    @property
    def ends_in_batches(self) -> bool:
        """True if the last request in transit has batches, so its response may await a commit."""
        return bool(self._passages) and self._passages[-1].size_bytes > 0

    @property
    def wants_trip(self) -> bool:
        """True if an empty request should be sent first to measure the RTT."""
        return self._gauge.wants_trip and not self.on_way_bytes and not self._lost_number

    def is_on_way(self, passage: Passage) -> bool:
        """Return True if the request is neither known to have arrived nor abandoned."""
        return passage in self._passages

    def send(self, size_bytes: int, now_ms: int) -> Passage:
        """Record that a request of `size_bytes` is being sent."""
        if not self._passages:
            self._arrived_ms = now_ms  # exclude idle time from the rate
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
        """Record a response, which proves that all earlier requests have arrived too.

        `is_full` is true if batches are waiting for space in the window.
        """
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
        """Record that a request ended without a response."""
        if self.is_on_way(passage):
            self._passages.remove(passage)
            self._lost_number = max(self._lost_number, passage.number)
            self.on_way_bytes -= passage.size_bytes
            self._measure(passage, now_ms)

    def _measure(self, passage: Passage, now_ms: int) -> None:
        size_bytes = self._arrived_bytes - passage.arrived_bytes
        self._gauge.on_answer(size_bytes, passage.arrived_ms, now_ms)
