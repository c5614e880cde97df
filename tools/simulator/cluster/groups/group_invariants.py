"""Checks consumer groups after every event, and accounts for every record at the end.

The checker feeds the committed entries of `__groups` into one reference model per group (see
`group_model`) and records what the members did. It reports these violations:

- GR7: A snapshot, or a coordinator whose log is fully committed, differs from the model.
- GR8: A member received a committed offset that the group log never contained.
- GR9: At the end, a record is unaccounted for. Each record must have been acked since the last
  offset reset that covers it, dead-lettered, or removed by retention or compaction. The
  dead-letter topic must contain exactly one copy for each time that a record was dead-lettered,
  with the original key, value and headers, and nothing else.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from ringlog.broker.groups.dead_letters.batch import PREFIX
from ringlog.broker.groups.loader import BEGIN, END, PART, Entry, read_entries
from ringlog.broker.groups.state.commands import Command
from ringlog.broker.groups.state.group import Group, Groups
from ringlog.client.protocol.groups import GROUPS_TOPIC, Acquired
from ringlog.registry.model import TopicInfo
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import Record, decode_records
from ringlog.storage.types import LOG_BEGIN, Position
from ringlog.tools.simulator.cluster.broker_process import BrokerProcess
from ringlog.tools.simulator.cluster.checks.invariants import CommittedPartition, batch_of
from ringlog.tools.simulator.cluster.groups.group_model import (
    GroupModel,
    Key,
    PartitionModel,
    deletes_group,
    settings_of,
    to_ranges,
)
from ringlog.tools.simulator.cluster.introspection import coordinators_of
from ringlog.tools.simulator.violation import Violation


class ClusterView(Protocol):
    """The cluster state that the group checker reads."""

    @property
    def topics(self) -> Mapping[str, TopicInfo]:
        """All topics by name."""

    def committed_log_at(self, key: Key) -> CommittedPartition | None:
        """Return the committed log of a partition, or None if it has no replica yet."""

    def log_start_at(self, key: Key) -> int:
        """Return the highest log start offset that the partition has ever committed."""


class GroupChecker:
    """Checks the consumer groups of one run. Implements `group_model.MemberHistory`."""

    def __init__(self, place: ClusterView) -> None:
        self._cluster = place
        self.models: dict[str, GroupModel] = {}
        self.counts: Counter[str] = Counter()
        self._topic_uuid = b""
        self._read_to: dict[int, Position] = {}
        self._compared: dict[tuple[str, int], Position] = {}
        self._parts: dict[int, list[Entry] | None] = {}
        self._acked: dict[tuple[Key, int], set[str]] = defaultdict(set)
        self._rejected: dict[tuple[Key, int], set[str]] = defaultdict(set)
        self._failed: dict[tuple[Key, int], set[str]] = defaultdict(set)
        self._returned: dict[tuple[Key, int], set[str]] = defaultdict(set)
        self._unsent: dict[tuple[Key, int], set[str]] = defaultdict(set)

    def note_unsent(self, member_id: str, leases: Iterable[Acquired]) -> None:
        """Record that the response with these leases could not be sent."""
        for one in leases:
            self.counts["unsent leases"] += 1
            for offset in range(one.start, one.end):
                self._unsent[(one.topic_uuid, one.partition), offset].add(member_id)

    # -- reports from members ----------------------------------------------------------------

    def note_acked(self, key: Key, offset: int, member_id: str) -> None:
        """Record that a member acked an in-flight record."""
        self._acked[key, offset].add(member_id)

    def note_rejected(self, key: Key, offset: int, member_id: str) -> None:
        """Record that a member rejected a record."""
        self._rejected[key, offset].add(member_id)

    def note_failed(self, key: Key, offset: int, member_id: str) -> None:
        """Record that a member nacked a record or let its ack timeout expire."""
        self._failed[key, offset].add(member_id)

    def note_returned(self, key: Key, offset: int, member_id: str) -> None:
        """Record that a member returned a record because another in the poll took too long."""
        self._returned[key, offset].add(member_id)

    def check_committed_offset(self, group_id: str, key: Key, committed: int) -> None:
        """Check a committed offset that a member received from the coordinator (GR8)."""
        model = self.models.get(group_id)
        state = model.partition(key) if model is not None else PartitionModel()
        current = max(state.committed, state.highest)
        if committed > current:
            raise Violation(
                "GR8",
                f"group {group_id} reported committed offset {committed} for partition "
                f"{key[1]}, but its log only reached {current}",
            )

    # -- queries from the group models -------------------------------------------------------

    def acked(self, key: Key, offset: int) -> set[str]:
        """Return the ids of the members that acked the record."""
        return self._acked.get((key, offset), set())

    def rejected(self, key: Key, offset: int) -> set[str]:
        """Return the ids of the members that rejected the record."""
        return self._rejected.get((key, offset), set())

    def failed(self, key: Key, offset: int) -> set[str]:
        """Return the ids of the members that nacked the record or let it time out."""
        return self._failed.get((key, offset), set())

    def returned(self, key: Key, offset: int) -> set[str]:
        """Return the ids of the members that returned the record unprocessed, or never got it."""
        return self._returned.get((key, offset), set()) | self._unsent.get((key, offset), set())

    def on_reset(self, key: Key, offset: int) -> None:
        """Forget all acknowledgements from `offset` on, after an offset reset."""
        for members_by_record in (self._acked, self._rejected, self._failed, self._returned):
            for place in [one for one in members_by_record if one[0] == key and one[1] >= offset]:
                del members_by_record[place]

    def log_start(self, key: Key) -> int:
        """Return the highest log start offset that the partition has ever committed."""
        return self._cluster.log_start_at(key)

    def may_be_compacted(self, key: Key, offset: int) -> bool:
        """Return True if compaction may have removed the record from a replica."""
        committed_log = self._cluster.committed_log_at(key)
        model = None if committed_log is None else committed_log.compaction
        return model is not None and offset < model.target and model.is_removable(offset)

    # -- broker events -----------------------------------------------------------------------

    def on_event(self, broker: BrokerProcess) -> None:
        """Apply newly committed commands to the models and check the broker's coordinators."""
        topic = self._cluster.topics.get(GROUPS_TOPIC)
        if topic is None:
            return
        if topic.topic_uuid != self._topic_uuid:
            # An earlier attempt to create the topic, if any, was rolled back.
            assert not self.models, "the groups topic was replaced while groups existed"
            self._topic_uuid = topic.topic_uuid
            self._read_to.clear()
        for number in range(len(topic.partitions)):
            committed_log = self._cluster.committed_log_at((topic.topic_uuid, number))
            if committed_log is not None and committed_log.end != self._read_to.get(
                number, LOG_BEGIN
            ):
                self._follow(number, committed_log)
        assert broker.core is not None
        for number, (end, groups) in coordinators_of(broker.core).items():
            read_to = self._read_to.get(number)
            if end == read_to and self._compared.get((broker.name, number)) != end:
                self._compared[broker.name, number] = end
                self._compare(f"coordinator {broker.name}", groups, number)

    def on_exit(self, broker: BrokerProcess) -> None:
        """Forget a dead broker's comparisons, so that they are repeated after its restart."""
        self._compared = {k: end for k, end in self._compared.items() if k[0] != broker.name}

    # -- the group log -----------------------------------------------------------------------

    def _follow(self, number: int, committed_log: CommittedPartition) -> None:
        position = self._read_to.get(number, LOG_BEGIN)
        while position != committed_log.end:
            entry = committed_log.committed[position]
            if entry.kind is None:
                batch = batch_of(entry)
                for at, header in iter_batches(batch):
                    for record in read_entries(batch, at, header, 0):
                        self._read(number, record)
            position = entry.end
        self._read_to[number] = position

    def _read(self, number: int, entry: Entry) -> None:
        parts = self._parts.get(number)
        if entry.mark == BEGIN:
            self._parts[number] = []
        elif entry.mark == PART:
            if parts is not None:
                parts.append(entry)
        elif entry.mark == END:
            if parts is not None:
                self._compare("a snapshot", _restore_snapshot(parts), number)
                self.counts["group snapshots"] += 1
            self._parts[number] = None
        else:
            self._parts[number] = None
            self._apply(entry.group_id, entry.commands, number)

    def _apply(self, group_id: str, commands: Sequence[Command], number: int) -> None:
        model = self.models.get(group_id)
        if model is None:
            settings = settings_of(commands)
            if settings is None:
                raise Violation("GR7", f"group {group_id} has commands but was never created")
            model = self.models[group_id] = GroupModel(group_id, settings, self, number)
            commands = commands[1:]
        if any(deletes_group(command) for command in commands):
            del self.models[group_id]
            return
        for command in commands:
            self.counts[type(command).__name__] += 1
        model.apply(commands)

    def _compare(self, source: str, groups: Groups, number: int) -> None:
        self.counts["group states compared"] += 1
        wanted = {name for name, model in self.models.items() if model.number == number}
        if set(groups) != wanted:
            raise Violation("GR7", f"{source} has groups {list(groups)}, expected {sorted(wanted)}")
        for group_id in groups:
            group = groups.get(group_id)
            assert group is not None
            for name, has, should in _differences(group, self.models[group_id]):
                if has != should:
                    raise Violation(
                        "GR7", f"{source}, group {group_id}: {name} is {has}, expected {should}"
                    )

    # -- final accounting --------------------------------------------------------------------

    def check_final_state(self, group_id: str, topics: Iterable[str]) -> None:
        """Check that every record of the topics is accounted for (GR9)."""
        model = self.models[group_id]
        for name in topics:
            topic = self._cluster.topics[name]
            dead_letters = self._cluster.topics.get(f"{name}.{group_id}.dlq")
            for number in range(len(topic.partitions)):
                key = (topic.topic_uuid, number)
                copies = self._dead_letters(dead_letters, number)
                self._check_partition(model, key, self._records(key), copies)

    def _dead_letters(self, topic: TopicInfo | None, number: int) -> list[Record]:
        return [] if topic is None else list(self._records((topic.topic_uuid, number)).values())

    def _check_partition(
        self, model: GroupModel, key: Key, records: Mapping[int, Record], copies: Sequence[Record]
    ) -> None:
        state = model.partition(key)
        found: Counter[int] = Counter()
        for copy in copies:
            headers = dict(copy.headers)
            offset = int(headers[f"{PREFIX}offset"] or b"-1")
            record = records.get(offset)
            # A record may be removed while it is being copied. It then counts as lost.
            is_due = found[offset] < state.dead_lettered[offset] + (offset in state.lost)
            if record is None or not is_due:
                raise model.violation(
                    "GR9", f"unexpected or duplicate dead letter for {key[1]}@{offset}: {record}"
                )
            found[offset] += 1
            same = (copy.key, copy.value) == (record.key, record.value)
            if not same or list(copy.headers[: len(record.headers)]) != list(record.headers):
                raise model.violation(
                    "GR9", f"dead letter {copy} differs from its original {record}"
                )
        self.counts["gaps passed"] += len(state.compacted)
        self.counts["dead letters"] += found.total()
        if not found >= state.dead_lettered:
            raise model.violation("GR9", f"dead letters are missing: {state.dead_lettered - found}")
        start = self._cluster.log_start_at(key)
        for offset in records:
            is_accounted_for = (
                self.acked(key, offset) or offset in found or offset in state.compacted
            )
            is_accounted_for = is_accounted_for or offset in state.lost or offset in state.skipped
            dropped = not model.settings.dead_letters and self.rejected(key, offset)
            if offset >= start and not (is_accounted_for or dropped):
                raise model.violation("GR9", f"record {key[1]}@{offset} was never acked")
            self.counts["group records"] += 1

    def _records(self, key: Key) -> dict[int, Record]:
        committed_log = self._cluster.committed_log_at(key)
        found: dict[int, Record] = {}
        for entry in committed_log.committed.values() if committed_log is not None else ():
            if entry.kind is None:
                for record in decode_records(batch_of(entry)):
                    found[record.offset] = record
        return found


