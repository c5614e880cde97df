"""What must hold after every event, whatever failed.

Owns the history of the group as one who sees everything knows it: entries committed, leaders,
votes, acks. Must not know how replicas reach agreement.

Invariants judged (design, "what users can count on", and Raft figure 3):
    JU1 At most one leader in a term, and one vote of a replica in it.
    JU2 Committed logs agree: one entry per position, and every replica commits the same ones.
    JU3 A leader holds every entry that was committed in an earlier term.
    JU4 What a replica acked is in its log after a restart, unless it was cut off or damaged.
    JU5 The commit position of a replica never goes back, nor passes what is committed.
    JU6 The configuration in force is the last one in the log, else that at its base.
    JU7 A log is given up only where it was damaged.
    JU8 Terms never go back.
    JU9 What a leader commits ends with an entry of its term, which a majority of the voters in
        force has acked in that term, the leader itself as far as its log is flushed.
    JU10 A log is flushed no further than written, and written no further than its end.
    JU11 Nothing that a replica knows to be committed is cut off, nor dropped by a reset.
    JU12 A reset is acked once it is durable.

Rules of elections and changes are judged by `judge_of_votes`, those of logs that were given up by
`judge_of_lives`.
"""

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from ringlog.replication.configuration import Configuration
from ringlog.replication.messages import Accepted, HeartbeatAnswer, Message, VoteAnswer
from ringlog.replication.state import RoleName
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.types import LOG_BEGIN, Offset, Position
from ringlog.tools.simulator.raft.election_invariants import JudgeOfVotes
from ringlog.tools.simulator.raft.rebuild_invariants import JudgeOfLives
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.raft.violation import Broken


class Seen(NamedTuple):
    """An entry of some log."""

    begin: Position
    end: Position
    term: int
    kind: EntryKind | None
    content: bytes


