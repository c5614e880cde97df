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
- While responses show a queue at the broker, small requests are sent one at a time, as in Nagle's
  algorithm (RFC 896). Records then share requests and batches, which costs the broker less.
"""

import math
from collections import deque
from typing import NamedTuple

SPAN_MS = 2_000
INITIAL_BYTES = 1 << 20
MIN_BYTES = 64 << 10
BYTES_PER_TIMEOUT = 1 << 20
MAX_IN_TRANSIT_BYTES = 16 << 20
REQUEST_BYTES = 1 << 20
"""The cap on a request with several batches.

A fast connection may suddenly slow down, and a request times out as a whole.
"""
REQUESTS_PER_SPAN = 4
SPANS_PER_RTT_PROBE = 5
MAX_RTT_SPANS = 2
"""The cap on the RTT, in spans.

A longer RTT more likely means that the broker stalled, and using it would overload a slow
connection.
"""

SMALL_REQUEST_BYTES = 16 << 10
QUEUE_MS = 100
"""A response that takes this much longer than the baseline has waited in a queue."""
BASELINE_PERIOD_MS = 10_000
MAX_BASELINE_RISE_MS = 200
"""How far the baseline may age above the fastest response.

A lasting queue looks like a longer route. Without this limit, each period would accept the queue of
the one before, and add to it.
"""


def _initial_bytes(time_ms: int) -> int:
    """Return the bytes that an unmeasured connection is assumed to carry in `time_ms`."""
    return max(MIN_BYTES, INITIAL_BYTES * time_ms // SPAN_MS)


class BandwidthEstimator:
    """An estimate of the bytes that a connection carries in one direction per span."""

    __slots__ = ("_rtt_due_ms", "is_late", "max_bytes", "needs_rtt_probe", "rtt_ms", "span_ms")

    def __init__(self, span_ms: int = SPAN_MS) -> None:
        self.span_ms = span_ms
        self.max_bytes = _initial_bytes(span_ms)
        self.rtt_ms = 0
        self.is_late = False
        """True if the last response took over half a span longer than the RTT, implying a queue."""
        self.needs_rtt_probe = False
        """True if the RTT should be measured again."""
        self._rtt_due_ms = 0

    def on_response(self, size_bytes: int, since_ms: int, now_ms: int, *, held_ms: int = 0) -> None:
        """Update the estimate after a transfer. `held_ms` is the broker's long-poll allowance."""
        took_ms = now_ms - since_ms
        fitting_bytes = size_bytes * (self.rtt_ms + self.span_ms) // max(1, took_ms)
        late_ms = took_ms - self.rtt_ms - held_ms
        # Only a slow response lowers the estimate. A small one may just mean there was little data.
        is_slow = late_ms > self.span_ms
        self.max_bytes = max(fitting_bytes, MIN_BYTES if is_slow else self.max_bytes)
        self.is_late = late_ms > self.span_ms // 2
        self.needs_rtt_probe |= self.is_late and now_ms >= self._rtt_due_ms

    def on_rtt_sample(self, since_ms: int, now_ms: int) -> None:
        """Update the RTT from a probe that was neither queued nor delayed by the broker."""
        rtt_ms = min(now_ms - since_ms, MAX_RTT_SPANS * self.span_ms)
        if rtt_ms > self.rtt_ms + self.span_ms // 2:
            # The earlier delays were latency, not low bandwidth, so undo their effect.
            self.is_late = False
            self.max_bytes = max(self.max_bytes, _initial_bytes(rtt_ms + self.span_ms))
        self.rtt_ms, self.needs_rtt_probe = rtt_ms, False
        self._rtt_due_ms = now_ms + SPANS_PER_RTT_PROBE * self.span_ms


class QueueDetector:
    """Compares response times with a baseline: the fastest of this period and the one before."""

    __slots__ = (
        "_current_ms",
        "_fastest_ms",
        "_late_ms",
        "_period_end_ms",
        "_previous_ms",
        "has_queue",
    )

    def __init__(self) -> None:
        self.has_queue = False
        """True if the last response was late or reported overload, or another is overdue."""
        self._fastest_ms = self._previous_ms = self._current_ms = math.inf
        self._late_ms = math.inf
        self._period_end_ms = 0

    def on_response(self, took_ms: int, now_ms: int) -> None:
        """Note how long a request took."""
        if now_ms >= self._period_end_ms:
            self._period_end_ms = now_ms + BASELINE_PERIOD_MS
            self._previous_ms = self._current_ms
            self._current_ms = math.inf
        if took_ms < self._current_ms:
            self._current_ms = took_ms
            self._fastest_ms = min(self._fastest_ms, took_ms)
        highest_ms = self._fastest_ms + MAX_BASELINE_RISE_MS
        self._late_ms = min(self._previous_ms, self._current_ms, highest_ms) + QUEUE_MS
        self.has_queue = took_ms > self._late_ms

    def on_unanswered(self, waited_ms: int) -> None:
        """Note how long a request has waited so far. In a spike, its response comes too late."""
        self.has_queue |= waited_ms > self._late_ms


