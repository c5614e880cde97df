"""The leader's record of each follower's replication progress.

A follower is in one of three states, which correspond to etcd's replicate, probe and snapshot:

    PIPELINE   Entries are sent without waiting for acks, up to a limit in bytes.
    PROBE      An append was rejected. Empty appends are sent until one is accepted.
    RESET      The follower's log ends below the leader's base and is being reset.

In PROBE and RESET at most one request is outstanding, apart from retries at heartbeats. `next` is
always an entry boundary in the leader's log, and is never below `match`. `match` only increases
within one incarnation of the follower's log, and responses from earlier incarnations are ignored.
Each new leader starts with fresh progress records.

See the Raft paper, section 5.3.
"""

import enum
from collections import deque

from ringlog.replication.peer_budget import PeerBudget, Share
from ringlog.storage.types import LOG_BEGIN, Position


class Sending(enum.Enum):
    """The mode in which the leader sends entries to a follower."""

    PIPELINE = "pipeline"
    PROBE = "probe"
    RESET = "reset"


class Progress:
    """The replication progress of one voter or learner.

    Attributes:
        budget: The budget of the follower's broker. The appends in flight count against it, and
            so does the read in progress.
        match: The position up to which the follower's log matches the leader's and is flushed.
        next: The position at which the next append starts.
        heard_ms: The time of the follower's last response in this term.
        life: The latest known incarnation of the follower's log, or None before any response.
        may_vote: False while the follower is restricted because it has discarded its log.
        is_discarding: Whether the follower was ordered to discard its log and has not yet done so.
        sent_ms: The time at which the last reset was sent, or None.
        probe_due_ms: The earliest time for another probe in PIPELINE.
        round: The latest heartbeat round that the follower has responded to.
        reading: The start position of the disk read in progress for the follower, or None.
        read_bytes: The size of the last read, which the next one is expected to have too.
        is_low_priority: Whether that read has low priority.
        clean: The offset up to which the follower has compacted its log, as last reported.
        asleep_in: The heartbeat round in which the follower fell asleep, or None if it is awake.
    """

    __slots__ = (
        "_in_flight",
        "_match_at_heartbeat",
        "_reserved",
        "asleep_in",
        "budget",
        "clean",
        "heard_ms",
        "in_flight_bytes",
        "is_discarding",
        "is_low_priority",
        "life",
        "match",
        "may_vote",
        "next",
        "probe_due_ms",
        "read_bytes",
        "reading",
        "round",
        "sending",
        "sent_ms",
    )  # fmt: skip

    def __init__(
        self,
        next_position: Position,
        now_ms: int,
        life: int | None = None,
        budget: PeerBudget | None = None,
    ) -> None:
        """Start at `next_position`. Responses from incarnations below `life` are ignored."""
        self.life = life
        self.budget = budget or PeerBudget()
        self.may_vote = life is None
        self.is_discarding = False
        self.match = LOG_BEGIN
        self.next = next_position
        self.sending = Sending.PIPELINE
        self.heard_ms = now_ms
        self.sent_ms: int | None = None
        self.reading: Position | None = None
        self.read_bytes = 0
        self._reserved: tuple[Share, int] | None = None
        self.is_low_priority = False
        self.probe_due_ms = 0
        self.round = 0
        self.clean = 0
        self.asleep_in: int | None = None
        self.in_flight_bytes = 0
        self._in_flight: deque[tuple[Position, int, Share]] = deque()
        self._match_at_heartbeat: Position | None = None

    def record_response(self, life: int, now_ms: int, *, may_vote: bool) -> bool:
        """Record a response, and return False if it is from an outdated log incarnation."""
        self.heard_ms = self.budget.heard_ms = now_ms
        if self.life is None or life > self.life:
            if self.life is not None:
                self.match, self.clean = LOG_BEGIN, 0
                self._clear_in_flight()
            self.life = life
            self.may_vote = may_vote
        elif life == self.life and may_vote:
            # A restriction can only end within an incarnation, so a later False is a stale
            # response.
            self.may_vote = True
        if life < self.life:
            return False
        self.is_discarding = False
        return True

    def start_discard(self) -> None:
        """Stop counting the follower's current log incarnation, which must be known."""
        assert self.life is not None
        self.record_response(self.life + 1, self.heard_ms, may_vote=False)
        self.is_discarding = True

    def begin_read(self, share: Share, size_bytes: int) -> None:
        """Record the start of a disk read at `next`, and reserve its expected size."""
        self.reading = self.next
        self._reserved = share, size_bytes
        share.used_bytes += size_bytes

    def end_read(self) -> tuple[Share, int]:
        """Forget the read in progress. Release what it has reserved, and return that."""
        assert self._reserved is not None
        share, size_bytes = self._reserved
        self.reading = self._reserved = None
        share.release(size_bytes)
        return share, size_bytes

    def sent(self, end: Position, size_bytes: int, share: Share) -> None:
        """Record that entries up to `end` were sent and are in flight."""
        self.next = end
        self.in_flight_bytes += size_bytes
        share.used_bytes += size_bytes
        self._in_flight.append((end, size_bytes, share))

    def acked(self, stored: Position) -> bool:
        """Record an ack for all entries below `stored`. Return True if `match` advanced."""
        moved = stored > self.match
        if moved:
            self.match = stored
            self.next = max(self.next, stored)
            while self._in_flight and self._in_flight[0][0] <= stored:
                _, size_bytes, share = self._in_flight.popleft()
                self.in_flight_bytes -= size_bytes
                share.release(size_bytes)
        return moved

    def accepted(self) -> None:
        """Resume pipelining after the follower has accepted a probe or completed a reset."""
        if self.sending is Sending.PROBE or self.match >= self.next:
            self.sending = Sending.PIPELINE

    def is_stale(self, previous: Position, *, is_blank: bool) -> bool:
        """Return True if a rejection of the append at `previous` has already been handled.

        `is_blank` means that the follower has no log at all, not even an empty one at offset 0.
        """
        if is_blank:
            return self.sending is Sending.RESET or self.match > LOG_BEGIN
        waiting = self.sending is not Sending.PIPELINE
        return previous <= self.match or (waiting and previous != self.next)

    def rewind(self, edge: Position, *, reset: bool) -> None:
        """Forget the appends in flight, and continue from `edge` with a probe or a reset."""
        self._clear_in_flight()
        self.sending = Sending.RESET if reset else Sending.PROBE
        self.next = edge
        self.probe_due_ms = 0

    def suspend(self) -> None:
        """Give back all budget, and send no entries until the follower accepts a probe."""
        self.rewind(self.next, reset=self.sending is Sending.RESET)

    def is_stuck(self) -> bool:
        """Return True if `match` has not advanced since the previous call."""
        stuck = self._match_at_heartbeat == self.match
        self._match_at_heartbeat = self.match
        return stuck

    def _clear_in_flight(self) -> None:
        for share in self.budget.shares:
            share.forget(self)
        for _, size_bytes, share in self._in_flight:
            share.release(size_bytes)
        self._in_flight.clear()
        self.in_flight_bytes = 0
        if self.reading is not None:
            self.end_read()
