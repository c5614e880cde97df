"""The leader role: replicate entries to the followers and advance the commit position.

- Counting replicas commits a position only if it includes this term's term-start entry. The leader
  counts itself only up to its flushed position, and only if it is a voter.
- After a follower rejects an append, the leader probes it with one append at a time.
- A leader steps down if it has not heard from a majority for an election timeout. The exception is
  one of two voters whose term-start entry is committed, because nobody can be elected without its
  vote. It stays leader but accepts no new entries until the other voter responds.
- If the leader's process stalls for longer than an election timeout, its commit position counts as
  unknown until a majority responds to a heartbeat sent after the stall. Responses that were queued
  during the stall prove nothing.
- Leadership is confirmed for a read only if the term-start entry is committed and a majority has
  responded to a heartbeat sent after the request.
- A restricted follower (one that lost its log) is sent `LifeKnown` with the commit position and its
  log's incarnation. Acks from earlier incarnations are ignored from then on, even if the follower
  is removed and added again. Leadership is never transferred to a restricted follower.
- The leader orders a follower to discard its log only while a majority without that follower has
  every committed entry. It stops counting the follower's acks at once, so a second such request is
  checked as if the first log were already gone.
- Disk reads for a replica that is copying the whole log have low priority, unless commits depend on
  that replica.

See the Raft paper, sections 5.3, 5.4.2 and 8, and the Raft thesis, sections 6.2 (a leader without a
quorum), 6.4 (read-only queries) and 10.2 (pipelining and parallel disk writes).
"""

from collections import deque

from ringlog.replication.effects import Confirmed, Read, Send
from ringlog.replication.log_view import Slice
from ringlog.replication.messages import (
    Accepted,
    Answer,
    Append,
    BadMessage,
    GiveUp,
    Heartbeat,
    HeartbeatAnswer,
    LifeKnown,
    Message,
    OwnRow,
    Payload,
    Refused,
    Reset,
    TimeoutNow,
    encode_start,
)
from ringlog.replication.progress import Progress, Sending
from ringlog.replication.quorum import is_majority, reached_by_majority
from ringlog.replication.state import Replica, Role
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.types import LOG_BEGIN, LeaderEpoch, Offset, Position


class Transfer:
    """A leadership transfer in progress."""

    __slots__ = ("give_up_ms", "target")

    def __init__(self, target: str, give_up_ms: int) -> None:
        self.target = target
        self.give_up_ms = give_up_ms


