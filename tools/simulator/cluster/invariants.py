"""Checks the Raft safety properties of a simulated cluster after every event.

The checker sees every replica and every message, and builds the committed log of each partition
from them. It enforces these rules, based on figure 3 of the Raft paper:

- GO1: A term has at most one leader. A replica votes at most once per term, and the vote is durable
  before it is sent. A replica never goes back to an earlier term.
- GO2: All replicas commit the same entries. When an entry commits, it is durable on the disks of a
  majority of the voters. Topics that are being deleted or rolled back are exempt from the majority
  rule, because some brokers have already removed their directories.
- GO3: A leader has every entry that was committed in an earlier term.
- GO4: A replica's commit position never decreases while the replica is open, and its log never ends
  before that position. The log start offset never decreases, and on a leader it never exceeds the
  commit position.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from ringlog.broker.peers.gossip import REPLICA_MARK
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.raft_group import ReplicaGroup
from ringlog.replication.messages import Addressed, Vote, VoteAnswer, decode
from ringlog.replication.raft import Raft
from ringlog.replication.state import RoleName
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import MAGIC, assign, iter_batches
from ringlog.storage.state.raft_log import EntryKind, OwnEntry, encode_entry
from ringlog.storage.types import LOG_BEGIN, Buffer, LeaderEpoch, Offset, Position
from ringlog.tools.simulator.cluster.broker_process import BrokerProcess
from ringlog.tools.simulator.cluster.durable_view import DurableView, durable_state, holds_own
from ringlog.tools.simulator.cluster.introspection import (
    Key,
    groups_of,
    partition_of,
    raft_of,
    seed_of,
)
from ringlog.tools.simulator.disk.files import SimulatedDisk
from ringlog.tools.simulator.raft.violation import Broken

DAMAGE_MET = "damage met by the judge"
_SKIPPED_BYTES = 17
_CHUNK_BYTES = 1 << 16


class Entry(NamedTuple):
    """A log entry: a record batch if `kind` is None, otherwise a Raft control entry."""

    end: Position
    term: int
    kind: EntryKind | None
    content: bytes


class Golden:
    """The reference copy of one partition's committed log."""

    __slots__ = ("committed", "end", "leaders", "name", "seed", "terms")

    def __init__(self, name: str, seed: int) -> None:
        self.name = name
        self.seed = seed
        self.committed: dict[Position, Entry] = {}
        self.terms: dict[Position, int] = {}
        """The term in which each entry was committed."""
        self.end = LOG_BEGIN
        self.leaders: dict[int, str] = {}


@dataclass(slots=True)
class _Seen:
    """The state of a replica after the previous event."""

    group: ReplicaGroup
    partition: Partition
    raft: Raft
    golden: Golden
    commit: Position
    term: int
    role: RoleName
    log_start: int


