"""A leader: sends entries to every follower, and commits what a majority holds.

Owns the progress of each follower, the commit rule and the check of the quorum. Must not know
how a follower stores.

Invariants:
    LD1 Only a position behind this term's opening is committed by counting.
    LD2 The leader counts itself at its flushed position, and only if it is a voter.
    LD3 A follower that answers with a refusal gets one append at a time until one is accepted.
    LD4 A leader that has not heard from a majority for an election timeout follows. One of two
        voters, whose opening is committed, leads on: nobody is elected without its vote. It takes
        nothing new until it hears the other.
    LD5 After a stall of its own longer than an election timeout it knows no commit until a
        majority has answered a heartbeat sent behind the stall; what had arrived meanwhile
        proves nothing.
    LD6 A confirmation says yes only once a majority has answered a heartbeat sent behind it, and
        this term's opening is committed.
    LD7 A follower that may not vote is told the commit position together with the life of its log
        that is known here: no ack of an earlier life is counted from then on, not even of one
        that was removed and added again.
    LD8 Leadership is handed to nobody who may not vote.
    LD9 A follower is told to give its log up only while a majority without it holds all that is
        committed. From that moment on nothing that the log acknowledged counts, so that the next
        one is judged as if it were gone already.
    LD10 What is read for a follower that gets its log anew may wait, but not while commits do.

Source: Raft sections 5.3, 5.4.2 and 8; thesis sections 6.2 (a leader without a quorum), 6.4 (reads
without a log entry) and 10.2 (pipelining, writing to disk in parallel).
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
    """A hand-over under way."""

    __slots__ = ("give_up_ms", "target")

    def __init__(self, target: str, give_up_ms: int) -> None:
        self.target = target
        self.give_up_ms = give_up_ms


class Leader(Role):
    """Leads one term.

    Attributes:
        progress: of every other member, by directory UUID.
        opening_end: where the opening of this term ends.
        transfer: a hand-over under way; meanwhile nothing is proposed.
        is_lonely: whether the other of two voters is not heard of; nothing is proposed either.
    """

    __slots__ = ("_asked", "_beat", "_beats", "_lives", "_proof_round", "_quorum_ms", "_replica",
                 "_round", "is_lonely", "opening_end", "progress", "transfer")  # fmt: skip

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.progress: dict[str, Progress] = {}
        # Of members that were removed in this term (LD7).
        self._lives: dict[str, int | None] = {}
        self.opening_end = replica.view.end
        self.transfer: Transfer | None = None
        self.is_lonely = False
        # A majority was heard at this moment or behind it, or may be excused up to it.
        self._quorum_ms = replica.now_ms
        # The round of heartbeats that proves that it still leads, after a stall (LD5).
        self._proof_round: int | None = None
        self._round = 0
        # The last heartbeats: for idle groups they stay the same.
        self._beat: Heartbeat | None = None
        self._beats: list[Send] = []
        # Confirmations asked for, in the order of their rounds: (round, ticket).
        self._asked: deque[tuple[int, int]] = deque()

    def begin(self) -> None:
        """Open the term, and tell everybody."""
        replica = self._replica
        self.follow_members(replica.view.end)
        # Behind a repair or a recovery by force: what it took there nobody could read.
        replica.view.cap_log_start()
        self.opening_end = replica.view.append_own(EntryKind.TERM_OPENING, replica.term, b"")
        self.replicate_all()

    @property
    def knows_commit(self) -> bool:
        """Whether the commit position is that of the group."""
        return self._replica.commit >= self.opening_end and self._proof_round is None

    # -- events

    def on_message(self, sender: str, message: Message, _payload: Payload, /) -> None:
        """An answer. Raises BadMessage when another leader speaks in this term."""
        if not isinstance(message, Answer):
            if isinstance(message, Append | Heartbeat | Reset):
                raise BadMessage(f"a second leader in term {self._replica.term}")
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
        """More is flushed here."""
        self.advance()

    def on_deadline(self) -> None:
        """A heartbeat is due."""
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
        """It leads no more: nobody can tell whether it did when it was asked."""
        while self._asked:
            self._replica.perform(Confirmed(self._asked.popleft()[1], ok=False))

    def on_peer(self, peer: str, *, is_up: bool) -> None:
        """What was in flight on a link that broke may be lost: ask where the follower is."""
        progress = self.progress.get(peer)
        if progress is None or progress.sending is Sending.RESET:
            return
        progress.back_to(progress.next, reset=False)
        if is_up:
            self._probe(peer, progress)

    def on_read(self, request: Read, data: bytes | None, next_offset: Offset) -> None:
        """See `Replicator.on_read`. What is damaged is read again once the follower seems stuck."""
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
        """Keep progress of the members in force; a new one is sent entries from `begin` on."""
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
        """Send everybody what is new."""
        for peer, progress in self.progress.items():
            self.replicate(peer, progress)

    def replicate(self, peer: str, progress: Progress) -> None:
        """Send what the pipeline to one follower has room for."""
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
        """Whether a follower gets its log anew and the others commit without it (LD10)."""
        replica = self._replica
        if peer not in replica.history.current.voters:
            return True
        since_ms = replica.now_ms - replica.settings.election_min_ms
        return not progress.may_vote and self.can_spare(peer, since_ms)

    def _probe(self, peer: str, progress: Progress) -> None:
        """Ask whether the follower holds `next`, without sending entries."""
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
        # While a job moves the base there is none to send: the next heartbeat asks again.
        progress.sent_ms = None if start is None else replica.now_ms
        if start is not None:
            replica.send(peer, Reset(replica.term), encode_start(start))

    def _nudge(self, peer: str, progress: Progress, stored: Position) -> None:
        """The follower lives, but does not get on: send again what may have been lost.

        One that has started again knows nothing of this term: it tells less than it acked.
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
        """Send heartbeats, at the same moments for all partitions, so that they travel together.

        `is_new`: the members are others now.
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
        """Whether there is nothing to be told but that the leader lives."""
        end = self._replica.view.end
        return self.transfer is None and all(p.match == end for p in self.progress.values())

    def _beat_within(self, interval_ms: int) -> None:
        """Set the next beat to a multiple of `interval_ms`, the same for all partitions."""
        replica = self._replica
        replica.deadline_ms = (replica.now_ms // interval_ms + 1) * interval_ms

    # -- confirmations

    def confirm(self, ticket: int) -> None:
        """Answer `ticket` once it is sure that this replica leads (LD6).

        One round is under way at a time; who asks meanwhile shares the next one.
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
        """The newest round that a majority has answered; this replica answers at once."""
        if self._is_needed():
            return self._round
        replica = self._replica
        voters = replica.history.current.voters
        return reached_by_majority(
            self._round if voter == replica.me else self.progress[voter].round for voter in voters
        )

    # -- answers

    def _counts(self, peer: str, progress: Progress, answer: Answer) -> bool:
        """Take note of an answer; says whether it is of a life that counts (LD7, LD9)."""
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
            # Idle groups say no more. It holds everything: that answers a probe that was lost.
            progress.sending = Sending.PIPELINE
            return
        if progress.reading and progress.may_wait and not self._may_wait(peer, progress):
            progress.reading = None  # read once more, at once
        self._on_stored_there(peer, progress, answer.stored, accepted=False)
        if self._replica.role is self:
            self._nudge(peer, progress, answer.stored)

    def _on_stored_there(
        self, peer: str, progress: Progress, stored: Position, *, accepted: bool
    ) -> None:
        if stored > self._replica.view.end:
            raise BadMessage("an ack lies behind the log end")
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
        """Let the target of a transfer campaign once it holds everything, flushed."""
        transfer, replica = self.transfer, self._replica
        if transfer is None:
            return
        progress = self.progress.get(transfer.target)
        if progress is not None and progress.match == replica.view.end:
            replica.send(transfer.target, TimeoutNow(replica.term))

    # -- a log that is to be given up

    def can_spare(self, peer: str, asked_ms: int) -> bool:
        """Whether a majority without `peer` holds, flushed, all that is committed.

        Only who was heard of after `asked_ms` is known to be there.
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
        """Let a follower that can be spared fetch its log anew (LD9).

        It is told again whenever its present log answers: the first word may be lost.
        """
        progress = self.progress[peer]
        assert progress.life is not None
        self._replica.send(peer, GiveUp(self._replica.term, progress.life))
        progress.give_up()

    # -- commit and quorum

    def advance(self) -> None:
        """Commit the highest position that a majority of the voters in force holds (LD1)."""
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
        """The entry that removes this replica is committed: the best follower takes over."""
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
        """Whether nobody can be elected without this replica (LD4)."""
        replica = self._replica
        return replica.commit >= self.opening_end and replica.history.is_one_of_two(replica.me)

    def _majority_heard_ms(self) -> int:
        """A majority of the voters was heard at this moment or later; this replica is now."""
        replica = self._replica
        return reached_by_majority(
            replica.now_ms if voter == replica.me else self.progress[voter].heard_ms
            for voter in replica.history.current.voters
        )
