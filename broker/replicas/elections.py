"""Limits how many elections the replicas of one broker run at a time.

An election needs a flush on the candidate and then on a voter. If hundreds start together, they
wait for each other beyond the election timeout and start again. The added work delays heartbeats,
so that healthy leaders are replaced too, and a busy cluster may never settle.
"""

from collections.abc import Callable
from typing import Protocol

from ringlog.broker.runtime.links import Clock
from ringlog.replication.state import RoleName

MAX_ELECTIONS = 32
PRE_VOTE_MS = 200
"""How long a pre-vote counts as an election. A refused one has no other end."""
CHECK_MS = 10


class Campaigner(Protocol):
    """A replica that can stand for election."""

    @property
    def role(self) -> RoleName | None:
        """The Raft role, or None if the replica is closed."""


class ElectionQueue:
    """Lets replicas start their elections in the order of their timeouts. Reactor thread only."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._started_ms: dict[Campaigner, int] = {}
        self._waiting: dict[Campaigner, Callable[[], None]] = {}
        self._is_scheduled = False

    def add(self, replica: Campaigner, on_turn: Callable[[], None]) -> None:
        """Call `on_turn` as soon as the replica may start an election, which may be at once."""
        self._started_ms.pop(replica, None)
        self._waiting[replica] = on_turn
        if not self._is_scheduled:
            self._advance()

    def is_in_pre_vote(self, replica: Campaigner) -> bool:
        """Return True if the replica has just started a pre-vote that is still undecided."""
        since_ms = self._clock.monotonic_ms() - PRE_VOTE_MS
        is_recent = self._started_ms.get(replica, since_ms) > since_ms
        return is_recent and replica.role is RoleName.PRE_CANDIDATE

    def _advance(self) -> None:
        now_ms, self._is_scheduled = self._clock.monotonic_ms(), True
        self._started_ms = {
            one: at_ms
            for one, at_ms in self._started_ms.items()
            if one.role is RoleName.CANDIDATE or self.is_in_pre_vote(one)
        }
        while self._waiting and len(self._started_ms) < MAX_ELECTIONS:
            replica = next(iter(self._waiting))
            self._waiting.pop(replica)()
            if replica.role is RoleName.PRE_CANDIDATE:
                self._started_ms[replica] = now_ms
        self._is_scheduled = bool(self._waiting)
        if self._waiting:
            self._clock.call_at(now_ms + CHECK_MS, self._advance)
