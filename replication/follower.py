"""A follower: takes what its leader sends, and starts an election when nothing comes.

Owns what an append, a heartbeat and a reset do to the log. Must not know how a leader counts.

Invariants:
    FO1 Nothing but a conflict truncates: another term at the same position. A shorter append,
        a late one or a repeated one cuts nothing.
    FO2 An ack never says more than min(durable end, verified), nor anything while a reset is
        not durable.
    FO3 The commit position never passes what this term's leader has verified here.
    FO4 A message is checked whole before any of it is applied; a committed entry is never cut.
    FO5 A replica that lost its log votes again once the leader of its term has named the present
        life of the log, and it holds, flushed, what was committed then, the leader's opening
        included. What earlier terms committed is below that opening; what this term committed
        with an ack of an earlier life is below that commit, for the leader that knows of this
        life counts no such ack any more.
    FO6 That something is committed here does not say that a leader behind a recovery by force has
        it. All that cannot be taken back (base, log start, commit) has to be verified by its
        terms; a log in which that fails, or cannot be done, is given up.
    FO7 Without room no batch is taken, as if it was lost on the way: so nothing waits before what
        frees space. The entries that move the log start lie behind those batches; it follows the
        one that the leader names instead, as far as this log is verified and committed.

Source: Raft section 5.3 and figure 2; ringlog's raft-log rules, "A log that is given up".

The entries of an append, laid out one by one, every one checked.

Owns the check of what a peer sends before anything is done with it. Must not know what this
replica's log holds.

Invariants:
    ES1 Entries are adjacent: the first begins at `previous`, the last ends at `end`; each begins
        where the one before it ends.
    ES2 Terms never decrease from `previous_term` on and never pass the message's term; a batch
        carries the term of the last own entry before it.
    ES3 Each batch passes its CRC and every check of its header; each own entry decodes.

Source: Raft section 5.3; ringlog's raft-log rules (a batch is never split).
"""

from collections.abc import Iterator
from itertools import dropwhile
from typing import NoReturn

import msgspec

from ringlog.replication.candidate import campaign
from ringlog.replication.configuration import Configuration, History
from ringlog.replication.effects import Cut, LetGo, Send, Taken
from ringlog.replication.entries import decode_log_start
from ringlog.replication.messages import (
    Accepted,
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
    decode_start,
)
from ringlog.replication.state import Replica, Role, RoleName
from ringlog.storage.errors import CorruptBatch, GivenUp, WrongDirectory
from ringlog.storage.records.batch import MAX_BATCH_BYTES, BatchHeader, check_batch
from ringlog.storage.state.raft_log import RAFT_LOG_NAME, EntryKind
from ringlog.storage.state.raft_state import MAY_VOTE
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import LOG_BEGIN, Buffer, LeaderEpoch, Offset, Position


class Batch(msgspec.Struct, frozen=True):
    """A record batch; the first 16 bytes of `data` are not used."""

    begin: Position
    end: Position
    term: LeaderEpoch
    data: Buffer
    header: BatchHeader


class Own(msgspec.Struct, frozen=True):
    """An own entry."""

    begin: Position
    end: Position
    term: LeaderEpoch
    row: OwnRow
    configuration: Configuration | None


Entry = Batch | Own


def entries_of(message: Append, payload: Payload) -> list[Entry]:
    """Lay out the entries of `message`. Raises BadMessage."""
    entries: list[Entry] = []
    position, term = message.previous, LeaderEpoch(message.previous_term)
    rows = iter(message.own)
    row = next(rows, None)
    for data, header in _batches(payload):
        while row is not None and row.offset == position.offset:
            entries.append(_own(row, position, term))
            position, term, row = entries[-1].end, LeaderEpoch(row.term), next(rows, None)
        end = Position(Offset(position.offset + header.last_offset_delta + 1), position.own)
        entries.append(Batch(position, end, term, data, header))
        position = end
    while row is not None and row.offset == position.offset:
        entries.append(_own(row, position, term))
        position, term, row = entries[-1].end, LeaderEpoch(row.term), next(rows, None)
    if row is not None or position != message.end:
        raise BadMessage("the entries of an append do not join, or do not end where it says")
    if term > message.term:
        raise BadMessage("an entry is of a later term than its append")
    return entries