def _restore_snapshot(parts: Iterable[Entry]) -> Groups:
    groups = Groups()
    for entry in parts:
        for command in entry.commands:
            groups.apply(entry.group_id, command)
    return groups


def _differences(group: Group, model: GroupModel) -> Iterable[tuple[str, object, object]]:
    members = {name: one.epoch for name, one in group.membership.members.items()}
    yield "members", members, {name: one.epoch for name, one in model.members.items()}
    yield "owners", dict(group.membership.owners), model.owners
    for key, state in group.ledgers.items():
        other, name = model.partition(key), f"partition {key[1]}"
        yield f"{name} committed", state.committed, other.committed
        yield f"{name} finished records", state.settled.flat(), to_ranges(other.finished)
        yield f"{name} pending dead letters", state.parking.flat(), to_ranges(other.dead_lettering)
        waiting = {
            offset: one.attempt for low, high, one in state.retries for offset in range(low, high)
        }
        yield f"{name} retries", waiting, dict(sorted(other.attempts.items()))
        copies = {at: (one.producer_id, one.producer_epoch) for at, one in state.copies.items()}
        yield f"{name} dead-letter sequence numbers", copies, other.sequences
        leases = {at: one.member_id for low, high, one in state.leases for at in range(low, high)}
        yield f"{name} leases", leases, dict(sorted(other.leases.items()))
