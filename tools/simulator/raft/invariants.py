"""Checks the safety properties of a Raft group after every event.

The checker sees every replica and every message. It enforces these rules, which extend figure 3 of
the Raft paper:

- JU1 to JU3: The rules of `committed_log`.
- JU4: Entries that a replica acked survive its restart, unless they were truncated or corrupted.
- JU5: A replica's commit position never decreases.
- JU6: A replica uses the last configuration in its log, or else the one at the log's base.
- JU7: A replica discards its log only if the log was corrupted, or if it is not a voter and so many
  terms behind that it must assume an unsafe recovery.
- JU8: A replica's term never decreases.
- JU9: A leader commits only up to an entry of its own term that a majority of the current voters
  has acked in that term. The leader counts itself only as far as it has flushed.
- JU10: The flushed position is at most the written position, which is at most the log end.
- JU11: No truncation or reset removes entries that the replica knows to be committed.
- JU12: A reset is acked only after it is durable.

See `election_invariants` for elections and membership changes, and `rebuild_invariants` for
replicas that have discarded their log.
"""

from collections import Counter
from collections.abc import Iterator

from ringlog.replication.configuration import Configuration
from ringlog.replication.messages import Accepted, HeartbeatAnswer, Message, VoteAnswer
from ringlog.replication.state import RECOVERY_TERM_JUMP, RoleName
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.types import LOG_BEGIN, Offset, Position
from ringlog.tools.simulator.committed_log import CommittedLog, Entry, merge_entries
from ringlog.tools.simulator.raft.election_invariants import ElectionChecker
from ringlog.tools.simulator.raft.rebuild_invariants import RebuildChecker
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.violation import Violation