class Leader(Role):
    """The leader role for one term.

    Attributes:
        progress: The replication progress of every other member, by directory UUID.
        term_start_end: The end position of this term's term-start entry.
        transfer: The leadership transfer in progress. No batches are accepted during one.
        is_isolated: Whether this leader is one of two voters and has lost contact with the other.
            No batches are accepted in that state either.
    """

    __slots__ = ("_asked", "_beat", "_beats", "_lives", "_proof_round", "_quorum_ms", "_replica",
                 "_round", "is_lonely", "opening_end", "progress", "transfer")  # fmt: skip

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.progress: dict[str, Progress] = {}
        # Last known log incarnation of each member, including members removed in this term.
        self._lives: dict[str, int | None] = {}
        self.opening_end = replica.view.end
        self.transfer: Transfer | None = None
        self.is_lonely = False
        # Start of the quorum timeout: the last contact with a majority, or the end of a stall.
        self._quorum_ms = replica.now_ms
        # After a stall, the heartbeat round that a majority must respond to.
        self._proof_round: int | None = None
        self._round = 0
        # The last heartbeat and its sends, reused while the group is idle.
        self._beat: Heartbeat | None = None
        self._beats: list[Send] = []
        # Pending leadership confirmations as (round, ticket) pairs, in round order.
        self._asked: deque[tuple[int, int]] = deque()

    def begin(self) -> None:
        """Append the term-start entry and send it to all followers."""
        replica = self._replica
        self.follow_members(replica.view.end)
        # After an offline repair or an unsafe recovery, the log may end before its log start
        # offset. Records appended there would be unreadable.
        replica.view.cap_log_start()
        self.opening_end = replica.view.append_own(EntryKind.TERM_OPENING, replica.term, b"")
        self.replicate_all()

    @property
    def knows_commit(self) -> bool:
        """Whether the commit position is known to be up to date."""
        return self._replica.commit >= self.opening_end and self._proof_round is None

    # -- events

    def on_message(self, sender: str, message: Message, _payload: Payload, /) -> None:
        """Handle a follower's response. Raise BadMessage if the sender also leads this term."""
        if not isinstance(message, Answer):
            if isinstance(message, Append | Heartbeat | Reset):
                raise BadMessage(
                    f"received a message from a second leader in term {self._replica.term}"
                )
            return
        progress = self.progress.get(sender)
        if progress is None or not self._counts(sender, progress, message):
            return
        if not progress.may_vote and self.transfer is not None and self.transfer.target == sender:
            self.transfer = None
        if self.is_lonely:
            self.is_lonely = sender not in self._replica.history.current.voters
        match message:
            case HeartbeatAnswer():
                self._on_heard(sender, progress, message)
            case Accepted():
                self._on_stored_there(sender, progress, message.stored, accepted=True)
            case Refused():
                self._on_refused(sender, progress, message)

    def on_stored(self) -> None:
        """Try to advance the commit position after a local flush."""
        self.advance()

    def on_deadline(self) -> None:
        """Check the quorum and transfer timeouts, then send heartbeats."""
        replica = self._replica
        assert replica.deadline_ms is not None
        now_ms, settings = replica.now_ms, replica.settings
        if now_ms < replica.deadline_ms:
            return
        if now_ms - replica.deadline_ms > settings.election_min_ms:
            self._quorum_ms = now_ms
            if not self._is_needed():
                self._proof_round = self._round = self._round + 1
        if now_ms - self._quorum_ms > settings.election_max_ms:
            self._quorum_ms = max(self._quorum_ms, self._majority_heard_ms())
            self.is_lonely = now_ms - self._quorum_ms > settings.election_max_ms
            if self.is_lonely and not self._is_needed():
                replica.follow(None)
                return
        if self.transfer is not None and now_ms >= self.transfer.give_up_ms:
            self.transfer = None
        self._send_beat()

    def end(self) -> None:
        """Fail all pending leadership confirmations, because this replica is stepping down."""
        while self._asked:
            self._replica.perform(Confirmed(self._asked.popleft()[1], ok=False))

    def on_peer(self, peer: str, *, is_up: bool) -> None:
        """Probe a follower after a disconnection, since appends in flight may have been lost."""
        progress = self.progress.get(peer)
        if progress is None or progress.sending is Sending.RESET:
            return
        progress.back_to(progress.next, reset=False)
        if is_up:
            self._probe(peer, progress)

    def on_read(self, request: Read, data: bytes | None, next_offset: Offset) -> None:
        """Send a follower the batches that were read from disk.

        If they are damaged (`data` is None), the read is retried when the follower appears stuck.
        """
        progress = self.progress.get(request.peer)
        if progress is None or progress.reading != request.position:
            return
        progress.reading = None
        if data is None:
            return
        at = progress.next
        if data and at == request.position and at >= self._replica.view.base:
            self._send(request.peer, progress, self._replica.view.slice_read(at, data, next_offset))
        self.replicate(request.peer, progress)

    # -- sending

    def follow_members(self, begin: Position) -> None:
        """Update `progress` to the current configuration. New members start at `begin`."""
        members, lives = self._replica.history.current.members, self._lives
        lives.update((member, progress.life) for member, progress in self.progress.items())
        now_ms = self._replica.now_ms
        self.progress = {
            member: self.progress.get(member) or Progress(begin, now_ms, lives.get(member))
            for member in members
            if member != self._replica.me
        }
        self._send_beat(is_new=True)

    def replicate_all(self) -> None:
        """Send new entries to every follower."""
        for peer, progress in self.progress.items():
            self.replicate(peer, progress)

    def replicate(self, peer: str, progress: Progress) -> None:
        """Send entries to one follower until it has all of them or its pipeline is full."""
        replica = self._replica
        view, settings = replica.view, replica.settings
        while (
            progress.sending is Sending.PIPELINE
            and progress.reading is None
            and progress.next < view.end
            and progress.in_flight_bytes < settings.in_flight_bytes
        ):
            if progress.next < view.base:
                self._reset(peer, progress)
                return
            piece = view.slice(progress.next, settings.append_bytes)
            if piece is None:
                progress.reading = progress.next
                progress.may_wait = may_wait = self._may_wait(peer, progress)
                limit, most = view.read_limit(progress.next), settings.append_bytes
                replica.perform(Read(peer, progress.next, limit, most, replica.term, may_wait))
                return
            self._send(peer, progress, piece)

    def _send(self, peer: str, progress: Progress, piece: Slice) -> None:
        replica, begin = self._replica, progress.next
        rows = tuple(
            OwnRow(entry.offset, entry.term, entry.kind, entry.body) for entry in piece.own
        )
        message = Append(
            replica.term, begin, replica.view.term_before(begin), piece.end, replica.commit, rows
        )
        replica.send(peer, message, tuple(piece.batches))
        progress.sent(piece.end, piece.size_bytes)

    def _may_wait(self, peer: str, progress: Progress) -> bool:
        """Return True if the follower is a learner, or is rebuilding and not needed to commit."""
        replica = self._replica
        if peer not in replica.history.current.voters:
            return True
        since_ms = replica.now_ms - replica.settings.election_min_ms
        return not progress.may_vote and self.can_spare(peer, since_ms)

    def _probe(self, peer: str, progress: Progress) -> None:
        """Send an empty append to check whether the follower's log matches at `progress.next`."""
        replica, view, at = self._replica, self._replica.view, progress.next
        if at < view.base:
            self._reset(peer, progress)
            return
        ask = Append(replica.term, at, view.term_before(at), at, replica.commit, (), view.log_start)
        replica.send(peer, ask)

    def _reset(self, peer: str, progress: Progress) -> None:
        replica = self._replica
        start = replica.view.start_state
        progress.back_to(replica.view.base, reset=True)
        # `start` is None while a disk job is moving the base. The next heartbeat retries.
        progress.sent_ms = None if start is None else replica.now_ms
        if start is not None:
            replica.send(peer, Reset(replica.term), encode_start(start))

    def _nudge(self, peer: str, progress: Progress, stored: Position) -> None:
        """Resend a probe or reset to a follower that responds but makes no progress.

        This includes a follower that has restarted. It has verified nothing in this term since, so
        it reports a lower position than it had acknowledged.
        """
        replica = self._replica
        is_behind = progress.match < replica.view.end and progress.is_stuck()
        if progress.reading or not (is_behind or stored < progress.match):
            return
        if progress.sending is not Sending.RESET:
            self._probe(peer, progress)
        elif (
            progress.sent_ms is None
            or replica.now_ms - progress.sent_ms >= replica.settings.election_min_ms
        ):
            self._reset(peer, progress)

    def _send_beat(self, *, is_new: bool = False) -> None:
        """Send a heartbeat to every follower and schedule the next one.

        `is_new` means that the membership has changed, so the cached sends must be rebuilt.
        """
        replica = self._replica
        if not self.progress:
            replica.deadline_ms = None
            return
        settings, beat = replica.settings, self._beat
        if is_new or beat is None or beat.commit is not replica.commit or beat.round != self._round:
            self._beat = beat = Heartbeat(replica.term, replica.commit, self._round)
            self._beats = [Send(peer, beat) for peer in self.progress]
            self._beat_within(settings.heartbeat_ms)
        else:
            quiet = self._is_quiet()
            self._beat_within(settings.quiet_heartbeat_ms if quiet else settings.heartbeat_ms)
        for send in self._beats:
            replica.perform(send)

    def _is_quiet(self) -> bool:
        """Return True if all followers are up to date and no transfer is in progress."""
        end = self._replica.view.end
        return self.transfer is None and all(p.match == end for p in self.progress.values())

    def _beat_within(self, interval_ms: int) -> None:
        """Schedule the next heartbeat at the next multiple of `interval_ms`.

        This aligns the heartbeats of all partitions, so that they can share network messages.
        """
        replica = self._replica
        replica.deadline_ms = (replica.now_ms // interval_ms + 1) * interval_ms

    # -- confirmations

    def confirm(self, ticket: int) -> None:
        """Check leadership with a heartbeat round, then emit `Confirmed` for `ticket`.

        One round runs at a time. Requests that arrive during a round share the next one.
        """
        if self._replica.commit < self.opening_end:
            self._replica.perform(Confirmed(ticket, ok=False))
            return
        self._asked.append((self._round + 1, ticket))
        if len(self._asked) == 1:
            self._begin_round()

    def _begin_round(self) -> None:
        self._round += 1
        self._send_beat()
        self._answer_asked()

    def _answer_asked(self) -> None:
        answered = self._answered_round()
        while self._asked and self._asked[0][0] <= answered:
            self._replica.perform(Confirmed(self._asked.popleft()[1], ok=True))
        if self._asked and self._asked[0][0] > self._round:
            self._begin_round()

    def _answered_round(self) -> int:
        """Return the latest heartbeat round acknowledged by a majority, counting the leader."""
        if self._is_needed():
            return self._round
        replica = self._replica
        voters = replica.history.current.voters
        return reached_by_majority(
            self._round if voter == replica.me else self.progress[voter].round for voter in voters
        )

    # -- responses

    def _counts(self, peer: str, progress: Progress, answer: Answer) -> bool:
        """Record a response, and return False if it is from an outdated log incarnation.

        If such a response is to a heartbeat, the order to discard the log is sent again.
        """
        replica = self._replica
        if progress.hear(answer.life, replica.now_ms, may_vote=answer.may_vote):
            return True
        if isinstance(answer, HeartbeatAnswer):
            replica.send(peer, GiveUp(replica.term, answer.life))
        return False

    def _on_heard(self, peer: str, progress: Progress, answer: HeartbeatAnswer) -> None:
        progress.round = max(progress.round, answer.round)
        if not answer.may_vote:
            replica = self._replica
            replica.send(peer, LifeKnown(replica.term, replica.commit, answer.life))
        if self._proof_round is not None and self._answered_round() >= self._proof_round:
            self._proof_round = None
        if self._asked:
            self._answer_asked()
        if answer.stored == progress.match == self._replica.view.end and self.transfer is None:
            # Fast path for idle groups. The follower is up to date, so stop waiting for a probe.
            progress.sending = Sending.PIPELINE
            return
        if progress.reading and progress.may_wait and not self._may_wait(peer, progress):
            progress.reading = None  # repeat the read at normal priority
        self._on_stored_there(peer, progress, answer.stored, accepted=False)
        if self._replica.role is self:
            self._nudge(peer, progress, answer.stored)

    def _on_stored_there(
        self, peer: str, progress: Progress, stored: Position, *, accepted: bool
    ) -> None:
        if stored > self._replica.view.end:
            raise BadMessage("received an ack for a position beyond the log end")
        if progress.acked(stored):
            if stored > self._replica.commit:
                self.advance()
            else:
                self._forget_sent()
        if accepted:
            progress.accepted()
        if self._replica.role is not self:
            return
        self.replicate(peer, progress)
        self.hand_over()

    def _on_refused(self, peer: str, progress: Progress, refusal: Refused) -> None:
        if progress.is_stale(refusal.previous, is_blank=refusal.is_blank):
            return
        edge = None
        if not refusal.is_blank:
            hint_term = LeaderEpoch(refusal.hint_term)
            edge = self._replica.view.edge_at_or_below(refusal.hint, hint_term)
        if edge is None:
            self._reset(peer, progress)
            return
        progress.back_to(max(edge, progress.match), reset=False)
        self._probe(peer, progress)

    def hand_over(self) -> None:
        """Send `TimeoutNow` to the transfer target if it has flushed the whole log."""
        transfer, replica = self.transfer, self._replica
        if transfer is None:
            return
        progress = self.progress.get(transfer.target)
        if progress is not None and progress.match == replica.view.end:
            replica.send(transfer.target, TimeoutNow(replica.term))

    # -- discarding a follower's log

    def can_spare(self, peer: str, asked_ms: int) -> bool:
        """Return True if a majority without `peer` has flushed every committed entry.

        Only followers that have responded after `asked_ms` are counted.
        """
        replica = self._replica
        commit = replica.commit
        whole = {
            member
            for member, progress in self.progress.items()
            if member != peer
            and progress.may_vote
            and progress.match >= commit
            and progress.heard_ms > asked_ms
        }
        if self._held_by(replica.me) >= commit:
            whole.add(replica.me)
        return self.knows_commit and is_majority(whole, replica.history.current.voters)

    def give_up(self, peer: str) -> None:
        """Order a follower to discard and re-replicate its log. Check `can_spare` first.

        The message may be lost, so it is repeated for each heartbeat response from the old log.
        """
        progress = self.progress[peer]
        assert progress.life is not None
        self._replica.send(peer, GiveUp(self._replica.term, progress.life))
        progress.give_up()

    # -- commit and quorum

    def advance(self) -> None:
        """Commit the highest position flushed by a majority, if it is in the current term."""
        replica = self._replica
        current = replica.history.current
        if self.progress:
            position = reached_by_majority(map(self._held_by, current.voters))
        else:
            position = replica.stored or LOG_BEGIN
        if position > replica.commit and position >= self.opening_end:
            replica.commit_to(position)
            if not replica.history.is_pending and replica.me not in current.voters:
                self._leave()
                return
        self._forget_sent()

    def _held_by(self, voter: str) -> Position:
        if voter == self._replica.me:
            return self._replica.stored or LOG_BEGIN
        return self.progress[voter].match

    def _leave(self) -> None:
        """Transfer leadership to the best follower, now that this leader's removal is committed."""
        replica = self._replica
        voters = replica.history.current.voters
        best = max(voters, key=lambda v: (self.progress[v].may_vote, self.progress[v].match))
        replica.send(best, TimeoutNow(replica.term))
        replica.follow(None)

    def _forget_sent(self) -> None:
        view = self._replica.view
        keep_from = view.end.offset
        for progress in self.progress.values():
            if progress.match.offset < keep_from and progress.sending is Sending.PIPELINE:
                keep_from = progress.match.offset
        view.forget(keep_from)

    def _is_needed(self) -> bool:
        """Return True if this leader is one of two voters and its term-start entry is committed.

        No other replica can then be elected without this leader's vote.
        """
        replica = self._replica
        return replica.commit >= self.opening_end and replica.history.is_one_of_two(replica.me)

    def _majority_heard_ms(self) -> int:
        """Return the latest time since which a majority, counting the leader, has responded."""
        replica = self._replica
        return reached_by_majority(
            replica.now_ms if voter == replica.me else self.progress[voter].heard_ms
            for voter in replica.history.current.voters
        )