class Judge:
    """Sees all replicas.

    Attributes:
        committed: entries by the position where they begin.
        end: where the last one ends.
        counts: what happened, to see that a run was worth something.
        elections: how many leaders there were.
        damaged: replicas whose disk was damaged and not met yet.
    """

    def __init__(self, voters: tuple[str, ...], counts: Counter[str], election_min_ms: int) -> None:
        self.first = Configuration(voters)
        self.committed: dict[Position, Seen] = {}
        self.end = LOG_BEGIN
        self.counts = counts
        self.elections = 0
        self.damaged: set[str] = set()
        self.votes = JudgeOfVotes(election_min_ms)
        self.lives = JudgeOfLives()
        self._commit_terms: dict[Position, int] = {}
        self._leaders: dict[int, str] = {}
        self._acked: dict[str, Position] = {}
        self._acked_in: dict[tuple[str, int], Position] = {}
        self._commits: dict[str, Position] = {}
        self._terms: dict[str, int] = {}
        self._blank: set[str] = set()
        self._seen_configurations: dict[str, tuple[Position, Position, int, Configuration]] = {}

    # -- told by replicas

    def on_sent(self, replica: Replica, to: str, message: Message) -> None:
        """Judge what a replica says."""
        name, term = replica.name, message.term
        if term < self._terms.get(name, 0) and not isinstance(message, VoteAnswer):
            raise Broken("JU8", f"{name} speaks in term {term} again")
        if isinstance(message, Accepted | HeartbeatAnswer):
            log = replica.log
            if log.is_resetting and message.stored >= log.base > LOG_BEGIN:
                raise Broken("JU12", f"{name} acks {message.stored} while its reset is under way")
            key = (name, term)
            self._acked_in[key] = max(self._acked_in.get(key, LOG_BEGIN), message.stored)
            if term == replica.raft.term:
                # One of an earlier term was true when it was made, and waited for a state.
                self._acked[name] = max(self._acked.get(name, LOG_BEGIN), message.stored)
        self.votes.on_sent(replica, to, message)
        if not getattr(message, "is_trial", False):
            self._terms[name] = max(term, self._terms.get(name, 0))

    def on_cut(self, replica: Replica, end: Position) -> None:
        """What was acked behind `end` was another leader's."""
        known = self._commits.get(replica.name, LOG_BEGIN)
        if end < known:
            raise Broken("JU11", f"{replica.name} cuts {end}, {known} is committed")
        self._acked[replica.name] = min(self._acked.get(replica.name, LOG_BEGIN), end)
        self.counts["cut"] += 1

    def on_opened(self, replica: Replica, damage: StorageError | None) -> None:
        """Judge what recovery found."""
        name, log = replica.name, replica.log
        self._commits[name] = LOG_BEGIN
        self._seen_configurations.pop(name, None)
        self.votes.on_opened(replica)
        # It may have died in the middle of giving its log up, and finds itself blank.
        if damage is not None or (name in self.damaged and log.is_blank):
            # A blank one has nothing to lose: the mark of the log it gave up may come back.
            if name not in self.damaged and not self._has_nothing(name):
                raise Broken("JU7", f"{name} gave up a good log: {damage}")
            self.counts["quarantine"] += 1
            self.damaged.discard(name)
            self._acked[name] = LOG_BEGIN
        (self._blank.add if log.is_blank else self._blank.discard)(name)
        if log.end < self._acked.get(name, LOG_BEGIN):
            raise Broken("JU4", f"{name} acked {self._acked[name]} and has {log.end}")
        if replica.raft.term < self._terms.get(name, 0):
            raise Broken("JU8", f"{name} forgot its term")

    def on_event(self, replica: Replica) -> None:
        """Judge the state of a replica after an event."""
        raft, name = replica.raft, replica.name
        leads = raft.role is RoleName.LEADER
        if leads and self._leaders.get(raft.term) != name:
            self._elected(replica)
        known = self._commits.get(name, LOG_BEGIN)
        if raft.committed < known:
            raise Broken("JU5", f"commit of {name} goes back from {known} to {raft.committed}")
        if raft.committed > known:
            is_first = raft.committed > self.end
            self._commit(replica, max(known, replica.log.base))
            if is_first:
                self.lives.on_commit(replica)
                if leads:
                    self._judge_majority(replica)
            self._commits[name] = raft.committed
        self._judge_configuration(replica)
        if leads and name not in raft.configuration.voters:
            self.votes.on_leader(replica)
        self.lives.on_event(replica)
        log = replica.log
        if log.durable > log.written or log.written > log.end:
            places = f"{log.end}, written {log.written}, flushed {log.durable}"
            raise Broken("JU10", f"{name} ends at {places}")

    # -- judged

    def _judge_majority(self, replica: Replica) -> None:
        """JU9: what nobody else has committed yet, counted by who sees everything."""
        raft, end = replica.raft, replica.raft.committed
        if replica.log.raft_log.term_before(end) != raft.term:
            raise Broken("JU9", f"{replica.name} commits an entry of another term by counting")
        voters = raft.configuration.voters
        told = [n for n in voters if self._acked_in.get((n, raft.term), LOG_BEGIN) >= end]
        if replica.name in voters and replica.log.durable >= end and replica.name not in told:
            told.append(replica.name)
        if 2 * len(told) <= len(voters):
            raise Broken("JU9", f"{replica.name} commits {end}, held by {told} of {voters}")

    def _has_nothing(self, name: str) -> bool:
        """Whether a replica was blank when it was opened last, and has acked nothing since."""
        return name in self._blank and self._acked.get(name, LOG_BEGIN) == LOG_BEGIN

    def _judge_configuration(self, replica: Replica) -> None:
        """JU6."""
        log, current = replica.log, replica.raft.configuration
        key = (log.end, log.base, log.truncations, current)
        if self._seen_configurations.get(replica.name) == key:
            return
        if current != self._configuration_of(replica):
            raise Broken("JU6", f"{replica.name} is in a wrong configuration")
        self.votes.on_configuration(replica)
        self._seen_configurations[replica.name] = key

    def _elected(self, replica: Replica) -> None:
        other = self._leaders.setdefault(replica.raft.term, replica.name)
        if other != replica.name:
            raise Broken("JU1", f"{other} and {replica.name} both lead in term {replica.raft.term}")
        self.counts["election"] += 1
        self.elections += 1
        log, term = replica.log, replica.raft.term
        # Votes may come late: what a later term has committed meanwhile it cannot know.
        needed = [
            seen for begin, seen in self.committed.items() if self._commit_terms[begin] < term
        ]
        end = needed[-1].end if needed else LOG_BEGIN
        if log.base > self.end:
            raise Broken("JU3", f"{replica.name} begins behind what is committed")
        if end > log.base and not log.raft_log.holds(end, log.end):
            raise Broken("JU3", f"{replica.name} leads without {end}")
        mine = {seen.begin: seen for seen in entries_between(replica, log.base, max(end, log.base))}
        for seen in needed:
            if seen.begin >= log.base and mine.get(seen.begin) != seen:
                raise Broken("JU3", f"{replica.name} leads without the entry at {seen.begin}")

    def _commit(self, replica: Replica, begin: Position) -> None:
        """Compare what a replica commits with what was committed before, or learn it."""
        for seen in entries_between(replica, begin, replica.raft.committed):
            golden = self.committed.get(seen.begin)
            if golden is None:
                if seen.begin != self.end:
                    raise Broken("JU2", f"{replica.name} commits {seen.begin} behind {self.end}")
                self.committed[seen.begin] = seen
                self._commit_terms[seen.begin] = replica.raft.term
                self.end = seen.end
            elif golden != seen:
                raise Broken("JU2", f"{replica.name} commits {seen}, others {golden}")
        if replica.raft.committed > self.end:
            raise Broken(
                "JU5", f"{replica.name} commits up to {replica.raft.committed}, not {self.end}"
            )

    def _configuration_of(self, replica: Replica) -> Configuration:
        if replica.log.is_blank:
            return Configuration()
        told = replica.log.raft_log.last_of(EntryKind.CONFIGURATION)
        return Configuration.decode(told.body) if told else self.configuration_at(replica.log.base)

    def configuration_at(self, position: Position) -> Configuration:
        """The one that holds at a committed position."""
        best = self.first
        for seen in self.committed.values():
            if seen.kind is EntryKind.CONFIGURATION and seen.begin < position:
                best = Configuration.decode(seen.content)
        return best


