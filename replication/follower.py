"""The follower role: apply the leader's messages, and start an election if they stop.

An `Append` is validated in full before any of it is applied. Its entries must be contiguous from
`previous` to `end`. Their terms must not decrease or exceed the message's term; a batch has the
term of the last control entry before it. Batches must pass their CRC and header checks, and control
entries must decode.

A position is *verified* when an append from the current term's leader has shown that the two logs
match up to it.

- The log is truncated only on a conflict, which is a different term at the same position. A short,
  late or duplicate append truncates nothing, and committed entries are never truncated.
- An ack covers only entries that are both durable and verified. Nothing is acknowledged while a
  reset is not yet durable.
- The commit position is never advanced past the verified position.
- A replica that lost its log is restricted. The restriction ends when the current leader has sent
  `LifeKnown` for the log's current incarnation, and the replica has flushed everything that was
  committed at that point, including the leader's term-start entry. See
  docs/internals/replication.md, "Discarding and re-replicating a log", for why this is safe.
- After an unsafe recovery, the leader may lack entries that this replica had committed. The part of
  the log that cannot be rolled back (below the base, log start or commit position) must then be
  verified against the leader's terms. If it conflicts or cannot be compared, the log is discarded.
- A follower that is low on disk space drops new batches as if the network had lost them, so that
  deletions do not queue behind them. The entries that move the log start come after those batches,
  so it uses the log start offset in the leader's probes instead, but only as far as its own log is
  verified and committed.
- In a compacted log, the local log may end inside one of the leader's empty batches, of which only
  the rest is appended. Batches below a tombstone horizon are accepted only if both logs have the
  same horizon. Otherwise the log could keep a value and miss its tombstone, so it is discarded.
- A follower sleeps only if it has committed the leader's whole log. If anything but a message from
  the leader wakes it, it tells the leader, whose heartbeats it needs again.

See the Raft paper, section 5.3 and figure 2.
"""

from collections.abc import Iterator
from typing import NoReturn

import msgspec

from ringlog.replication.candidate import campaign, on_vote
from ringlog.replication.configuration import Configuration, ConfigurationHistory
from ringlog.replication.effects import AdvanceLogStart, BatchReceived, Send, Truncated
from ringlog.replication.entries import decode_log_start
from ringlog.replication.messages import (
    Accepted,
    Append,
    BadMessage,
    ControlRow,
    GiveUp,
    Heartbeat,
    HeartbeatAnswer,
    LifeKnown,
    Message,
    Payload,
    Refused,
    Reset,
    TimeoutNow,
    decode_start,
)
from ringlog.replication.state import Replica, Role, RoleName
from ringlog.replication.succession import rotated
from ringlog.storage.errors import CorruptBatch, LogDiscarded, WrongDirectory
from ringlog.storage.log.segment_times import SegmentAge
from ringlog.storage.records.batch import MAX_BATCH_BYTES, BatchHeader, check_batch, read_header
from ringlog.storage.records.gaps import clip_gap
from ringlog.storage.records.runs import NO_END, run_at
from ringlog.storage.state.compaction_state import CompactionState
from ringlog.storage.state.raft_log import RAFT_LOG_NAME, EntryKind
from ringlog.storage.state.raft_state import MAY_VOTE
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import LOG_BEGIN, Buffer, LeaderEpoch, Offset, Position

IN_SYNC_MS = 2_000
"""How long a follower may lack a commit, or not hear from the leader, and still serve readers."""


class ReceivedBatch(msgspec.Struct, frozen=True):
    """A record batch or a `Run` from an `Append`. The first 16 bytes of `data` are ignored."""

    begin: Position
    end: Position
    term: LeaderEpoch
    data: Buffer
    header: BatchHeader


class ReceivedControlEntry(msgspec.Struct, frozen=True):
    """A control entry from an `Append`."""

    begin: Position
    end: Position
    term: LeaderEpoch
    row: ControlRow
    configuration: Configuration | None


Entry = ReceivedBatch | ReceivedControlEntry