class Judge:
    """Checks the replicas of all brokers in one run."""

    def __init__(
        self, disk_of: Callable[[str], SimulatedDisk | None], is_kept: Callable[[bytes], bool]
    ) -> None:
        """Create a checker.

        Args:
            disk_of: Returns the disk that holds the data directory with a given id.
            is_kept: Returns True if the topic with a given UUID exists and is not being deleted.
        """
        self._disk_of = disk_of
        self._is_kept = is_kept
        self._seen: dict[str, dict[Key, _Seen]] = {}
        self._votes: dict[tuple[str, Key, int], str] = {}
        self._asked: dict[tuple[str, Key, int], str] = {}
        """The data directory that requested votes, by (broker, partition, term).

        The broker's disk may have been wiped by the time a vote is granted.
        """
        self._spoken: dict[tuple[str, Key], int] = {}
        self.damaged: set[tuple[str, str]] = set()
        """The corrupted (directory id, partition) pairs. Their entries are assumed durable."""
        self.view = DurableView()
        self.goldens: dict[Key, Golden] = {}
        self.counts: Counter[str] = Counter()

    # -- broker events -----------------------------------------------------------------------

    def on_ended(self, broker: BrokerProcess) -> None:
        """Forget the in-memory state of a broker that has exited."""
        self._seen.pop(broker.place, None)
        self.view.forget()

    def on_event(self, broker: BrokerProcess) -> None:
        """Check all replicas of a broker after it has processed an event."""
        assert broker.core is not None
        seen = self._seen.get(broker.place)
        if seen is None:
            seen = self._seen[broker.place] = {}
        groups = groups_of(broker.core)
        for key in [key for key in seen if key not in groups]:
            # The replica closed during this event, but may have committed entries first.
            self._look(seen.pop(key))
        for key, group in groups.items():
            known = seen.get(key)
            if known is None or known.group is not group:
                known = seen[key] = self._meet(broker, key, group)
            self._look(known)

    def on_sent(self, broker: BrokerProcess, to: str, frames: list[Buffer]) -> None:
        """Check the Raft messages that a broker sends to the broker named `to`."""
        if frames[0][:1] != REPLICA_MARK:
            return
        for addressed in decode(frames):
            self._heard(broker, to, addressed)

    # -- replicas ----------------------------------------------------------------------------

    def _meet(self, broker: BrokerProcess, key: Key, group: ReplicaGroup) -> _Seen:
        """Start tracking a newly opened replica, and check that it has kept its term."""
        raft, partition = raft_of(group), partition_of(group)
        golden = self._golden(key, partition)
        spoken = self._spoken.get((broker.directory_id, key), 0)
        if raft.term < spoken:
            raise Broken(
                "GO1",
                f"{_name(partition)} sent messages in term {spoken} but reopened in term "
                f"{raft.term}",
            )
        log = partition.log
        return _Seen(
            group, partition, raft, golden, log.base, raft.term, RoleName.FOLLOWER, log.log_start
        )

    def _golden(self, key: Key, partition: Partition) -> Golden:
        golden = self.goldens.get(key)
        if golden is None:
            golden = self.goldens[key] = Golden(str(partition.key), seed_of(partition))
        return golden

    def _look(self, seen: _Seen) -> None:
        raft, partition = seen.raft, seen.partition
        commit = raft.committed
        if commit is not seen.commit and commit != seen.commit:
            self._on_commit(partition, seen, commit)
        log = partition.log
        if log.end < commit:
            raise Broken(
                "GO4", f"{_name(partition)} ends at {log.end}, before its commit position {commit}"
            )
        if log.log_start != seen.log_start:
            if log.log_start < seen.log_start and not log.is_blank:
                raise Broken("GO4", f"the log start offset of {_name(partition)} decreased")
            seen.log_start = log.log_start
            if raft.role is RoleName.LEADER and log.log_start > commit.offset:
                raise Broken("GO4", f"{_name(partition)} starts after its commit position")
        if raft.role is not seen.role or raft.term != seen.term:
            if raft.term < seen.term:
                raise Broken("GO1", f"{_name(partition)} went back to term {raft.term}")
            seen.role, seen.term = raft.role, raft.term
            if seen.role is RoleName.LEADER:
                self._on_elected(partition, seen)

    def _on_elected(self, partition: Partition, seen: _Seen) -> None:
        golden, raft, log = seen.golden, seen.raft, partition.log
        other = golden.leaders.setdefault(raft.term, raft.me)
        if other != raft.me:
            raise Broken(
                "GO1", f"{other} and {raft.me} both lead {golden.name} in term {raft.term}"
            )
        self.counts["election"] += 1
        # Votes may arrive late, so the leader need not have entries committed in later terms.
        needed = [begin for begin, term in golden.terms.items() if term < raft.term]
        if not needed:
            return
        last = max(needed)
        entry = golden.committed[last]
        if entry.end <= log.base:
            return
        holds = log.raft_log.holds(entry.end, log.end)
        if not holds or log.raft_log.term_before(entry.end) != entry.term:
            raise Broken("GO3", f"{raft.me} leads {golden.name} without the entry at {last}")

    def _on_commit(self, partition: Partition, seen: _Seen, commit: Position) -> None:
        if commit < seen.commit:
            raise Broken("GO4", f"the commit position of {_name(partition)} decreased to {commit}")
        golden, begin = seen.golden, max(seen.commit, partition.log.base)
        try:
            entries = entries_between(partition, seen.raft, begin, commit)
        except StorageError:
            # The log has a flipped bit that the broker has not noticed yet. Skip this replica. The
            # checker learns the entries when another replica commits them.
            self.counts[DAMAGE_MET] += 1
            return
        seen.commit = commit
        for position, entry in entries:
            known = golden.committed.get(position)
            if known is None:
                if position != golden.end:
                    raise Broken(
                        "GO2",
                        f"{_name(partition)} committed {position}, but the committed log "
                        f"ends at {golden.end}",
                    )
                self._check_durable(partition, seen, position, entry)
                golden.committed[position] = entry
                golden.terms[position] = seen.raft.term
                golden.end = entry.end
                self.counts["entry"] += 1
            elif known != entry:
                raise Broken(
                    "GO2", f"{_name(partition)} committed a conflicting entry at {position}"
                )
        if commit > golden.end:
            raise Broken(
                "GO2",
                f"{_name(partition)} committed {commit}, but the committed log ends at "
                f"{golden.end}",
            )

    def _check_durable(
        self, partition: Partition, seen: _Seen, begin: Position, entry: Entry
    ) -> None:
        voters = seen.raft.configuration.voters
        holders = 0
        record = b""
        if entry.kind is not None:
            own = OwnEntry(begin.own, begin.offset, entry.term, entry.kind, entry.content)  # type: ignore[arg-type]  # a term
            record = encode_entry(own, seed=seen.golden.seed)
        for voter in voters:
            disk = self._disk_of(voter)
            if disk is None:
                continue
            name = seen.golden.name
            if (voter, name) in self.damaged:
                holders += 1
            elif record:
                holders += holds_own(disk, name, record)
            else:
                holders += self.view.holds_batch(disk, name, begin.offset, entry.content)
        if 2 * holders <= len(voters) and self._is_kept(partition.topic_uuid):
            raise Broken(
                "GO2",
                f"{_name(partition)} committed {begin}, which is durable on only "
                f"{holders} of {len(voters)} voters",
            )

    # -- messages ----------------------------------------------------------------------------

    def _heard(self, broker: BrokerProcess, to: str, addressed: Addressed) -> None:
        message = addressed.message
        key = (addressed.topic_uuid, addressed.partition)
        place = (broker.directory_id, key)
        if isinstance(message, Vote | VoteAnswer):
            if message.is_trial:
                return
            if isinstance(message, Vote):
                self._asked[broker.place, key, message.term] = broker.directory_id
                self._vote(broker, key, message.term, broker.directory_id)
            elif message.granted:
                self._vote(broker, key, message.term, self._asked[to, key, message.term])
            else:
                return
        spoken = self._spoken.get(place, 0)
        # Vote responses and messages queued for the bulk connection may be sent late.
        is_late = isinstance(message, VoteAnswer) or addressed.payload
        if message.term < spoken and not is_late:
            raise Broken(
                "GO1", f"{broker.place} sent a message in term {message.term} after term {spoken}"
            )
        if message.term > spoken:
            self._spoken[place] = message.term

    def _vote(self, broker: BrokerProcess, key: Key, term: int, candidate: str) -> None:
        voter = broker.directory_id
        other = self._votes.setdefault((voter, key, term), candidate)
        assert broker.core is not None
        group = groups_of(broker.core).get(key)
        if group is None:
            return  # the replica closed during this event, and its files may be gone
        golden = self._golden(key, partition_of(group))
        if other != candidate:
            raise Broken("GO1", f"{voter} voted for both {other} and {candidate} in term {term}")
        state = durable_state(broker.disk, golden.name)
        if state is None or state.term < term:
            raise Broken(
                "GO1",
                f"{voter} voted in term {term} of {golden.name}, but its durable state is {state}",
            )
        if state.term == term and state.voted_for != candidate:
            raise Broken("GO1", f"{voter} voted for {candidate}, but its durable state is {state}")


