"""How much each connection has sent that the reactor has not taken yet, and which sent too much.

Owns the arithmetic. Must not know sockets: what has come on a connection is asked of a callable.

Invariants:
    RA1 What waits of a connection, by the last look, is at most `limit_bytes`, or the connection
        is named once. Its rest of a message under way and what is still in the kernel are
        counted, so a client that has no more than the limit unanswered is never named.
    RA2 Small frames are counted as `FRAME_BYTES` each. How many wait is told by the mean of
        `SAMPLE_FRAMES` taken of them; a connection is named for it only if a second sample, of what
        waited when the first was looked at, says so too.
    RA3 Nobody has credit: messages of a connection that has ended, taken late, count for the next
        with its number only up to what that one has sent. (They cannot be told from messages of a
        connection whose beginning is not told yet, and those do count.)
    RA4 Heartbeats are received and never taken; `PING_BYTES_PER_S` are forgiven.
    RA5 What connections that have ended left behind is remembered until the reactor has taken as
        much from connections that are not open, or has found nothing to read.
    RA6 What a connection that was named sent is not kept, and costs no more than its reading.

A sample shows nothing of a message that does not end: frames of 2 bytes in it take 32 times that.

Source: ZMTP 3.1 (frames); msg.hpp of libzmq 4.3.5 (64 bytes a frame).
"""

from collections import deque
from collections.abc import Callable

from ringlog.client.network.traffic import PING_BYTES_PER_S

LOOKS = 256
"""Connections asked at each look, in turns: 5 us each."""

FRAME_BYTES = 256
"""What a frame counts at least: ZeroMQ's 64 bytes or more, and the time to take it."""

SAMPLE_FRAMES = 100


class _Account:
    __slots__ = (
        "looked_ms",
        "named",
        "peer",
        "sample_bytes",
        "sample_frames",
        "suspect",
        "taken_bytes",
        "waiting_bytes",
    )

    def __init__(self, now_ms: int, taken_bytes: int) -> None:
        self.looked_ms = now_ms
        self.peer = b""
        self.taken_bytes = taken_bytes
        self.sample_bytes = 0
        self.sample_frames = 0
        self.suspect = False
        self.waiting_bytes = 0
        """As counted at the last look (RA2)."""
        self.named = False


class ReadAhead:
    """Accounts of the connections of one listener. Used by the reactor thread only."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.taken_bytes = 0
        """All that was taken, on the wire."""
        self.left_bytes = 0
        """What connections that have ended left behind, by the last look at each (RA5)."""
        self._accounts: dict[int, _Account] = {}
        self._turns: deque[int] = deque()
        self._early_bytes: dict[int, int] = {}
        """Taken of descriptors that are not open: not yet, or no longer."""
        self._unwanted: set[bytes] = set()
        """Peers that were named and have ended."""

    def __len__(self) -> int:
        """Connections open."""
        return len(self._accounts)

    def opened(self, descriptor: int, now_ms: int) -> None:
        """A connection was accepted."""
        if descriptor not in self._accounts:
            self._turns.append(descriptor)
        self._accounts[descriptor] = _Account(now_ms, self._early_bytes.pop(descriptor, 0))

    def closed(self, descriptor: int) -> None:
        """A connection has ended; its messages may still wait."""
        account = self._accounts.pop(descriptor, None)
        if account is None:
            return
        self._turns.remove(descriptor)
        self.left_bytes += account.waiting_bytes
        if account.named:
            self._unwanted.add(account.peer)

    def took(self, peer: bytes, descriptor: int, size_bytes: int, frames: int) -> bool:
        """The reactor has taken frames of `size_bytes` on the wire. False: not to be kept (RA6)."""
        self.taken_bytes += size_bytes
        account = self._accounts.get(descriptor)
        if account is None:
            self._early_bytes[descriptor] = self._early_bytes.get(descriptor, 0) + size_bytes
            self.left_bytes = max(0, self.left_bytes - max(size_bytes, frames * FRAME_BYTES))
            return peer not in self._unwanted
        account.peer = peer
        account.taken_bytes += size_bytes
        account.sample_bytes += size_bytes
        account.sample_frames += frames
        return not account.named and peer not in self._unwanted

    def took_all(self) -> None:
        """No message waits."""
        self.left_bytes = 0
        if self._unwanted:
            self._unwanted.clear()

    def look(self, received_bytes: Callable[[int], int], now_ms: int) -> list[tuple[int, int]]:
        """(descriptor, bytes that wait) of those beyond the limit, among the next `LOOKS`."""
        beyond: list[tuple[int, int]] = []
        for _ in range(min(LOOKS, len(self._turns))):
            descriptor = self._turns[0]
            self._turns.rotate(-1)
            account = self._accounts[descriptor]
            if account.named:
                continue
            _update(account, received_bytes(descriptor), now_ms)
            if self._is_beyond(account):
                account.named = True
                beyond.append((descriptor, account.waiting_bytes))
        return beyond

    def _is_beyond(self, account: _Account) -> bool:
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


def _update(account: _Account, received_bytes: int, now_ms: int) -> None:
    forgiven_bytes = (now_ms - account.looked_ms) * PING_BYTES_PER_S // 1000
    account.looked_ms = now_ms
    account.taken_bytes = min(received_bytes, account.taken_bytes + forgiven_bytes)
    account.waiting_bytes = received_bytes - account.taken_bytes