def parse_entries(message: Append, payload: Payload, log_end: int = NO_END) -> list[Entry]:
    """Validate an `Append` and return its entries in log order. Raise BadMessage if invalid.

    From the offset `log_end` on, nothing is compared with the local log, so an entry may be a run.
    """
    entries: list[Entry] = []
    position, term = message.previous, LeaderEpoch(message.previous_term)
    rows = iter(message.own)
    row = next(rows, None)
    for data, header in _batches(message, payload, log_end):
        while row is not None and row.offset == position.offset:
            entries.append(_parse_control_entry(row, position, term))
            position, term, row = entries[-1].end, LeaderEpoch(row.term), next(rows, None)
        end = Position(Offset(position.offset + header.last_offset_delta + 1), position.own)
        entries.append(ReceivedBatch(position, end, term, data, header))
        position = end
    while row is not None and row.offset == position.offset:
        entries.append(_parse_control_entry(row, position, term))
        position, term, row = entries[-1].end, LeaderEpoch(row.term), next(rows, None)
    if row is not None or position != message.end:
        raise BadMessage(
            "the entries of an append are not contiguous or do not end at its end position"
        )
    if term > message.term:
        raise BadMessage("an append contains an entry from a later term")
    return entries


def _batches(
    message: Append, payload: Payload, log_end: int
) -> Iterator[tuple[Buffer, BatchHeader]]:
    offset: int = message.previous.offset
    for frame in payload:
        at = 0
        while at < len(frame):
            try:
                header = check_batch(frame, at, max_bytes=MAX_BATCH_BYTES)
            except CorruptBatch as error:
                raise BadMessage(f"an append contains a corrupt batch: {error}") from error
            if at + header.size_bytes < len(frame) and header.base_offset == offset >= log_end:
                controls = (row.offset for row in message.own if row.offset > offset)
                header = run_at(frame, at, checks=True, end=next(controls, NO_END)) or header
            offset += header.last_offset_delta + 1
            end = at + header.size_bytes
            whole = at == 0 and end == len(frame)
            yield frame if whole else memoryview(frame)[at:end], header
            at = end


def _parse_control_entry(
    row: ControlRow, begin: Position, term_before: LeaderEpoch
) -> ReceivedControlEntry:
    if row.term < term_before:
        raise BadMessage("a control entry has a lower term than the previous entry")
    configuration = None
    try:
        if row.kind is EntryKind.CONFIGURATION:
            configuration = Configuration.decode(row.body)
        elif row.kind is EntryKind.LOG_START:
            decode_log_start(row.body)
    except WrongDirectory as error:
        raise BadMessage(f"cannot decode a control entry: {error}") from error
    end = Position(begin.offset, begin.own + 1)
    return ReceivedControlEntry(begin, end, LeaderEpoch(row.term), row, configuration)


def _rest_of(entry: Entry, begin: Position) -> ReceivedBatch:
    """Return the part of an empty batch from `begin` on. Raise BadMessage for any other entry."""
    if not (isinstance(entry, ReceivedBatch) and entry.header.is_empty):
        raise BadMessage("an appended entry straddles the base of the local log")
    if entry.begin.own != begin.own or entry.begin > begin:
        raise BadMessage("an appended empty batch straddles a control entry of the local log")
    data = clip_gap(entry.header, begin.offset, entry.end.offset)
    return ReceivedBatch(begin, entry.end, entry.term, data, read_header(data))


