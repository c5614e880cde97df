"""What must hold in a cluster after every event, whatever failed.

Owns the committed log of each partition as one who sees everything knows it, and what each
replica has said. Must not know how agreement is reached, nor clients (`history`).

Invariants judged:
    GO1 At most one leader in a term of a partition; at most one vote of a replica in it, which is
        durable before it is told; nobody speaks in an earlier term again.
    GO2 Committed logs agree, entry by entry; what is committed is durable on a majority of the
        voters at that moment, by the bytes of their disks. Not so of a topic that is being deleted,
        or was given up while it was made: some have put their directories aside by then.
    GO3 A leader holds every entry that was committed in an earlier term.
    GO4 The commit position of a replica never goes back while it lives, its log never ends below,
        and its log start is never above.

Source: Raft figure 3.
"""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import msgspec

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
    """One entry of a log: a batch (`kind` None) or an own entry."""

    end: Position
    term: int
    kind: EntryKind | None
    content: bytes


class Golden:
    """The committed log of one partition."""

    __slots__ = ("committed", "end", "leaders", "name", "seed", "terms")

    def __init__(self, name: str, seed: int) -> None:
        self.name = name
        self.seed = seed
        self.committed: dict[Position, Entry] = {}
        self.terms: dict[Position, int] = {}
        """In which term each entry was committed."""
        self.end = LOG_BEGIN
        self.leaders: dict[int, str] = {}


class _Seen(msgspec.Struct):
    """A replica as it was after the last event."""

    group: ReplicaGroup
    partition: Partition
    raft: Raft
    golden: Golden
    commit: Position
    term: int
    role: RoleName
    log_start: int


class Judge:
    """Of one run."""

    def __init__(
        self, disk_of: Callable[[str], SimulatedDisk | None], is_kept: Callable[[bytes], bool]
    ) -> None:
        """Nothing has happened yet.

        `disk_of`: the disk that has a data directory now; `is_kept`: whether a topic, named by its
        UUID, is to stay.
        """
        self._disk_of = disk_of
        self._is_kept = is_kept
        self._seen: dict[str, dict[Key, _Seen]] = {}
        self._votes: dict[tuple[str, Key, int], str] = {}
        self._asked: dict[tuple[str, Key, int], str] = {}
        """The data directory for which a broker asked for votes in a term: it may have another
        by the time an answer leaves."""
        self._spoken: dict[tuple[str, Key], int] = {}
        self.damaged: set[tuple[str, str]] = set()
        """Directories and partitions that were flushed and then damaged: they are believed."""
        self.view = DurableView()
        self.goldens: dict[Key, Golden] = {}
        self.counts: Counter[str] = Counter()

    # -- told by the world -------------------------------------------------------------------

    def on_ended(self, broker: BrokerProcess) -> None:
        """A life is over."""
        self._seen.pop(broker.place, None)
        self.view.forget()

    def on_event(self, broker: BrokerProcess) -> None:
        """Judge the replicas of a broker that has had an event."""
        assert broker.core is not None
        seen = self._seen.get(broker.place)
        if seen is None:
            seen = self._seen[broker.place] = {}
        groups = groups_of(broker.core)
        for key in [key for key in seen if key not in groups]:
            # It has left in this event, and may have committed and answered before.
            self._look(seen.pop(key))
        for key, group in groups.items():
            known = seen.get(key)
            if known is None or known.group is not group:
                known = seen[key] = self._meet(broker, key, group)
            self._look(known)

    def on_sent(self, broker: BrokerProcess, to: str, frames: list[Buffer]) -> None:
        """Judge what replicas of a broker say; `to` is the other's place."""
        if frames[0][:1] != REPLICA_MARK:
            return
        for addressed in decode(frames):
            self._heard(broker, to, addressed)

    # -- replicas ----------------------------------------------------------------------------

    def _meet(self, broker: BrokerProcess, key: Key, group: ReplicaGroup) -> _Seen:
        """A replica takes part from now on."""
        raft, partition = raft_of(group), partition_of(group)
        golden = self._golden(key, partition)
        spoken = self._spoken.get((broker.directory_id, key), 0)
        if raft.term < spoken:
            raise Broken("GO1", f"{_name(partition)} spoke in term {spoken}, has {raft.term}")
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
            raise Broken("GO4", f"{_name(partition)} ends at {log.end}, below its commit {commit}")
        if log.log_start != seen.log_start:
            if log.log_start < seen.log_start and not log.is_blank:
                raise Broken("GO4", f"the log start of {_name(partition)} went back")
            seen.log_start = log.log_start
            if raft.role is RoleName.LEADER and log.log_start > commit.offset:
                raise Broken("GO4", f"{_name(partition)} begins above its commit position")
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
        # Votes may come late: what a later term has committed meanwhile it cannot know.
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
            raise Broken("GO4", f"commit of {_name(partition)} went back to {commit}")
        golden, begin = seen.golden, max(seen.commit, partition.log.base)
        try:
            entries = entries_between(partition, seen.raft, begin, commit)
        except StorageError:
            # A flipped bit that the broker has not met yet: the other replicas are compared, and
            # what this one has committed is known once one of them has.
            self.counts[DAMAGE_MET] += 1
            return
        seen.commit = commit
        for position, entry in entries:
            known = golden.committed.get(position)
            if known is None:
                if position != golden.end:
                    raise Broken("GO2", f"{_name(partition)} commits {position}, not {golden.end}")
                self._check_durable(partition, seen, position, entry)
                golden.committed[position] = entry
                golden.terms[position] = seen.raft.term
                golden.end = entry.end
                self.counts["entry"] += 1
            elif known != entry:
                raise Broken("GO2", f"{_name(partition)} commits another entry at {position}")
        if commit > golden.end:
            raise Broken("GO2", f"{_name(partition)} commits {commit}, not {golden.end}")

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
                "GO2", f"{_name(partition)} commits {begin}, durable on {holders} of {len(voters)}"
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
        # What waited for the bulk link may leave late, as it may arrive late.
        is_late = isinstance(message, VoteAnswer) or addressed.payload
        if message.term < spoken and not is_late:
            raise Broken(
                "GO1", f"{broker.place} speaks in term {message.term} again, after {spoken}"
            )
        if message.term > spoken:
            self._spoken[place] = message.term

    def _vote(self, broker: BrokerProcess, key: Key, term: int, candidate: str) -> None:
        voter = broker.directory_id
        other = self._votes.setdefault((voter, key, term), candidate)
        assert broker.core is not None
        group = groups_of(broker.core).get(key)
        if group is None:
            return  # it was said in the turn in which the replica left; its files may be gone
        golden = self._golden(key, partition_of(group))
        if other != candidate:
            raise Broken("GO1", f"{voter} votes for {other} and {candidate} in term {term}")
        state = durable_state(broker.disk, golden.name)
        if state is None or state.term < term:
            raise Broken("GO1", f"{voter} votes in term {term} of {golden.name}, durable: {state}")
        if state.term == term and state.voted_for != candidate:
            raise Broken("GO1", f"{voter} votes for {candidate}, durable is {state}")


def entries_between(
    partition: Partition, raft: Raft, begin: Position, end: Position
) -> list[tuple[Position, Entry]]:
    """The entries of a replica's log from `begin` up to `end`, both edges of it, and their begins.

    Raises:
        Broken: they cannot be read.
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
    """A committed batch, whole again."""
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
    """End offset and content of each batch, from memory or from the disk."""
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
                raise Broken("GO2", f"{_name(partition)} cannot read {offset} up to {limit}")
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