class SentRequest(NamedTuple):
    """The bookkeeping for one request in transit."""

    number: int
    size_bytes: int
    timeouts: int
    """The request's timeout as a multiple of the base timeout."""
    arrived_bytes: int
    """The total bytes delivered when this request was sent, as of `arrived_ms`."""
    arrived_ms: int
    sent_ms: int
    is_rtt_probe: bool = False
    """True for an RTT probe: an empty request sent with no data ahead of it."""


class SendWindow:
    """The send window for produce requests to one broker."""

    __slots__ = (
        "_arrived_bytes",
        "_arrived_ms",
        "_count",
        "_estimator",
        "_in_transit",
        "_is_draining",
        "_lost_number",
        "_probe_number",
        "in_transit_bytes",
        "queue",
    )

    def __init__(self, span_ms: int = SPAN_MS) -> None:
        self.in_transit_bytes = 0
        self._estimator = BandwidthEstimator(span_ms)
        self.queue = QueueDetector()
        self._in_transit: deque[SentRequest] = deque()
        self._count = self._arrived_bytes = self._arrived_ms = 0
        self._is_draining = False
        self._lost_number = 0
        """The number of the last abandoned request that may still be in transit, or 0."""
        self._probe_number = 0
        """The number of the last empty request, or 0."""

    @property
    def available_bytes(self) -> int:
        """The bytes that may still be sent. The last batch may exceed this."""
        if self._is_draining and self.in_transit_bytes:
            return 0
        small_bytes = SMALL_REQUEST_BYTES * len(self._in_transit)
        if self.queue.has_queue and 0 < self.in_transit_bytes < small_bytes:
            return 0
        return min(self._estimator.max_bytes, MAX_IN_TRANSIT_BYTES) - self.in_transit_bytes

    @property
    def request_bytes(self) -> int:
        """The size limit for a request with several batches."""
        return min(self._estimator.max_bytes // REQUESTS_PER_SPAN, REQUEST_BYTES)

    @property
    def is_slow(self) -> bool:
        """True if low bandwidth limits the window, rather than the memory cap or slow start."""
        return self._estimator.is_late and self._estimator.max_bytes < MAX_IN_TRANSIT_BYTES

    @property
    def has_unprobed_batches(self) -> bool:
        """True if no empty request has followed the batches in transit, which may await a commit.

        A probe that fails is not repeated. It can fail without any I/O, as for a broker that has
        left the metadata, and the client would then never return to its sockets and its clock.
        """
        return bool(self._in_transit) and self._in_transit[-1].number > self._probe_number

    @property
    def needs_rtt_probe(self) -> bool:
        """True if an empty request should be sent first to measure the RTT."""
        return (
            self._estimator.needs_rtt_probe and not self.in_transit_bytes and not self._lost_number
        )

    def is_in_transit(self, sent: SentRequest) -> bool:
        """Return True if the request is neither known to have arrived nor abandoned."""
        return sent in self._in_transit

    def send(self, size_bytes: int, now_ms: int) -> SentRequest:
        """Record that a request of `size_bytes` is being sent."""
        if not self._in_transit:
            self._arrived_ms = now_ms  # exclude idle time from the rate
        else:
            self.queue.on_unanswered(now_ms - self._in_transit[0].sent_ms)
        is_rtt_probe = not size_bytes and self.needs_rtt_probe
        if is_rtt_probe:
            self._estimator.needs_rtt_probe = self._is_draining = False
            self._arrived_ms = now_ms
        self._count += 1
        if not size_bytes:
            self._probe_number = self._count
        self.in_transit_bytes += size_bytes
        timeouts = 1 + self.in_transit_bytes // BYTES_PER_TIMEOUT
        sent = SentRequest(
            self._count,
            size_bytes,
            timeouts,
            self._arrived_bytes,
            self._arrived_ms,
            now_ms,
            is_rtt_probe,
        )
        self._in_transit.append(sent)
        return sent

    def on_response(self, sent: SentRequest, now_ms: int, *, is_full: bool = False) -> None:
        """Record a response, which proves that all earlier requests have arrived too.

        `is_full` is true if batches are waiting for space in the window.
        """
        in_transit = self._in_transit
        if not in_transit or in_transit[0].number > sent.number:
            return
        while in_transit and in_transit[0].number <= sent.number:
            size_bytes = in_transit.popleft().size_bytes
            self.in_transit_bytes -= size_bytes
            self._arrived_bytes += size_bytes
        self._arrived_ms = now_ms
        self.queue.on_response(now_ms - sent.sent_ms, now_ms)
        if sent.number > self._lost_number:
            self._lost_number = 0
        if sent.is_rtt_probe:
            self._estimator.on_rtt_sample(sent.arrived_ms, now_ms)
        else:
            self._measure(sent, now_ms)
        self._is_draining = self._estimator.needs_rtt_probe and (is_full or self._is_draining)

    def on_lost(self, sent: SentRequest, now_ms: int) -> None:
        """Record that a request ended without a response."""
        if self.is_in_transit(sent):
            self._in_transit.remove(sent)
            self._lost_number = max(self._lost_number, sent.number)
            self.in_transit_bytes -= sent.size_bytes
            self._measure(sent, now_ms)

    def _measure(self, sent: SentRequest, now_ms: int) -> None:
        size_bytes = self._arrived_bytes - sent.arrived_bytes
        self._estimator.on_response(size_bytes, sent.arrived_ms, now_ms)