class RaftChecker(CommittedLog):
    """Checks all replicas of one Raft group.

    Attributes:
        counts: Event counters that show what the run exercised.
        elections: The number of leaders elected so far.
        damaged: The replicas that were corrupted and have not discarded their log yet.
    """

    def __init__(self, voters: tuple[str, ...], counts: Counter[str], election_min_ms: int) -> None:
        super().__init__("the Raft group", "JU")
        self.initial_configuration = Configuration(voters)
        self.counts = counts
        self.elections = 0
        self.damaged: set[str] = set()
        self.votes = ElectionChecker(self, election_min_ms)
        self.rebuilds = RebuildChecker()
        self._acked: dict[str, Position] = {}
        self._acked_in: dict[tuple[str, int], Position] = {}
        self._commits: dict[str, Position] = {}
        self._terms: dict[str, int] = {}
        self._incarnations: dict[str, int] = {}
        self._blank: set[str] = set()
        self._last_terms: dict[str, int] = {}
        self._seen_configurations: dict[str, tuple[Position, Position, int, Configuration]] = {}

    # -- replica events

    def on_sent(self, replica: Replica, to: str, message: Message) -> None:
        """Check a message that the replica sends, and record the position that it acks."""
        name, term = replica.name, message.term
        if term < self._terms.get(name, 0) and not isinstance(message, VoteAnswer):
            raise Violation("JU8", f"{name} sent a message in the past term {term}")
        if isinstance(message, Accepted | HeartbeatAnswer):
            log = replica.log
            if log.is_resetting and message.stored >= log.base > LOG_BEGIN:
                raise Violation(
                    "JU12", f"{name} acked {message.stored} before its reset was durable"
                )
            key = (name, term)
            self._acked_in[key] = max(self._acked_in.get(key, LOG_BEGIN), message.stored)
            if term == replica.raft.term:
                # An ack from an earlier term was delayed by a flush, and may be out of date.
                self._acked[name] = max(self._acked.get(name, LOG_BEGIN), message.stored)
        self.votes.on_sent(replica, to, message)
        if not getattr(message, "is_trial", False):
            self._terms[name] = max(term, self._terms.get(name, 0))

    def on_truncated(self, replica: Replica, end: Position) -> None:
        """Check a truncation, and forget the replica's acks beyond the new log end."""
        known = self._commits.get(replica.name, LOG_BEGIN)
        if end < known:
            raise Violation("JU11", f"{replica.name} truncated to {end}, but {known} is committed")
        self._acked[replica.name] = min(self._acked.get(replica.name, LOG_BEGIN), end)
        self.counts["cut"] += 1

    def on_opened(self, replica: Replica, damage: StorageError | None) -> None:
        """Check the state that the replica recovered from its disk."""
        name, log = replica.name, replica.log
        self._commits[name] = LOG_BEGIN
        self._seen_configurations.pop(name, None)
        self.votes.on_opened(replica)
        # A replica that crashed while discarding its log, or only the tail, finds no error when it
        # restarts. Its new incarnation shows the discard.
        before, self._incarnations[name] = self._incarnations.get(name, 0), replica.raft.state.life
        may_discard = name in self.damaged or self._must_assume_recovery(name)
        if damage is not None or (may_discard and replica.raft.state.life > before):
            # A blank replica has nothing to lose, and the durable mark of its discarded log may
            # reappear after a crash.
            if not may_discard and not self._has_nothing(name):
                raise Violation("JU7", f"{name} discarded an intact log: {damage}")
            self.counts["quarantine"] += 1
            self.damaged.discard(name)
            self._acked[name] = LOG_BEGIN
        (self._blank.add if log.is_blank else self._blank.discard)(name)
        if log.end < self._acked.get(name, LOG_BEGIN):
            raise Violation("JU4", f"{name} acked {self._acked[name]} but recovered only {log.end}")
        if replica.raft.term < self._terms.get(name, 0):
            raise Violation("JU8", f"{name} forgot its term")

    def on_event(self, replica: Replica) -> None:
        """Check the replica's state after an event."""
        raft, name = replica.raft, replica.name
        self._last_terms[name] = raft.view.last_term
        leads = raft.role is RoleName.LEADER
        if leads and self.leaders.get(raft.term) != name:
            self._elected(replica)
        known = self._commits.get(name, LOG_BEGIN)
        if raft.committed < known:
            raise Violation(
                "JU5", f"the commit position of {name} decreased from {known} to {raft.committed}"
            )
        if raft.committed > known:
            is_first = raft.committed > self.end
            entries = entries_between(replica, max(known, replica.log.base), raft.committed)
            self.on_commit(name, raft.term, entries, raft.committed)
            if is_first:
                self.rebuilds.on_commit(replica)
                if leads:
                    self._check_majority(replica)
            self._commits[name] = raft.committed
        self._check_configuration(replica)
        if leads and name not in raft.configuration.voters:
            self.votes.on_leader(replica)
        self.rebuilds.on_event(replica)
        log = replica.log
        if log.durable > log.written or log.written > log.end:
            places = f"{log.end}, written {log.written}, flushed {log.durable}"
            raise Violation("JU10", f"{name} ends at {places}")

    # -- checks

    def _check_majority(self, replica: Replica) -> None:
        """Check a new commit position against the acks that were really sent (JU9)."""
        raft, end = replica.raft, replica.raft.committed
        if replica.log.raft_log.term_before(end) != raft.term:
            raise Violation(
                "JU9", f"{replica.name} committed an entry of an earlier term by counting replicas"
            )
        voters = raft.configuration.voters
        told = [n for n in voters if self._acked_in.get((n, raft.term), LOG_BEGIN) >= end]
        if replica.name in voters and replica.log.durable >= end and replica.name not in told:
            told.append(replica.name)
        if 2 * len(told) <= len(voters):
            raise Violation(
                "JU9", f"{replica.name} committed {end}, which only {told} of {voters} have stored"
            )

    def _must_assume_recovery(self, name: str) -> bool:
        """Return True for a non-voter that is as many terms behind as after an unsafe recovery.

        A sole voter gets that far ahead of its learners if it crashes often, since it skips terms.
        The leader's term counts, since one append can raise the replica's and discard its log.
        """
        newest_term = max(self.leaders, default=0)
        is_far_behind = (
            newest_term - self._last_terms.get(name, newest_term) >= RECOVERY_TERM_JUMP // 2
        )
        return is_far_behind and name not in self.configuration_at(self.end).voters

    def _has_nothing(self, name: str) -> bool:
        """Return True if the replica was blank when last opened and has acked nothing since."""
        return name in self._blank and self._acked.get(name, LOG_BEGIN) == LOG_BEGIN

    def _check_configuration(self, replica: Replica) -> None:
        """Check that the replica uses the configuration that its log implies (JU6)."""
        log, current = replica.log, replica.raft.configuration
        key = (log.end, log.base, log.truncations, current)
        if self._seen_configurations.get(replica.name) == key:
            return
        if current != self._configuration_of(replica):
            raise Violation("JU6", f"{replica.name} uses a configuration that differs from its log")
        self.votes.on_configuration(replica)
        self._seen_configurations[replica.name] = key

    def _elected(self, replica: Replica) -> None:
        name, log = replica.name, replica.log
        needed = self.on_elected(name, replica.raft.term, log)
        self.counts["election"] += 1
        self.elections += 1
        if log.base > self.end:
            raise Violation("JU3", f"the log of {name} starts after the committed log ends")
        held = set(entries_between(replica, log.base, needed[-1].end)) if needed else set()
        for entry in needed:
            if entry.begin >= log.base and entry not in held:
                raise Violation("JU3", f"{name} leads without the entry at {entry.begin}")

    def _configuration_of(self, replica: Replica) -> Configuration:
        if replica.log.is_blank:
            return Configuration()
        told = replica.log.raft_log.last_of(EntryKind.CONFIGURATION)
        return Configuration.decode(told.body) if told else self.configuration_at(replica.log.base)

    def configuration_at(self, position: Position) -> Configuration:
        """Return the Raft configuration that applies at a committed position."""
        best = self.initial_configuration
        for log_entry in self.committed.values():
            if log_entry.kind is EntryKind.CONFIGURATION and log_entry.begin < position:
                best = Configuration.decode(log_entry.content)
        return best


def entries_between(replica: Replica, begin: Position, end: Position) -> Iterator[Entry]:
    """Yield a replica's entries from `begin` to `end`, which must be entry boundaries."""
    batches = _batches_between(replica, begin.offset, end.offset)
    return merge_entries(replica.log, begin, end, batches)


def _batches_between(
    replica: Replica, begin: Offset, end: Offset
) -> Iterator[tuple[Offset, bytes]]:
    """Yield the end offset and the bytes after the first 16 of each batch in the range."""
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
            raise Violation("JU2", f"{replica.name} committed {end}, which is inside a batch")
        for frame in frames:
            for at, header in iter_batches(frame):
                offset = Offset(offset + header.last_offset_delta + 1)
                if offset <= end:
                    yield offset, frame[at + 16 : at + header.size_bytes]