def entries_between(replica: Replica, begin: Position, end: Position) -> Iterator[Seen]:
    """The entries of a replica's log from `begin` up to `end`, both edges of it."""
    own = iter([e for e in replica.log.raft_log.entries if begin.own <= e.n < end.own])
    entry = next(own, None)
    position = begin
    for offset, data in _batches_between(replica, begin.offset, end.offset):
        while entry is not None and entry.offset == position.offset:
            after = Position(entry.offset, entry.n + 1)
            yield Seen(position, after, entry.term, entry.kind, entry.body)
            position, entry = after, next(own, None)
        after = Position(offset, position.own)
        term = replica.log.raft_log.epoch_at(position.offset)
        yield Seen(position, after, term, None, data)
        position = after
    while entry is not None:
        after = Position(entry.offset, entry.n + 1)
        yield Seen(position, after, entry.term, entry.kind, entry.body)
        position, entry = after, next(own, None)


def _batches_between(
    replica: Replica, begin: Offset, end: Offset
) -> Iterator[tuple[Offset, bytes]]:
    """End offset and bytes behind the first 16 of each batch, in memory or on the disk."""
    offset = begin
    while offset < end:
        written = replica.log.written.offset
        if offset < written:
            result = replica.log.read(offset, 1 << 16, end=min(end, written), from_base=True)
            assert result is not None
            frames = [result.data]
        else:
            piece = replica.raft.view.slice(replica.log.raft_log.highest_at(offset), 1 << 30)
            assert piece is not None
            frames = [bytes(batch) for batch in piece.batches]
        if not any(frames):
            raise Broken("JU2", f"{replica.name} commits {end}, which lies inside a batch")
        for frame in frames:
            for at, header in iter_batches(frame):
                offset = Offset(offset + header.last_offset_delta + 1)
                if offset <= end:
                    yield offset, frame[at + 16 : at + header.size_bytes]
