"""What is amid its way over one connection, from what zmq was given and what the kernel counted.

Owns the sums, and what is too little to count. Must not know sockets, requests or the clock.

Invariants:
    TF1 Pings are no traffic, however long they go on, and neither are messages that have arrived.
    TF2 A message that has stood for `STALL_MS` is not moving.

Source: linux/tcp.h, struct tcp_info; ZMTP 3.1 (RFC 37) for the size of a frame.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

from ringlog.storage.types import Buffer

TCP_INFO = struct.Struct("=44xI4xII60xQQ")
"""The fields of `Counted` in struct tcp_info (Linux 4.1); brokers read them by this, too."""

PING_BYTES_PER_S = 256
"""Ten pings and ten pongs: a broker's shortest `heartbeat_interval_ms`."""
FEW_BYTES = 1_024
STALL_MS = 3_000
"""Longer than TCP pauses for a packet that was lost."""


class Counted(NamedTuple):
    """By the kernel: milliseconds since the last of each, and bytes in all."""

    since_sent_ms: int
    since_received_ms: int
    since_ack_ms: int
    acked_bytes: int
    received_bytes: int


class Transit(NamedTuple):
    """How a connection stands."""

    is_arriving: bool = False
    """Whether a message has begun to come, and goes on."""
    is_leaving: bool = False
    """The same of one that is sent."""
    unsent_bytes: int = 0
    """What zmq and the kernel still hold."""
    silence_ms: int = 0
    """Time since a byte came, or a message was seen leaving: pongs wait behind that."""


class Traffic:
    """See the module."""

    __slots__ = ("_given_bytes", "_leaving_ms", "_looked_ms", "_taken_bytes")

    def __init__(self) -> None:
        self._given_bytes = self._taken_bytes = 0
        self._looked_ms: int | None = None
        self._leaving_ms: int | None = None

    def on_sent(self, frames: Sequence[Buffer]) -> None:
        """A message was given to zmq."""
        self._given_bytes += sum(map(wire_bytes, map(len, frames)))

    def on_received(self, frames: Sequence[Buffer]) -> None:
        """A message was taken from zmq."""
        self._taken_bytes += sum(map(wire_bytes, map(len, frames)))

    def look(self, counted: Counted, now_ms: int) -> Transit:
        """Judge; to be called every few seconds at least, or what is forgiven hides a message."""
        passed_ms = 0 if self._looked_ms is None else now_ms - self._looked_ms
        self._looked_ms = now_ms
        forgiven_bytes = passed_ms * PING_BYTES_PER_S // 1_000
        self._taken_bytes = min(counted.received_bytes, self._taken_bytes + forgiven_bytes)
        self._given_bytes = max(counted.acked_bytes, self._given_bytes)
        has_begun = counted.received_bytes - self._taken_bytes > FEW_BYTES
        unsent_bytes = self._given_bytes - counted.acked_bytes
        # Who hangs acknowledges and takes nothing; into a black hole bytes are sent again.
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
    """What a frame of `size_bytes` takes on the wire."""
    return size_bytes + (9 if size_bytes > 255 else 2)
