"""The limit on the bytes that all leaders of a broker have on their way to one peer.

A follower holds an append in memory until it is stored, so the leaders' budgets bound its memory.
Bytes count from the start of their disk read until their ack.

- A budget has a fixed share for each kind of traffic, so that none waits for another.
- A share admits one more append of any size while it is not full.
- Partitions that find a share full wait in order, and get one append each time. None starves.
- A waiting partition is resumed in an event of its own, never during that of another partition.
"""

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

MAX_PEER_BYTES: Final = 64 << 20
MIN_PEER_BYTES: Final = 8 << 20
ALL_PEERS_BYTES: Final = 256 << 20
"""Divided among the peers. They do the same, so this is also what a broker may be sent."""

Callback = Callable[[], None]


class Share:
    """The part of a peer's budget for one kind of traffic."""

    __slots__ = ("_defer", "_is_scheduled", "_turn", "_waiting", "limit_bytes", "used_bytes")

    def __init__(self, defer: Callable[[Callback], object]) -> None:
        self.limit_bytes = math.inf
        self.used_bytes = 0
        self._defer = defer
        self._waiting: OrderedDict[object, Callback] = OrderedDict()
        self._turn: object = None
        self._is_scheduled = False

    @property
    def is_full(self) -> bool:
        """Whether an ack is needed before more is sent."""
        return self.used_bytes >= self.limit_bytes

    def admits(self, sender: object, resume: Callback) -> bool:
        """Return True if `sender` may send one append now. Otherwise call `resume` in its turn."""
        if self.used_bytes < self.limit_bytes and (not self._waiting or self._turn == sender):
            self._turn = None
            return True
        self._waiting[sender] = resume
        return False

    def forget(self, sender: object) -> None:
        """End the wait of `sender`, if it waits."""
        self._waiting.pop(sender, None)

    def release(self, size_bytes: int) -> None:
        """Stop counting bytes that were added to `used_bytes`."""
        self.used_bytes -= size_bytes
        if self._waiting and not self._is_scheduled and not self.is_full:
            self._is_scheduled = True
            self._defer(self._give_turns)

    def _give_turns(self) -> None:
        self._is_scheduled = False
        while self._waiting and not self.is_full:
            self._turn, resume = self._waiting.popitem(last=False)
            resume()
        self._turn = None


class PeerBudget:
    """The budget for one peer. It is unlimited until `resize` is called.

    Attributes:
        live: The share for uncommitted entries, which producers are waiting for.
        backlog: The share for committed entries that the peer lacks.
        copies: The share for the backlog of a new replica, whose reads wait for the copy throttle.
        heard_ms: The time of the peer's last response, for any partition.
    """

    __slots__ = ("backlog", "copies", "heard_ms", "live")

    def __init__(self, defer: Callable[[Callback], object] = lambda _: None) -> None:
        self.live = Share(defer)
        self.backlog = Share(defer)
        self.copies = Share(defer)
        self.heard_ms = 0

    @property
    def shares(self) -> tuple[Share, Share, Share]:
        """All three shares."""
        return self.live, self.backlog, self.copies

    def resize(self, size_bytes: int) -> None:
        """Set the sum of the shares."""
        self.live.limit_bytes = size_bytes // 2
        self.backlog.limit_bytes = self.copies.limit_bytes = size_bytes // 4
        for share in self.shares:
            share.release(0)  # a larger limit may end a wait


class PeerBudgets:
    """The budgets of one broker, by the directory UUID of the peer."""

    def __init__(
        self, defer: Callable[[Callback], object], max_peer_bytes: int = MAX_PEER_BYTES
    ) -> None:
        """`defer` runs a callback soon, after the current event."""
        self.max_peer_bytes = max_peer_bytes
        self._defer = defer
        self._peer_bytes = max_peer_bytes
        self._budgets: dict[str, PeerBudget] = {}

    @property
    def used_bytes(self) -> int:
        """The bytes that count against any of the budgets."""
        return sum(share.used_bytes for one in self._budgets.values() for share in one.shares)

    def of(self, peer: str) -> PeerBudget:
        """Return the budget for a peer."""
        if peer not in self._budgets:
            self._budgets[peer] = PeerBudget(self._defer)
            self._budgets[peer].resize(self._peer_bytes)
        return self._budgets[peer]

    def divide_among(self, peers: int) -> None:
        """Size the budgets for this number of other brokers."""
        even_bytes = ALL_PEERS_BYTES // max(1, peers)
        self._peer_bytes = min(self.max_peer_bytes, max(MIN_PEER_BYTES, even_bytes))
        for budget in self._budgets.values():
            budget.resize(self._peer_bytes)
