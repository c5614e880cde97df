"""Detection of transfers in progress on a connection.

The bytes passed to and from ZeroMQ are compared with the kernel's TCP counters. A difference means
that a message is partly sent or received. Pings and complete messages do not count, and neither
does a transfer that has stalled for `STALL_MS`.

See `struct tcp_info` in linux/tcp.h, and ZMTP 3.1 (RFC 37) for the frame overhead.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

from ringlog.storage.types import Buffer

TCP_INFO = struct.Struct("=44xI4xII60xQQ")
"""The positions of the `TcpCounters` fields in `struct tcp_info` (Linux 4.1). Brokers use it too.
"""

PING_BYTES_PER_S = 256
"""The allowance for ten pings and ten pongs, at a broker's shortest `heartbeat_interval_ms`."""
FEW_BYTES = 1_024
STALL_MS = 3_000
"""Longer than TCP's retransmission delay after a lost packet."""


class Counted(NamedTuple):
    """The kernel's idle times and total byte counts for a TCP connection."""

    since_sent_ms: int
    since_received_ms: int
    since_ack_ms: int
    acked_bytes: int
    received_bytes: int


class Transit(NamedTuple):
    """The state of the transfers on a connection."""

    is_arriving: bool = False
    """True if a message is partly received and still making progress."""
    is_leaving: bool = False
    """True if a message is partly sent and still making progress."""
    unsent_bytes: int = 0
    """The outgoing bytes still buffered in ZeroMQ and the kernel."""
    silence_ms: int = 0
    """The time since data was received or a send made progress. Pongs wait behind a large send."""


class Traffic:
    """Counts one connection's message bytes for comparison with the kernel's counters."""

    __slots__ = ("_given_bytes", "_leaving_ms", "_looked_ms", "_taken_bytes")

    def __init__(self) -> None:
        self._given_bytes = self._taken_bytes = 0
        self._looked_ms: int | None = None
        self._leaving_ms: int | None = None

    def on_sent(self, frames: Sequence[Buffer]) -> None:
        """Count a message that was passed to ZeroMQ."""
        self._given_bytes += sum(map(wire_bytes, map(len, frames)))

    def on_received(self, frames: Sequence[Buffer]) -> None:
        """Count a message that was read from ZeroMQ."""
        self._taken_bytes += sum(map(wire_bytes, map(len, frames)))

    def look(self, counted: Counted, now_ms: int) -> Transit:
        """Return the transfer state for the given counters.

        Call this at least every few seconds, or the accumulated allowance for pings can hide a
        message.
        """
        passed_ms = 0 if self._looked_ms is None else now_ms - self._looked_ms
        self._looked_ms = now_ms
        forgiven_bytes = passed_ms * PING_BYTES_PER_S // 1_000
        self._taken_bytes = min(counted.received_bytes, self._taken_bytes + forgiven_bytes)
        self._given_bytes = max(counted.acked_bytes, self._given_bytes)
        has_begun = counted.received_bytes - self._taken_bytes > FEW_BYTES
        unsent_bytes = self._given_bytes - counted.acked_bytes
        # Progress needs both. A hung peer acks but accepts no data, and a dead route only causes
        # resends.
        stood_ms = max(counted.since_sent_ms, counted.since_ack_ms)
        is_leaving = unsent_bytes > FEW_BYTES and stood_ms < STALL_MS
        if is_leaving:
            self._leaving_ms = now_ms - stood_ms
        silence_ms = counted.since_received_ms
        is_arriving = has_begun and silence_ms < STALL_MS
        if self._leaving_ms is not None:
            silence_ms = min(silence_ms, now_ms - self._leaving_ms)
        return Transit(is_arriving, is_leaving, unsent_bytes, silence_ms)


def wire_bytes(size_bytes: int) -> int:
    """Return the size of a frame on the wire, including its ZMTP header."""
    return size_bytes + (9 if size_bytes > 255 else 2)