class Follower(Role):
    """The follower role. A replica also has this role while it knows no leader."""

    __slots__ = (
        "_awaited_commit",
        "_catch_up_target",
        "_dropped_batches",
        "_has_kept_up",
        "_last_acked",
        "_replica",
        "_reply",
        "_reply_to",
    )

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._last_acked: Position | None = LOG_BEGIN
        """Highest position acknowledged in this term. None after a reset, to force an ack."""
        # The last heartbeat response and its inputs, cached because they rarely change.
        self._reply: Send | None = None
        self._reply_to: tuple[Position, int, bool, Offset, bool] | None = None
        # The commit position from `LifeKnown`, which a restricted replica has to reach.
        self._catch_up_target: Position | None = None
        # Whether batches have been dropped since disk space ran low.
        self._dropped_batches = False
        # A heartbeat's commit position that was not stored here, and when that heartbeat came.
        self._awaited_commit: tuple[Position, int] | None = None
        # Whether the commit position before that one was stored within `IN_SYNC_MS`.
        self._has_kept_up = False

    def is_in_sync(self, now_ms: int) -> bool:
        """Return True if this replica has all but the last moments of the committed log."""
        replica = self._replica
        if not (self._has_kept_up and replica.may_vote) or replica.leader_seen_ms is None:
            return False
        if self._awaited_commit is not None and now_ms - self._awaited_commit[1] > IN_SYNC_MS:
            return False
        # A sleeping replica is woken when the leader's broker falls silent.
        return replica.is_asleep or now_ms - replica.leader_seen_ms <= IN_SYNC_MS

    # -- events

    def on_message(self, sender: str, message: Message, payload: Payload, /) -> None:
        """Handle a message from the leader.

        Raises:
            BadMessage: The message is invalid, or comes from a second leader in this term.
            LogDiscarded: The local log must be discarded and re-replicated.
        """
        match message:
            case Heartbeat():
                self._accept_leader(sender)
                self._on_heartbeat(sender, message)
            case Append():
                entries = parse_entries(message, payload, self._replica.view.end.offset)
                self._accept_leader(sender)
                has_space = self._replica.has_space()
                self._on_append(sender, message, entries, has_space=has_space)
                if not has_space:
                    self._advance_log_start(Offset(message.log_start))
            case Reset():
                start = decode_start(payload)
                self._accept_leader(sender)
                self._on_reset(start)
            case LifeKnown():
                self._accept_leader(sender)
                self._on_life_known(message)
            case GiveUp():
                self._accept_leader(sender)
                if message.life == self._replica.state.life:
                    raise LogDiscarded("the log is being discarded on request", path=RAFT_LOG_NAME)
            case TimeoutNow():
                if not self._replica.may_vote:
                    self._respond_to_heartbeat(sender, 0)
                campaign(self._replica, RoleName.SUCCESSOR)
            case _:
                # A late response to a request that this replica sent in an earlier role.
                pass

    def on_stored(self) -> None:
        """Acknowledge the entries that have become durable."""
        self._ack(even_if_known=False)
        self._replica.view.trim_cache(self._replica.commit.offset)
        self._lift_restriction()

    def on_deadline(self) -> None:
        """Start a pre-vote on election timeout, or forget the leader if unable to campaign."""
        replica = self._replica
        if not replica.election_is_due():
            return
        if replica.may_campaign:
            replica.restart_election_timer()
            campaign(replica, RoleName.PRE_CANDIDATE)
        else:
            replica.follow(None)

    def on_peer(self, peer: str, *, is_up: bool) -> None:
        """Shorten the election timeout when the leader's broker is known to be down.

        The remaining voters time out one after another, to avoid a split vote.
        """
        replica = self._replica
        if is_up or peer != replica.leader:
            return
        replica.leader_seen_ms = None
        others = [voter for voter in replica.history.current.voters if voter != peer]
        others = rotated(others, replica.spread)
        rank = others.index(replica.me) if replica.me in others else len(others)
        replica.restart_election_timer(rank * replica.settings.rank_step_ms)
        # The voter that goes first may have noticed the failure a moment earlier, and was then
        # refused because the leader still seemed alive. Without a second answer, every partition
        # would go to the survivor that noticed last, one step late.
        if rank and replica.refused_pre_vote is not None:
            on_vote(replica, *replica.refused_pre_vote)

    def wake(self) -> None:
        """Resume the election timer, and wake the leader."""
        replica = self._replica
        if replica.is_asleep:
            assert replica.liveness is not None
            assert replica.leader is not None
            replica.resume_election_timer(replica.liveness.heard_ms(replica.leader))
            self._respond_to_heartbeat(replica.leader, 0)

    # -- messages from the leader

    def _accept_leader(self, sender: str) -> None:
        replica = self._replica
        if replica.leader != sender and replica.leader is not None:
            raise BadMessage(f"received a message from a second leader in term {replica.term}")
        replica.record_leader_contact(sender)

    def _on_heartbeat(self, sender: str, message: Heartbeat) -> None:
        replica = self._replica
        if message.commit > replica.commit:
            self._note_commit(message.commit)
        self._measure_lag(message.commit)
        if message.target and not replica.view.is_blank:
            # A replica that is catching up compacts once, when it has reached the target.
            has_target = message.target <= min(replica.commit, replica.verified).offset
            target, horizon = Offset(message.target if has_target else 0), Offset(message.horizon)
            replica.view.set_compaction(replica.view.compaction.advanced(target, horizon))
        if message.sleep and self._may_sleep(sender, message):
            replica.sleep()
        self._respond_to_heartbeat(sender, message.round)

    def _measure_lag(self, commit: Position) -> None:
        """Time one commit position after another. Under load, the latest may never be stored."""
        now_ms = self._replica.now_ms
        stored = self._ackable()
        if commit <= stored:
            self._has_kept_up = True
            self._awaited_commit = None
        elif self._awaited_commit is None:
            self._awaited_commit = commit, now_ms
        elif self._awaited_commit[0] <= stored:
            self._has_kept_up = now_ms - self._awaited_commit[1] <= IN_SYNC_MS
            self._awaited_commit = commit, now_ms

    def _may_sleep(self, leader: str, message: Heartbeat) -> bool:
        replica = self._replica
        return (
            replica.liveness is not None
            and replica.liveness.generation_of(leader) == message.sleep
            and replica.may_vote
            and message.commit == replica.commit == replica.view.end == self._ackable()
        )

    def _on_append(
        self, sender: str, message: Append, entries: list[Entry], *, has_space: bool
    ) -> None:
        replica = self._replica
        view = replica.view
        previous, previous_term = message.previous, LeaderEpoch(message.previous_term)
        if view.is_blank:
            self._reject(sender, previous)
            return
        base = view.base
        if replica.must_verify > view.end:
            self._raise_conflict(base)
        if previous < base:
            self._require_verified(base)
            # Entries below the base are committed, so they match the leader's.
            entries = [entry for entry in entries if entry.end > base]
            if entries and entries[0].begin != base:
                entries[0] = _rest_of(entries[0], base)
            previous, previous_term = base, view.term_before(base)
        if not view.matches(previous, previous_term):
            if previous <= replica.commit:
                self._raise_conflict(previous)
            # Rejecting would only make the leader resend the dropped batches. It keeps probing.
            if has_space or not self._dropped_batches:
                self._reject(sender, previous)
            return
        entries, end = self._missing(entries), message.end
        if not has_space:
            end = next((entry.begin for entry in entries if isinstance(entry, ReceivedBatch)), end)
            entries = [entry for entry in entries if entry.end <= end]
        self._dropped_batches = not has_space and (self._dropped_batches or end != message.end)
        is_new = self._append_entries(entries, Offset(message.horizon), message.age)
        replica.verified = max(replica.verified, previous, end)
        self._note_commit(message.commit)
        # New entries are acknowledged later, once they are stored.
        self._ack(even_if_known=not is_new)

    def _advance_log_start(self, log_start: Offset) -> None:
        """Adopt the leader's log start offset while batches are being dropped for lack of space.

        The offset is also capped at the verified position, because after an unsafe recovery locally
        committed entries may differ from the leader's.
        """
        replica = self._replica
        if not replica.view.is_blank:
            replica.perform(
                AdvanceLogStart(min(log_start, replica.commit.offset, replica.verified.offset))
            )

    def _missing(self, entries: list[Entry]) -> list[Entry]:
        """Drop the leading entries that the local log has at the same position and term."""
        view = self._replica.view
        for index, entry in enumerate(entries):
            if entry.begin >= view.end or view.term_of_entry(entry.begin) != entry.term:
                return entries[index:]
            if isinstance(entry, ReceivedBatch) and entry.header.is_empty:
                held = Position(view.batches_end(entry.begin), entry.begin.own)
                if held < entry.end:
                    return [_rest_of(entry, held), *entries[index + 1 :]]
        return []

    def _append_entries(
        self, entries: list[Entry], horizon: Offset, age: SegmentAge | None
    ) -> bool:
        """Append new entries, truncating any conflicting suffix. Return True if there were any."""
        replica = self._replica
        if entries and (begin := entries[0].begin) < replica.view.end:
            if begin < max(replica.commit, replica.verified, replica.must_verify):
                self._raise_conflict(begin)
            self._truncate(begin)
        if entries and horizon != replica.view.compaction.horizon:
            self._check_horizon(horizon)
        for entry in entries:
            self._append(entry, age)
        return bool(entries)

    def _check_horizon(self, horizon: Offset) -> None:
        """Check that the log can continue with entries from a leader that has another horizon."""
        view = self._replica.view
        if view.end.offset >= max(horizon, view.compaction.horizon):
            return
        if view.end.offset > view.base.offset:
            raise LogDiscarded(
                f"this replica's log ends at offset {view.end.offset}, and compaction may have "
                "removed tombstones that it still needs",
                path=RAFT_LOG_NAME,
            )
        view.set_compaction(CompactionState.for_copy(horizon))

    def _require_verified(self, position: Position) -> None:
        """Check that the log below `position` can be assumed to match the leader's.

        The check fails if that part includes unverified entries from before an unsafe recovery.
        """
        replica = self._replica
        if replica.verified < min(position, replica.must_verify):
            self._raise_conflict(position)

    def _raise_conflict(self, begin: Position) -> NoReturn:
        """Raise because committed or verified entries from `begin` on differ from the leader's.

        Raises:
            LogDiscarded: This replica is restricted, so it may have missed an unsafe recovery.
            BadMessage: This replica is not restricted, so the leader has violated the protocol.
        """
        if self._replica.may_vote:
            raise BadMessage("the leader contradicts committed entries or its own earlier appends")
        raise LogDiscarded(
            "an unsafe recovery of the partition did not keep this replica's entries "
            f"from {begin} onwards",
            path=RAFT_LOG_NAME,
        )

    def _append(self, entry: Entry, age: SegmentAge | None) -> None:
        replica = self._replica
        assert entry.begin == replica.view.end, f"{entry.begin} is not the log end"
        if isinstance(entry, ReceivedBatch):
            replica.view.append_batch(entry.data, entry.header, entry.term, age)
            replica.perform(BatchReceived(len(entry.data)))
            return
        replica.view.append_control(entry.row.kind, entry.term, entry.row.body)
        if entry.configuration is not None:
            replica.history.append(entry.begin.own, entry.configuration)

    def _truncate(self, position: Position) -> None:
        replica = self._replica
        replica.view.truncate(position)
        replica.history.truncate(position.own)
        if replica.stored is not None:
            replica.stored = min(replica.stored, position)
        replica.perform(Truncated(position, is_reset=False))

    def _on_reset(self, start: StartState) -> None:
        replica = self._replica
        view, base = replica.view, start.base
        held = not view.is_blank and (
            base <= replica.commit or view.matches(base, start.term_before)
        )
        if held:
            if not view.matches(base, start.term_before):
                self._require_verified(base)
            replica.verified = max(replica.verified, base)
            self._ack(even_if_known=True)
            return
        replica.note_reset(start.term_before)
        view.reset(start)
        replica.history = ConfigurationHistory(Configuration.at_base(start))
        replica.stored = self._last_acked = None
        replica.verified = base
        replica.perform(Truncated(base, is_reset=True))
        replica.commit_to(base)

    # -- responses

    def _respond_to_heartbeat(self, leader: str, heartbeat_round: int) -> None:
        replica = self._replica
        clean = replica.view.compaction.clean
        reply_to = self._ackable(), heartbeat_round, replica.may_vote, clean, replica.is_asleep
        if self._reply is None or reply_to != self._reply_to:
            self._reply_to = reply_to
            answer = HeartbeatAnswer(replica.term, reply_to[0], replica.state.life, *reply_to[1:])
            self._reply = Send(leader, answer)
        replica.perform(self._reply)

    def _ackable(self) -> Position:
        stored, verified = self._replica.stored, self._replica.verified
        if stored is None:
            return LOG_BEGIN
        return stored if stored <= verified else verified

    def _ack(self, *, even_if_known: bool) -> None:
        replica, position = self._replica, self._ackable()
        has_advanced = replica.stored is not None and (
            self._last_acked is None or position > self._last_acked
        )
        if replica.leader is None or not (even_if_known or has_advanced):
            return
        if has_advanced:
            self._last_acked = position
        life, may_vote = replica.state.life, replica.may_vote
        replica.send(replica.leader, Accepted(replica.term, position, life, may_vote))

    def _reject(self, leader: str, previous: Position) -> None:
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
        replica.view.trim_cache(replica.commit.offset)
        self._lift_restriction()

    def _on_life_known(self, message: LifeKnown) -> None:
        # Keep the first target. Under load, the replica might never reach a moving one.
        if message.life == self._replica.state.life and self._catch_up_target is None:
            self._catch_up_target = message.commit
            self._lift_restriction()

    def _lift_restriction(self) -> None:
        """End the voting restriction once the log is flushed up to the `LifeKnown` position."""
        replica, target = self._replica, self._catch_up_target
        if target is None or replica.may_vote or replica.stored is None:
            return
        if self._ackable() < target:
            return
        self._catch_up_target = None
        # Entries below the base are committed and count as present.
        if replica.view.term_before(max(target, replica.view.base)) == replica.term:
            replica.save(
                msgspec.structs.replace(replica.state, no_vote_up_to=MAY_VOTE, given_up_end=None)
            )
