"""Detection of transfers in progress on a connection.

The bytes passed to and from ZeroMQ are compared with the kernel's TCP counters. A difference means
that a message is partly sent or received. Pings and complete messages do not count, and neither
does a transfer that has stalled for `STALL_MS`.

See ZMTP 3.1 (RFC 37) for the frame overhead.
"""

from collections.abc import Sequence
from typing import NamedTuple

from ringlog.storage.portable import TcpCounters
from ringlog.storage.types import Buffer

PING_BYTES_PER_S = 1_024
"""The allowance for ten encrypted pings and pongs, at the shortest `heartbeat_interval_ms`."""
FEW_BYTES = 1_024
STALL_MS = 3_000
"""Longer than TCP's retransmission delay after a lost packet."""
LOST_PATH_MS = 4_000
LOST_PATH_RETRANSMITS = 3
"""A path is lost once TCP has had no ack for this long, and has timed out this often in a row.

The kernel of a frozen broker still acks, and on a slow link TCP's timeouts are longer. Linux's own
TCP_USER_TIMEOUT would also close a connection whose receiver is merely not reading.
"""


class TransferState(NamedTuple):
    """The state of the transfers on a connection."""

    is_arriving: bool = False
    """True if a message is partly received and still making progress."""
    is_leaving: bool = False
    """True if a message is partly sent and still making progress."""
    unsent_bytes: int = 0
    """The outgoing bytes still buffered in ZeroMQ and the kernel."""
    silence_ms: int = 0
    """The time since data was received or a send made progress. Pongs wait behind a large send."""
    has_lost_path: bool = False
    """True if packets no longer get through, as when a NAT has forgotten the connection."""


class Traffic:
    """Counts one connection's message bytes for comparison with the kernel's counters."""

    __slots__ = ("_extra_bytes", "_leaving_ms", "_read_bytes", "_sent_bytes", "_updated_ms")

    def __init__(self, extra_bytes: int = 0) -> None:
        """`extra_bytes` is what encryption adds to each frame."""
        self._extra_bytes = extra_bytes
        self._sent_bytes = self._read_bytes = 0
        self._updated_ms: int | None = None
        self._leaving_ms: int | None = None

    def on_sent(self, frames: Sequence[Buffer]) -> None:
        """Count a message that was passed to ZeroMQ."""
        self._sent_bytes += sum(wire_bytes(len(frame) + self._extra_bytes) for frame in frames)

    def on_received(self, frames: Sequence[Buffer]) -> None:
        """Count a message that was read from ZeroMQ."""
        for frame in frames:
            self._read_bytes += wire_bytes(len(frame) + self._extra_bytes)

    def update(self, counters: TcpCounters, now_ms: int) -> TransferState:
        """Return the transfer state for the given counters.

        Call this at least every few seconds, or the accumulated allowance for pings can hide a
        message.
        """
        passed_ms = 0 if self._updated_ms is None else now_ms - self._updated_ms
        self._updated_ms = now_ms
        ping_bytes = passed_ms * PING_BYTES_PER_S // 1_000
        self._read_bytes = min(counters.received_bytes, self._read_bytes + ping_bytes)
        self._sent_bytes = max(counters.acked_bytes, self._sent_bytes)
        has_begun = counters.received_bytes - self._read_bytes > FEW_BYTES
        unsent_bytes = self._sent_bytes - counters.acked_bytes
        # Progress needs both. A hung peer acks but accepts no data, and a dead route only causes
        # resends.
        stalled_ms = max(counters.since_sent_ms, counters.since_ack_ms)
        is_leaving = unsent_bytes > FEW_BYTES and stalled_ms < STALL_MS
        if is_leaving:
            self._leaving_ms = now_ms - stalled_ms
        silence_ms = counters.since_received_ms
        is_arriving = has_begun and silence_ms < STALL_MS
        if self._leaving_ms is not None:
            silence_ms = min(silence_ms, now_ms - self._leaving_ms)
        has_lost_path = (
            counters.retransmits >= LOST_PATH_RETRANSMITS and counters.since_ack_ms >= LOST_PATH_MS
        )
        return TransferState(is_arriving, is_leaving, unsent_bytes, silence_ms, has_lost_path)


def wire_bytes(size_bytes: int) -> int:
    """Return the size of a frame on the wire, including its ZMTP header."""
    return size_bytes + (9 if size_bytes > 255 else 2)
