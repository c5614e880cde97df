"""Checks the Raft safety properties of a simulated cluster after every event.

The checker sees every replica and every message, and builds the committed log of each partition
from them. It enforces these rules, based on figure 3 of the Raft paper:

- GO1 to GO3: The rules of `committed_log`.
- GO1 also: A replica never goes back to an earlier term.
- GO2 also: When an entry commits, it is durable on the disks of a majority of the voters. Topics
  that are being deleted or rolled back are exempt, because some brokers have already removed their
  directories.
- GO4: A replica's commit position never decreases while the replica is open, and its log never ends
  before that position. The log start offset never decreases, and on a leader it never exceeds the
  commit position.

The batches of a replica that has been compacted are checked by `compaction_model` instead of GO2.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from ringlog.broker.peers.gossip import RAFT_FIRST_BYTE
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.raft_group import RaftGroup
from ringlog.replication.messages import Addressed, HeartbeatAnswer, Vote, VoteAnswer, decode
from ringlog.replication.raft import Raft
from ringlog.replication.state import RoleName
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import MAGIC, assign, iter_batches
from ringlog.storage.state.raft_log import ControlEntry, encode_entry
from ringlog.storage.types import Buffer, LeaderEpoch, Offset, Position
from ringlog.tools.simulator.cluster.broker_process import BrokerProcess
from ringlog.tools.simulator.cluster.checks.compaction_model import CheckedPart, CompactionModel
from ringlog.tools.simulator.cluster.checks.durable_view import (
    DurableView,
    durable_state,
    has_control_entry,
)
from ringlog.tools.simulator.cluster.introspection import (
    Key,
    groups_of,
    partition_of,
    raft_of,
    seed_of,
)
from ringlog.tools.simulator.committed_log import CommittedLog, Entry, merge_entries
from ringlog.tools.simulator.disk.files import SimulatedDisk
from ringlog.tools.simulator.violation import Violation

UNREADABLE_LOG = "damage met by the judge"
_SKIPPED_BYTES = 17
_CHUNK_BYTES = 1 << 16


class CommittedPartition(CommittedLog):
    """The committed log of one partition, with its checksum seed."""

    def __init__(self, name: str, seed: int) -> None:
        super().__init__(name, "GO")
        self.seed = seed
        self.compaction: CompactionModel | None = None
        """The committed records, if the topic is compacted."""


@dataclass(slots=True)
class _ReplicaSnapshot:
    """The state of a replica after the previous event."""

    group: RaftGroup
    partition: Partition
    raft: Raft
    committed_log: CommittedPartition
    commit: Position
    term: int
    role: RoleName
    log_start: int
    rewrites: int = 0
    checked: CheckedPart = field(default_factory=CheckedPart)


class ClusterChecker:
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
        self._replicas: dict[str, dict[Key, _ReplicaSnapshot]] = {}
        self._candidates: dict[tuple[str, Key, int], str] = {}
        """The data directory that requested votes, by (broker, partition, term).

        The broker's disk may have been wiped by the time a vote is granted.
        """
        self._highest_sent_terms: dict[tuple[str, Key], int] = {}
        self._terms_to_peers: dict[tuple[str, Key, str], int] = {}
        self.damaged: set[tuple[str, str]] = set()
        """The corrupted (directory id, partition) pairs. Their entries are assumed durable."""
        self.models_compaction = True
        self.view = DurableView()
        self.committed_logs: dict[Key, CommittedPartition] = {}
        self.counts: Counter[str] = Counter()
        self._asleep: set[tuple[str, Key]] = set()

    # -- broker events -----------------------------------------------------------------------

    def on_exit(self, broker: BrokerProcess) -> None:
        """Forget the in-memory state of a broker that has exited."""
        self._replicas.pop(broker.name, None)
        self.view.clear_cache()

    def on_event(self, broker: BrokerProcess) -> None:
        """Check all replicas of a broker after it has processed an event."""
        assert broker.core is not None
        seen = self._replicas.get(broker.name)
        if seen is None:
            seen = self._replicas[broker.name] = {}
        groups = groups_of(broker.core)
        for key in [key for key in seen if key not in groups]:
            # The replica closed during this event, but may have committed entries first.
            self._check_replica(seen.pop(key))
        for key, group in groups.items():
            known = seen.get(key)
            if known is None or known.group is not group:
                known = seen[key] = self._track(broker, key, group)
            self._check_replica(known)

    def on_sent(self, broker: BrokerProcess, to: str, frames: list[Buffer]) -> None:
        """Check the Raft messages that a broker sends to the broker named `to`."""
        if frames[0][:1] != RAFT_FIRST_BYTE:
            return
        for addressed in decode(frames):
            self._check_message(broker, to, addressed)

    # -- replicas ----------------------------------------------------------------------------

    def _track(self, broker: BrokerProcess, key: Key, group: RaftGroup) -> _ReplicaSnapshot:
        """Start tracking a newly opened replica, and check that it has kept its term."""
        raft, partition = raft_of(group), partition_of(group)
        committed_log = self._committed_log(key, partition)
        highest_term = self._highest_sent_terms.get((broker.directory_id, key), 0)
        if raft.term < highest_term:
            raise Violation(
                "GO1",
                f"{_name(partition)} sent messages in term {highest_term} but reopened in term "
                f"{raft.term}",
            )
        log = partition.log
        return _ReplicaSnapshot(
            group,
            partition,
            raft,
            committed_log,
            log.base,
            raft.term,
            RoleName.FOLLOWER,
            log.log_start,
        )

    def _committed_log(self, key: Key, partition: Partition) -> CommittedPartition:
        committed_log = self.committed_logs.get(key)
        if committed_log is None:
            committed_log = self.committed_logs[key] = CommittedPartition(
                str(partition.key), seed_of(partition)
            )
            if partition.settings.is_compacted and self.models_compaction:
                committed_log.compaction = CompactionModel()
        return committed_log

    def _check_compaction(self, seen: _ReplicaSnapshot) -> None:
        log, model = seen.partition.log, seen.committed_log.compaction
        if model is None:
            return
        model.target = max(model.target, log.compaction.target)
        if log.rewrites != seen.rewrites:
            seen.rewrites = log.rewrites
            model.check(seen.partition, seen.checked)
            self.counts["segment rewrite"] += 1

    def _check_replica(self, seen: _ReplicaSnapshot) -> None:
        raft, partition = seen.raft, seen.partition
        commit = raft.committed
        if commit is not seen.commit and commit != seen.commit:
            self._on_commit(partition, seen, commit)
        log = partition.log
        if log.end < commit:
            raise Violation(
                "GO4", f"{_name(partition)} ends at {log.end}, before its commit position {commit}"
            )
        self._check_compaction(seen)
        if log.log_start != seen.log_start:
            if log.log_start < seen.log_start and not log.is_blank:
                raise Violation("GO4", f"the log start offset of {_name(partition)} decreased")
            seen.log_start = log.log_start
            if raft.role is RoleName.LEADER and log.log_start > commit.offset:
                raise Violation("GO4", f"{_name(partition)} starts after its commit position")
        if raft.role is not seen.role or raft.term != seen.term:
            if raft.term < seen.term:
                raise Violation("GO1", f"{_name(partition)} went back to term {raft.term}")
            seen.role, seen.term = raft.role, raft.term
            if seen.role is RoleName.LEADER:
                seen.committed_log.on_elected(raft.me, raft.term, log)
                self.counts["election"] += 1

    def _on_commit(self, partition: Partition, seen: _ReplicaSnapshot, commit: Position) -> None:
        if commit < seen.commit:
            raise Violation(
                "GO4", f"the commit position of {_name(partition)} decreased to {commit}"
            )
        committed_log, log, raft = seen.committed_log, partition.log, seen.raft
        begin = max(seen.commit, log.base)
        try:
            batches = _batches(partition, raft, begin.offset, commit.offset)
        except StorageError:
            # The log has a flipped bit that the broker has not noticed yet. Skip this replica. The
            # checker learns the entries when another replica commits them.
            self.counts[UNREADABLE_LOG] += 1
            return
        seen.commit = commit
        entries = [
            entry
            for entry in merge_entries(log, begin, commit, batches)
            if not (entry.kind is None and log.has_gaps and entry.begin < committed_log.end)
        ]
        for entry in committed_log.on_commit(raft.me, raft.term, entries, commit):
            self._check_durable(partition, seen, entry)
            self.counts["entry"] += 1
            if entry.kind is None and committed_log.compaction is not None:
                committed_log.compaction.add(batch_of(entry))

    def _check_durable(self, partition: Partition, seen: _ReplicaSnapshot, entry: Entry) -> None:
        begin = entry.begin
        voters = seen.raft.configuration.voters
        holders = 0
        record = b""
        if entry.kind is not None:
            own = ControlEntry(begin.own, begin.offset, entry.term, entry.kind, entry.content)  # type: ignore[arg-type]  # a term
            record = encode_entry(own, seed=seen.committed_log.seed)
        for voter in voters:
            disk = self._disk_of(voter)
            if disk is None:
                continue
            name = seen.committed_log.name
            if (voter, name) in self.damaged:
                holders += 1
            elif record:
                holders += has_control_entry(disk, name, record)
            else:
                holders += self.view.has_batch(disk, name, begin.offset, entry.content)
        if 2 * holders <= len(voters) and self._is_kept(partition.topic_uuid):
            raise Violation(
                "GO2",
                f"{_name(partition)} committed {begin}, which is durable on only "
                f"{holders} of {len(voters)} voters",
            )

    # -- messages ----------------------------------------------------------------------------

    def _check_message(self, broker: BrokerProcess, to: str, addressed: Addressed) -> None:
        message = addressed.message
        key = (addressed.topic_uuid, addressed.partition)
        place = (broker.directory_id, key)
        if isinstance(message, HeartbeatAnswer) and message.is_asleep != (place in self._asleep):
            self._asleep ^= {place}
            self.counts["sleep" if message.is_asleep else "wake"] += 1
        if isinstance(message, Vote | VoteAnswer):
            if message.is_trial:
                return
            if isinstance(message, Vote):
                self._candidates[broker.name, key, message.term] = broker.directory_id
                self._check_vote(broker, key, message.term, broker.directory_id)
            elif message.granted:
                self._check_vote(broker, key, message.term, self._candidates[to, key, message.term])
            else:
                return
        # Each peer has a queue of its own. Vote responses and messages queued for the bulk
        # connection may be sent late.
        highest_term = self._terms_to_peers.get((*place, to), 0)
        is_late = isinstance(message, VoteAnswer) or addressed.payload
        if message.term < highest_term and not is_late:
            raise Violation(
                "GO1",
                f"{broker.name} sent a message in term {message.term} after term {highest_term}",
            )
        if message.term > highest_term:
            self._terms_to_peers[*place, to] = message.term
            self._highest_sent_terms[place] = max(
                message.term, self._highest_sent_terms.get(place, 0)
            )

    def _check_vote(self, broker: BrokerProcess, key: Key, term: int, candidate: str) -> None:
        assert broker.core is not None
        group = groups_of(broker.core).get(key)
        if group is None:
            return  # the replica closed during this event, and its files may be gone
        committed_log = self._committed_log(key, partition_of(group))
        state = durable_state(broker.disk, committed_log.name)
        committed_log.on_vote(broker.directory_id, term, candidate, state)


def batch_of(entry: Entry) -> bytes:
    """Rebuild the complete record batch from a committed entry."""
    size_bytes = _SKIPPED_BYTES + len(entry.content)
    head = assign(entry.begin.offset, LeaderEpoch(entry.term), size_bytes)
    return head + MAGIC.to_bytes() + entry.content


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
                raise Violation(
                    "GO2", f"{_name(partition)} cannot read offsets {offset} to {limit}"
                )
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
