"""Estimate each connection's backlog of unread data, and flag connections that flood.

ZeroMQ reads ahead of the reactor without a limit. A connection's backlog is the number of bytes
that the kernel has received on it, minus those that the reactor has read. It includes partial
messages and data still in the kernel, so a client with at most `limit_bytes` of requests in flight
is never flagged. A connection over the limit is flagged once, and its remaining messages are
discarded.

- Small frames count as `FRAME_BYTES` each. Their number is estimated from the mean size of at least
  `SAMPLE_FRAMES` frames, and two samples in a row must exceed the limit.
- ZeroMQ consumes heartbeats itself, so `PING_BYTES_PER_S` are deducted from the backlog.
- Messages that are read after their connection has closed look like those of a new connection with
  the same descriptor that has not been reported yet. They are credited to the new connection, but
  only up to the amount that it has sent.
- The backlog of closed connections is counted until the reactor has read that much from connections
  that are not open, or finds nothing left to read.

Sampling cannot see a message that never ends. In such a message, a frame that took 2 bytes on the
wire occupies 64 bytes of memory (ZMTP 3.1; msg.hpp in libzmq 4.3.5).
"""

import time
from collections import OrderedDict
from collections.abc import Callable

from ringlog.client.network.connections.traffic import PING_BYTES_PER_S

CONNECTIONS_PER_CHECK = 256
"""Maximum number of connections examined per check, round-robin. Each takes about 5 us."""

FRAME_BYTES = 256
"""Minimum size charged for a frame: ZeroMQ's 64 bytes, plus an allowance for reading it."""

SAMPLE_FRAMES = 100

FEW_CONNECTIONS = 8
"""Checking this many connections costs no more than deciding whether to check them."""

QUIET_CPU_NS = 10_000_000
QUIET_BYTES = 1 << 20
QUIET_MS = 2_000


class _Account:
    __slots__ = (
        "checked_ms",
        "flagged",
        "peer",
        "sample_bytes",
        "sample_frames",
        "suspect",
        "taken_bytes",
        "waiting_bytes",
    )

    def __init__(self, now_ms: int, taken_bytes: int) -> None:
        self.checked_ms = now_ms
        self.peer = b""
        self.taken_bytes = taken_bytes
        self.sample_bytes = 0
        self.sample_frames = 0
        self.suspect = False
        self.waiting_bytes = 0
        """The backlog at the last check, in bytes."""
        self.flagged = False