def _batches(payload: Payload) -> Iterator[tuple[Buffer, BatchHeader]]:
    for frame in payload:
        at = 0
        while at < len(frame):
            try:
                header = check_batch(frame, at, max_bytes=MAX_BATCH_BYTES)
            except CorruptBatch as error:
                raise BadMessage(f"a batch of an append is bad: {error}") from error
            end = at + header.size_bytes
            whole = at == 0 and end == len(frame)
            yield frame if whole else memoryview(frame)[at:end], header
            at = end


def _own(row: OwnRow, begin: Position, term_before: LeaderEpoch) -> Own:
    if row.term < term_before:
        raise BadMessage("the term of an own entry is below the one before it")
    configuration = None
    try:
        if row.kind is EntryKind.CONFIGURATION:
            configuration = Configuration.decode(row.body)
        elif row.kind is EntryKind.LOG_START:
            decode_log_start(row.body)
    except WrongDirectory as error:
        raise BadMessage(f"an own entry does not decode: {error}") from error
    end = Position(begin.offset, begin.own + 1)
    return Own(begin, end, LeaderEpoch(row.term), row, configuration)


class Follower(Role):
    """Follows a leader, or waits for one."""

    __slots__ = ("_is_short", "_named", "_replica", "_reply", "_reply_to", "_told")

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._told: Position | None = LOG_BEGIN
        """Newest position acked in this term; None where even the begin of the log is news."""
        # The answer to the last heartbeat, and what it depends on: most are answered alike.
        self._reply: Send | None = None
        self._reply_to: tuple[Position, int, bool] | None = None
        # Commit position told with the present life of the log (FO5).
        self._named: Position | None = None
        # Whether batches were left out since there was room last (FO7).
        self._is_short = False

    # -- events

    def on_message(self, sender: str, message: Message, payload: Payload, /) -> None:
        """Do as the leader says.

        Raises:
            BadMessage: there are two of them.
            GivenUp: this log has to be fetched anew.
        """
        match message:
            case Heartbeat():
                self._hear(sender)
                self._on_heartbeat(sender, message)
            case Append():
                entries = entries_of(message, payload)
                self._hear(sender)
                has_room = self._replica.has_room()
                self._on_append(sender, message, entries, has_room=has_room)
                if not has_room:
                    self._let_go(Offset(message.log_start))
            case Reset():
                start = decode_start(payload)
                self._hear(sender)
                self._on_reset(start)
            case LifeKnown():
                self._hear(sender)
                self._on_life_known(message)
            case GiveUp():
                self._hear(sender)
                if message.life == self._replica.state.life:
                    raise GivenUp("it is given up on demand", path=RAFT_LOG_NAME)
            case TimeoutNow():
                if not self._replica.may_vote:
                    self._answer(sender, 0)
                campaign(self._replica, RoleName.SUCCESSOR)
            case _:
                # An answer to what this replica asked in an earlier role.
                pass

    def on_stored(self) -> None:
        """Ack what has become durable."""
        self._ack(even_if_known=False)
        self._replica.view.forget(self._replica.commit.offset)
        self._lift_bar()

    def on_deadline(self) -> None:
        """Nothing came in time: try whether there would be votes, or know of no leader."""
        replica = self._replica
        if not replica.election_is_due():
            return
        if replica.may_campaign:
            replica.wait_for_election()
            campaign(replica, RoleName.PRE_CANDIDATE)
        else:
            replica.follow(None)

    def on_peer(self, peer: str, *, is_up: bool) -> None:
        """The leader's broker is dead: do not wait for the timer, but one after the other."""
        replica = self._replica
        if is_up or peer != replica.leader:
            return
        replica.leader_seen_ms = None
        others = [voter for voter in replica.history.current.voters if voter != peer]
        rank = others.index(replica.me) if replica.me in others else len(others)
        replica.wait_for_election(rank * replica.settings.rank_step_ms)

    # -- what the leader sends

    def _hear(self, sender: str) -> None:
        replica = self._replica
        if replica.leader != sender and replica.leader is not None:
            raise BadMessage(f"a second leader in term {replica.term}")
        replica.hear_leader(sender)

    def _on_heartbeat(self, sender: str, message: Heartbeat) -> None:
        replica = self._replica
        if message.commit > replica.commit:
            self._note_commit(message.commit)
        self._answer(sender, message.round)

    def _on_append(
        self, sender: str, message: Append, entries: list[Entry], *, has_room: bool
    ) -> None:
        replica = self._replica
        view = replica.view
        previous, previous_term = message.previous, LeaderEpoch(message.previous_term)
        if view.is_blank:
            self._refuse(sender, previous)
            return
        base = view.base
        if replica.doubted > view.end:
            self._contradicted(base)
        if previous < base:
            self._check_undoubted(base)
            # All below the base is committed, so it is what the leader has.
            entries = [entry for entry in entries if entry.end > base]
            if entries and entries[0].begin != base:
                raise BadMessage("an entry reaches over the base of this log")
            previous, previous_term = base, view.term_before(base)
        if not view.matches(previous, previous_term):
            if previous <= replica.commit:
                self._contradicted(previous)
            # A refusal would only bring again what was left out. The leader goes on asking.
            if has_room or not self._is_short:
                self._refuse(sender, previous)
            return
        entries, end = list(dropwhile(self._is_held, entries)), message.end
        if not has_room:
            end = next((entry.begin for entry in entries if isinstance(entry, Batch)), end)
            entries = [entry for entry in entries if entry.end <= end]
        self._is_short = not has_room and (self._is_short or end != message.end)
        is_new = self._take(entries)
        replica.verified = max(replica.verified, previous, end)
        self._note_commit(message.commit)
        # What is new is acked once it is stored.
        self._ack(even_if_known=not is_new)

    def _let_go(self, log_start: Offset) -> None:
        """FO7. What is committed here and not verified may be of another history (FO6)."""
        replica = self._replica
        if not replica.view.is_blank:
            replica.perform(LetGo(min(log_start, replica.commit.offset, replica.verified.offset)))

    def _is_held(self, entry: Entry) -> bool:
        """Of an entry that begins at a position of this log."""
        view = self._replica.view
        return entry.begin < view.end and view.term_of_entry(entry.begin) == entry.term

    def _take(self, entries: list[Entry]) -> bool:
        """Append entries of which the first is not held; says whether there were any."""
        replica = self._replica
        if entries and (begin := entries[0].begin) < replica.view.end:
            if begin < max(replica.commit, replica.verified, replica.doubted):
                self._contradicted(begin)
            self._truncate(begin)
        for entry in entries:
            self._append(entry)
        return bool(entries)

    def _check_undoubted(self, position: Position) -> None:
        """All below `position` is about to be taken for the leader's, unseen (FO6)."""
        replica = self._replica
        if replica.verified < min(position, replica.doubted):
            self._contradicted(position)

    def _contradicted(self, begin: Position) -> NoReturn:
        """What is committed here from `begin` on is not what the leader has.

        Raises:
            GivenUp: this replica has no vote: the group may well have gone on without its log.
            BadMessage: the leader breaks the rules.
        """
        if self._replica.may_vote:
            raise BadMessage("a leader contradicts what it said or what is committed")
        raise GivenUp(
            f"the partition was recovered by force without what this replica has from {begin} on",
            path=RAFT_LOG_NAME,
        )

    def _append(self, entry: Entry) -> None:
        replica = self._replica
        assert entry.begin == replica.view.end, f"{entry.begin} is not the log end"
        if isinstance(entry, Batch):
            replica.view.append_batch(entry.data, entry.header, entry.term)
            replica.perform(Taken(len(entry.data)))
            return
        replica.view.append_own(entry.row.kind, entry.term, entry.row.body)
        if entry.configuration is not None:
            replica.history.append(entry.begin.own, entry.configuration)

    def _truncate(self, position: Position) -> None:
        replica = self._replica
        replica.view.truncate(position)
        replica.history.truncate(position.own)
        if replica.stored is not None:
            replica.stored = min(replica.stored, position)
        replica.perform(Cut(position, is_reset=False))

    def _on_reset(self, start: StartState) -> None:
        replica = self._replica
        view, base = replica.view, start.base
        held = not view.is_blank and (
            base <= replica.commit or view.matches(base, start.term_before)
        )
        if held:
            if not view.matches(base, start.term_before):
                self._check_undoubted(base)
            replica.verified = max(replica.verified, base)
            self._ack(even_if_known=True)
            return
        replica.note_reset(start.term_before)
        view.reset(start)
        replica.history = History(Configuration.at_base(start))
        replica.stored = self._told = None
        replica.verified = base
        replica.perform(Cut(base, is_reset=True))
        replica.commit_to(base)

    # -- answers

    def _answer(self, leader: str, heartbeat_round: int) -> None:
        replica = self._replica
        reply_to = self._ackable(), heartbeat_round, replica.may_vote
        if self._reply is None or reply_to != self._reply_to:
            stored, _, may_vote = self._reply_to = reply_to
            life = replica.state.life
            answer = HeartbeatAnswer(replica.term, stored, life, heartbeat_round, may_vote)
            self._reply = Send(leader, answer)
        replica.perform(self._reply)

    def _ackable(self) -> Position:
        stored, verified = self._replica.stored, self._replica.verified
        if stored is None:
            return LOG_BEGIN
        return stored if stored <= verified else verified

    def _ack(self, *, even_if_known: bool) -> None:
        replica, position = self._replica, self._ackable()
        is_news = replica.stored is not None and (self._told is None or position > self._told)
        if replica.leader is None or not (even_if_known or is_news):
            return
        if is_news:
            self._told = position
        life, may_vote = replica.state.life, replica.may_vote
        replica.send(replica.leader, Accepted(replica.term, position, life, may_vote))

    def _refuse(self, leader: str, previous: Position) -> None:
        replica, view = self._replica, self._replica.view
        hint, hint_term = LOG_BEGIN, 0
        if not view.is_blank:
            hint = max(view.conflict_begin(previous), replica.commit)
            hint_term = view.term_before(hint)
        answer = Refused(
            replica.term, previous, hint, hint_term, replica.state.life,
            is_blank=view.is_blank, may_vote=replica.may_vote,
        )  # fmt: skip
        replica.send(leader, answer)

    # -- commit

    def _note_commit(self, commit: Position) -> None:
        replica = self._replica
        replica.commit_to(min(commit, replica.verified))
        replica.view.forget(replica.commit.offset)
        self._lift_bar()

    def _on_life_known(self, message: LifeKnown) -> None:
        # The first is kept: a later one may name what a replica under load never reaches.
        if message.life == self._replica.state.life and self._named is None:
            self._named = message.commit
            self._lift_bar()

    def _lift_bar(self) -> None:
        """FO5."""
        replica, named = self._replica, self._named
        if named is None or replica.may_vote or replica.stored is None:
            return
        if self._ackable() < named:
            return
        self._named = None
        # Everything below the base is committed, and held.
        if replica.view.term_before(max(named, replica.view.base)) == replica.term:
            replica.save(
                msgspec.structs.replace(replica.state, no_vote_up_to=MAY_VOTE, given_up_end=None)
            )