def entries_between(
    partition: Partition, raft: Raft, begin: Position, end: Position
) -> list[tuple[Position, Entry]]:
    """Return a replica's entries from `begin` to `end`, each with its start position.

    Both positions must be entry boundaries.

    Raises:
        Violation: The entries cannot be read.
    """
    log = partition.log
    own = [e for e in log.raft_log.entries if begin.own <= e.n < end.own]
    found: list[tuple[Position, Entry]] = []
    position, place = begin, 0
    for offset, content in _batches(partition, raft, begin.offset, end.offset):
        while place < len(own) and own[place].offset == position.offset:
            position = _add_own(found, position, own[place])
            place += 1
        after = Position(offset, position.own)
        term = log.raft_log.epoch_at(position.offset)
        found.append((position, Entry(after, term, None, content)))
        position = after
    for entry in own[place:]:
        position = _add_own(found, position, entry)
    return found


def batch_of(begin: Position, entry: Entry) -> bytes:
    """Rebuild the complete record batch from a committed entry."""
    size_bytes = _SKIPPED_BYTES + len(entry.content)
    head = assign(begin.offset, LeaderEpoch(entry.term), size_bytes)
    return head + MAGIC.to_bytes() + entry.content


def _add_own(found: list[tuple[Position, Entry]], position: Position, entry: OwnEntry) -> Position:
    after = Position(entry.offset, entry.n + 1)
    found.append((position, Entry(after, entry.term, entry.kind, entry.body)))
    return after


def _batches(
    partition: Partition, raft: Raft, begin: Offset, end: Offset
) -> list[tuple[Offset, bytes]]:
    """Return the end offset and content of each batch, read from memory or from disk."""
    log, offset = partition.log, begin
    found: list[tuple[Offset, bytes]] = []
    while offset < end:
        piece = raft.view.slice(log.raft_log.highest_at(offset), 1 << 30)
        if piece is not None:
            frames: list[Buffer] = list(piece.batches)
        else:
            limit = min(end, log.written.offset)
            result = log.read(offset, _CHUNK_BYTES, end=limit, from_base=True)
            if result is None or not result.data:
                raise Broken("GO2", f"{_name(partition)} cannot read offsets {offset} to {limit}")
            frames = [result.data]
        for frame in frames:
            for at, header in iter_batches(frame):
                offset = Offset(offset + header.last_offset_delta + 1)
                if offset <= end:
                    content = bytes(frame[at + _SKIPPED_BYTES : at + header.size_bytes])
                    found.append((offset, content))
    return found


def _name(partition: Partition) -> str:
    return f"{partition.group.me} {partition.key}"