class ReadAhead:
    """Backlog accounting for the connections of one listener. Reactor thread only."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.taken_bytes = 0
        """Total bytes that the reactor has read, including framing."""
        self.orphaned_bytes = 0
        """Unread bytes left by closed connections, as of the last check of each."""
        self._waiting_bytes = 0
        """The sum of the open connections' backlogs, as of the last check of each."""
        self._taken_at_check_bytes = 0
        self._accounts: OrderedDict[int, _Account] = OrderedDict()
        """By descriptor, in the order in which they will be checked."""
        self._early_bytes: dict[int, int] = {}
        """Bytes read from descriptors that are not yet, or no longer, known to be open."""
        self._flagged_peers: set[bytes] = set()
        """The routing IDs of flagged connections that have closed."""

    def __len__(self) -> int:
        """Return the number of open connections."""
        return len(self._accounts)

    @property
    def unread_bytes(self) -> int:
        """An estimate of the backlog of all open connections."""
        return max(0, self._waiting_bytes - (self.taken_bytes - self._taken_at_check_bytes))

    def opened(self, descriptor: int, now_ms: int) -> None:
        """Start tracking an accepted connection."""
        if descriptor in self._accounts:
            self._waiting_bytes -= self._accounts[descriptor].waiting_bytes
        self._accounts[descriptor] = _Account(now_ms, self._early_bytes.pop(descriptor, 0))

    def closed(self, descriptor: int) -> None:
        """Stop tracking a closed connection, and add its backlog to `orphaned_bytes`."""
        account = self._accounts.pop(descriptor, None)
        if account is None:
            return
        self._waiting_bytes -= account.waiting_bytes
        self.orphaned_bytes += account.waiting_bytes
        if account.flagged:
            self._flagged_peers.add(account.peer)

    def record_read(self, peer: bytes, descriptor: int, size_bytes: int, frames: int) -> bool:
        """Record frames that the reactor has read. Return False if they should be discarded."""
        self.taken_bytes += size_bytes
        account = self._accounts.get(descriptor)
        if account is None:
            self._early_bytes[descriptor] = self._early_bytes.get(descriptor, 0) + size_bytes
            self.orphaned_bytes = max(
                0, self.orphaned_bytes - max(size_bytes, frames * FRAME_BYTES)
            )
            return peer not in self._flagged_peers
        account.peer = peer
        account.taken_bytes += size_bytes
        account.sample_bytes += size_bytes
        account.sample_frames += frames
        return not account.flagged and peer not in self._flagged_peers

    def record_drained(self) -> None:
        """Record that the receive queue is empty."""
        self.orphaned_bytes = 0
        if self._flagged_peers:
            self._flagged_peers.clear()

    def check(self, received_bytes: Callable[[int], int], now_ms: int) -> list[tuple[int, int]]:
        """Check the next connections, and return (descriptor, backlog) for those over the limit."""
        over_limit: list[tuple[int, int]] = []
        for _ in range(min(CONNECTIONS_PER_CHECK, len(self._accounts))):
            descriptor, account = next(iter(self._accounts.items()))
            self._accounts.move_to_end(descriptor)
            if account.flagged:
                continue
            self._waiting_bytes -= account.waiting_bytes
            _update(account, received_bytes(descriptor), now_ms)
            if self._is_over_limit(account):
                account.flagged = True
                over_limit.append((descriptor, account.waiting_bytes))
            self._waiting_bytes += account.waiting_bytes
        self._taken_at_check_bytes = self.taken_bytes
        return over_limit

    def _is_over_limit(self, account: _Account) -> bool:
        if account.waiting_bytes > self.limit_bytes:
            return True
        if account.sample_frames < SAMPLE_FRAMES:
            return False
        frames = account.waiting_bytes * account.sample_frames // account.sample_bytes
        account.sample_bytes = account.sample_frames = 0
        was_suspect, account.suspect = account.suspect, frames * FRAME_BYTES > self.limit_bytes
        if not account.suspect or not was_suspect:
            return False
        account.waiting_bytes = frames * FRAME_BYTES
        return True


def _other_threads_cpu_ns() -> int:
    return time.process_time_ns() - time.thread_time_ns()


class CheckPacer:
    """Skips checks while too little can have been read ahead. Reactor thread only.

    ZeroMQ's threads need CPU time for every byte that they read. A check is skipped only while all
    threads but the reactor's have used less than `QUIET_CPU_NS` since the last one. That is a fifth
    of what ZeroMQ can use between two regular checks, so a flood gains at most that much.

    A check is also due once the reactor has read `QUIET_BYTES`, which makes the estimates stale,
    and after `QUIET_MS`, in case the system accounts for CPU time late.
    """

    def __init__(
        self, read_ahead: ReadAhead, cpu_ns: Callable[[], int] = _other_threads_cpu_ns
    ) -> None:
        self._read_ahead = read_ahead
        self._cpu_ns = cpu_ns
        self._due_cpu_ns = self._due_bytes = self._due_ms = 0

    def is_due(self, now_ms: int) -> bool:
        """Return True if the caller must check now."""
        if len(self._read_ahead) <= FEW_CONNECTIONS:
            return True
        cpu_ns, taken_bytes = self._cpu_ns(), self._read_ahead.taken_bytes
        if cpu_ns < self._due_cpu_ns and taken_bytes < self._due_bytes and now_ms < self._due_ms:
            return False
        self._due_cpu_ns = cpu_ns + QUIET_CPU_NS
        self._due_bytes = taken_bytes + QUIET_BYTES
        self._due_ms = now_ms + QUIET_MS
        return True


def _update(account: _Account, received_bytes: int, now_ms: int) -> None:
    heartbeat_bytes = (now_ms - account.checked_ms) * PING_BYTES_PER_S // 1000
    account.checked_ms = now_ms
    account.taken_bytes = min(received_bytes, account.taken_bytes + heartbeat_bytes)
    account.waiting_bytes = received_bytes - account.taken_bytes
