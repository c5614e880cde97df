"""The replicated state machine: one group, and all groups of a `__groups` partition.

Both the replay and the live coordinator change the state only through `apply`, so the same commands
in the same order always give the same state. Commands for an unknown group are ignored, except for
`GroupMade` and `DeletionRecorded`.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import islice

from ringlog.broker.groups.state.assignors import PartitionKey, TopicShape
from ringlog.broker.groups.state.commands import (
    NATIVE,
    AnyLedgerCommand,
    Command,
    CopyNumbered,
    DeletionRecorded,
    GroupAltered,
    GroupDeleted,
    GroupEmptied,
    GroupMade,
    GroupPaused,
    GroupResumed,
    Held,
    HoldEnded,
    LedgerCommand,
    MemberJoined,
    MemberLeft,
    MembershipCommand,
    OffsetCommitted,
    ParticipantsAdded,
    PartitionsGranted,
    Settled,
    TopicForgotten,
    TopicMet,
    TopicNamed,
    TransactionChanged,
    TransactionCommand,
    TransactionForgotten,
    decode_commands,
    encode_commands,
)
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.groups.state.membership import Membership
from ringlog.broker.groups.state.packed import Finished, PackedGroup, pack
from ringlog.broker.groups.state.settings import Settings
from ringlog.broker.groups.state.slowest import NO_GROUP, Slowest
from ringlog.broker.groups.state.transactions import Transactions
from ringlog.client.protocol.group_admin import NewOutputs, WirePause
from ringlog.client.protocol.groups import NO_OFFSET
from ringlog.client.protocol.leader_epochs import NO_EPOCH

_PART_BYTES = 256 * 1024
_COMMAND_BYTES = 400
"""Upper estimate of a typical encoded command.

Each range bound or partition number adds up to `_BOUND_BYTES`.
"""
_BOUND_BYTES = 10

MAX_DELETIONS = 4_000
"""The most groups whose deletion one `__groups` partition remembers."""


class Group:
    """A group's settings, members and ledgers. Only `apply` may modify the stored state."""

    __slots__ = (
        "active",
        "empty_since_ms",
        "first_seen",
        "has_transactions",
        "held",
        "is_mirrored",
        "last_protocol",
        "ledgers",
        "membership",
        "new_outputs",
        "outputs",
        "pause",
        "settings",
        "topics",
    )

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.is_mirrored = False
        """Whether the progress comes from another site, and so is read-only on a standby."""
        self.membership = Membership()
        self.last_protocol: tuple[str, str] | None = None
        """The protocol and the classic protocol type of the last member that left."""
        self.ledgers: dict[PartitionKey, Ledger] = {}
        self.active: dict[PartitionKey, Ledger] = {}
        """The ledgers that may have leases, retries, suspects or records to lease. Not persisted.

        Every change adds its ledger. `broker.groups.leases.lease_handler` removes the idle ones.
        """
        self.held: dict[PartitionKey, Ledger] = {}
        """The ledgers in which a transaction holds records or an offset."""
        self.has_transactions = False
        """Whether there has ever been a hold, so that copies of the progress wait for output."""
        self.topics: dict[bytes, str] = {}
        """Names of the topics that have ledgers, by UUID."""
        self.first_seen: dict[str, TopicMet] = {}
        """Each topic's UUID and partition count when the group first read it, by name."""
        self.pause: GroupPaused | None = None
        """An operator's pause. See `broker.groups.pausing`."""
        self.outputs: tuple[str, ...] = ()
        """The topics to which members have written their handlers' results, oldest first."""
        self.new_outputs: tuple[NewOutputs, ...] = ()
        """Where the outputs that its rewinds have repeated begin, newest first."""
        self.empty_since_ms: int | None = None
        """Wall-clock time at which the last member left. None if it has members or never had any.
        """

    def ledger(self, key: PartitionKey) -> Ledger:
        """Return a partition's ledger, or a temporary empty one if it has none."""
        return self.ledgers.get(key) or Ledger(*key)

    def activate(self, key: PartitionKey) -> None:
        """Add a partition's ledger to `active`, because its end offset may have changed."""
        if key in self.ledgers:
            self.active[key] = self.ledgers[key]

    def topic_names(self) -> set[str]:
        """Return the topics that the group has offsets in or that a member subscribes to."""
        return self.membership.subscribed().union(self.topics.values())

    def name_of(self, key: PartitionKey) -> str:
        """Return a partition's display name, such as `orders-0`."""
        return f"{self.topics.get(key[0], key[0].hex())}-{key[1]}"

    def register_topic(self, name: str, shape: TopicShape) -> list[Command]:
        """Return the commands that must be logged before the first offset in a topic."""
        commands: list[Command] = []
        if name not in self.first_seen:
            commands.append(TopicMet(name, shape.topic_uuid, shape.partitions))
        if self.topics.get(shape.topic_uuid) != name:
            commands.append(TopicNamed(shape.topic_uuid, name))
        return commands

    def is_added_later(self, name: str, key: PartitionKey) -> bool:
        """Return True if the partition was created after the group first read this topic name."""
        met = self.first_seen.get(name)
        return met is not None and (key[0] != met.topic_uuid or key[1] >= met.partitions)

    def deleted_topics(self, is_deleted: Callable[[bytes], bool]) -> list[bytes]:
        """Return the UUIDs of deleted topics in which no member still owns a partition."""
        known = {*self.topics, *(key[0] for key in self.ledgers)}
        held = {key[0] for key in self.membership.owners}
        return sorted(one for one in known - held if is_deleted(one))

    def delete_offsets(self, keys: Collection[PartitionKey]) -> list[Command]:
        """Return the commands that delete offsets, and forget the topics that have none left."""
        gone = self.ledgers.keys() & keys
        for key in gone:
            self.ledgers[key].check_not_held()
        commands: list[Command] = [
            OffsetCommitted(*key, NO_OFFSET, NO_EPOCH, "") for key in sorted(gone)
        ]
        in_use = {key[0] for key in self.membership.owners}.union(
            key[0]
            for key, ledger in self.ledgers.items()
            if ledger.parking or (ledger.has_offset and key not in gone)
        )
        unused = sorted({key[0] for key in gone} - in_use)
        return [*commands, *(TopicForgotten(one, self.topics.get(one, "")) for one in unused)]

    @property
    def awaits_settings(self) -> bool:
        """Whether the group was only given offsets, so that its first member sets the settings."""
        has_had_members = len(self.membership) > 0 or self.last_protocol is not None
        return not (has_had_members or self.is_mirrored) and self.settings == Settings()

    @property
    def has_pending_work(self) -> bool:
        """Whether a dead letter or a transaction will still change the group, without members."""
        return bool(self.held) or any(ledger.parking for ledger in self.ledgers.values())

    def wire_pause(self) -> WirePause | None:
        """Return the pause as responses have it."""
        return (self.pause.since_ms, self.pause.user, self.pause.reason) if self.pause else None

    def finished(self) -> Mapping[PartitionKey, Finished]:
        """Return the progress in each partition that has an offset."""
        return {key: finished_in(one) for key, one in self.ledgers.items() if one.has_offset}

    def apply(self, command: Command) -> None:
        """Apply a command to the group."""
        match command:
            case LedgerCommand():
                self._apply_to_ledger(command)
            case GroupMade() | GroupAltered() | GroupPaused() | GroupResumed():
                self._configure(command)
            case GroupEmptied(at_ms, last_protocol):
                self.empty_since_ms, self.last_protocol = at_ms, last_protocol or self.last_protocol
            case TopicNamed(topic_uuid, name):
                self.topics[topic_uuid] = name
            case TopicMet(name):
                self.first_seen[name] = command
            case TopicForgotten(topic_uuid, name):
                self.first_seen.pop(name, None)
                self.topics.pop(topic_uuid, None)
                for key in [key for key in self.ledgers if key[0] == topic_uuid]:
                    del self.ledgers[key]
                    self.active.pop(key, None)
                    self.held.pop(key, None)
            case (
                GroupDeleted()
                | DeletionRecorded()
                | TransactionChanged()
                | ParticipantsAdded()
                | TransactionForgotten()
            ):
                raise AssertionError(f"{command} must be applied to Groups, not to a Group")
            case _:
                self._apply_to_members(command)

    def _configure(self, command: GroupMade | GroupAltered | GroupPaused | GroupResumed) -> None:
        match command:
            case GroupMade(settings, is_mirrored, has_transactions):
                self.settings, self.is_mirrored = settings, is_mirrored
                self.has_transactions |= has_transactions
            case GroupAltered(settings, outputs, new_outputs):
                self.settings = settings
                self.outputs = self.outputs if outputs is None else outputs
                self.new_outputs = self.new_outputs if new_outputs is None else new_outputs
            case GroupPaused():
                self.pause = command
            case GroupResumed():
                self.pause = None

    def _apply_to_ledger(self, command: AnyLedgerCommand) -> None:
        key = (command.topic_uuid, command.partition)
        ledger = self.ledgers.get(key)
        if ledger is None:
            ledger = self.ledgers[key] = Ledger(*key)
        self.active[key] = ledger
        ledger.apply(command)
        if ledger.holds:
            self.held[key], self.has_transactions = ledger, True
        elif isinstance(command, HoldEnded):
            self.held.pop(key, None)

    def _apply_to_members(self, command: MembershipCommand) -> None:
        if isinstance(command, MemberJoined):
            self.empty_since_ms = None
        elif isinstance(command, MemberLeft):
            kafka = self.membership.members[command.member_id].kafka
            self.last_protocol = (kafka.protocol, kafka.protocol_type) if kafka else (NATIVE, "")
        self.membership.apply(command)

    def snapshot(self) -> Iterator[Command]:
        """Yield the commands that rebuild this group."""
        yield GroupMade(self.settings, self.is_mirrored, self.has_transactions)
        if self.empty_since_ms is not None:
            yield GroupEmptied(self.empty_since_ms, self.last_protocol)
        if self.outputs or self.new_outputs:
            yield GroupAltered(self.settings, self.outputs, self.new_outputs)
        if self.pause is not None:
            yield self.pause
        for topic_uuid, name in sorted(self.topics.items()):
            yield TopicNamed(topic_uuid, name)
        yield from (self.first_seen[name] for name in sorted(self.first_seen))
        yield from self.membership.snapshot()
        for key in sorted(self.ledgers):
            yield from self.ledgers[key].snapshot()


class Groups:
    """All groups of one `__groups` partition. Implements `broker.groups.loader.GroupState`.

    Idle groups are kept packed. `get` unpacks one, so code that visits all groups must use
    `unpacked`, `outline` or `finished` instead.
    """

    def __init__(self, idle_before_ms: Callable[[], int] = lambda: 0) -> None:
        """A group is idle if its last member left before the time `idle_before_ms()`."""
        self._idle_before_ms = idle_before_ms
        self._groups: dict[str, Group] = {}
        self._packed: dict[str, PackedGroup] = {}
        self.deletions: dict[str, DeletionRecorded] = {}
        """The recorded deletions by group id, oldest first."""
        self.transactions = Transactions()
        """The transactional ids, which have a name space of their own."""
        self.slowest: dict[PartitionKey, Slowest] = {}
        """The slowest group of each partition that a leader has asked about."""

    def __len__(self) -> int:
        return len(self._groups) + len(self._packed)

    def __iter__(self) -> Iterator[str]:
        """Iterate over the group ids in sorted order."""
        return iter(sorted([*self._groups, *self._packed]))

    def get(self, group_id: str) -> Group | None:
        """Return the group, unpacking it if necessary, or None if it does not exist."""
        if group_id in self._packed:
            self._groups[group_id] = _rebuilt(self._packed.pop(group_id).snapshot())
        return self._groups.get(group_id)

    def unpacked(self) -> list[str]:
        """Return the sorted ids of the groups that are not packed. All others are idle."""
        return sorted(self._groups)

    def outline(self, group_id: str) -> Group | None:
        """Return a group only for reading. If it is packed, it lacks its ledgers and idle time."""
        packed = self._packed.get(group_id)
        return self._groups.get(group_id) if packed is None else _outline(packed.outline)

    def finished(self, group_id: str) -> Mapping[PartitionKey, Finished]:
        """Return a group's progress in each partition that has an offset, without unpacking it."""
        group = self._groups.get(group_id) or self._packed.get(group_id)
        return {} if group is None else group.finished()

    def first_unfinished(self, group_id: str, where: Slowest) -> int:
        """Return the first offset of a partition that a group still needs, without unpacking it."""
        offset = NO_OFFSET
        if group_id in self._packed:
            if found := self._packed[group_id].finished().get(where.key):
                offset = found.committed
        elif group_id in self._groups and (ledger := self._groups[group_id].ledgers.get(where.key)):
            offset = _first_unfinished(ledger)
        if offset != NO_OFFSET:
            return offset
        group = self.outline(group_id)
        return 0 if group and group.is_added_later(where.topic, where.key) else NO_GROUP

    def lost(self, group_id: str) -> Mapping[PartitionKey, int]:
        """Return `Ledger.lost` for each partition of an existing group, without unpacking it."""
        if group_id in self._packed:
            return self._packed[group_id].lost()
        return {key: ledger.lost for key, ledger in self._groups[group_id].ledgers.items()}

    def is_idle(self, group_id: str) -> bool:
        """Return True if the group exists and has had no members for a long time."""
        group = self._groups.get(group_id) or self._packed.get(group_id)
        since_ms = None if group is None else group.empty_since_ms
        return since_ms is not None and since_ms < self._idle_before_ms()

    def idle(self) -> list[str]:
        """Return the ids of the idle groups, beginning with the one that has been idle longest."""
        before_ms = self._idle_before_ms()
        every: dict[str, Group | PackedGroup] = {**self._packed, **self._groups}
        times = {
            group_id: group.empty_since_ms
            for group_id, group in every.items()
            if group.empty_since_ms is not None and group.empty_since_ms < before_ms
        }
        return sorted(times, key=times.__getitem__)

    def pack(self, group_id: str) -> None:
        """Pack a group if it is idle. Nothing may use its `Group` object afterwards."""
        group = self._groups.get(group_id)
        if group is not None and (packed := pack(list(group.snapshot()), self._idle_before_ms())):
            self._packed[group_id] = packed
            del self._groups[group_id]

    def restore(self, group_id: str, commands: Sequence[Command]) -> None:
        """Apply a part of a snapshot. An idle group is packed without building its ledgers."""
        # Only a group's first part has `GroupEmptied`. A further part unpacks the group again.
        if packed := pack(commands, self._idle_before_ms()):
            self._packed[group_id] = packed
            return
        for command in commands:
            self.apply(group_id, command)

    def apply(self, group_id: str, command: Command) -> None:
        """Apply a command to the group with this id."""
        if isinstance(command, TransactionCommand):
            self.transactions.apply(group_id, command)
        elif isinstance(command, GroupDeleted):
            self._groups.pop(group_id, None)
            self._packed.pop(group_id, None)
        elif isinstance(command, DeletionRecorded):
            self.deletions.pop(group_id, None)
            self.deletions[group_id] = command
            if len(self.deletions) > MAX_DELETIONS:
                del self.deletions[next(iter(self.deletions))]
        elif (group := self.get(group_id)) is not None:
            group.apply(command)
        elif isinstance(command, GroupMade):
            self._groups[group_id] = Group(command.settings)
            self._groups[group_id].apply(command)
        if self.slowest:
            self._note_progress(group_id, command)

    def _note_progress(self, group_id: str, command: Command) -> None:
        if isinstance(command, LedgerCommand):
            if (row := self.slowest.get((command.topic_uuid, command.partition))) is not None:
                row.note(group_id, self.first_unfinished(group_id, row))
        elif isinstance(command, TopicMet | TopicForgotten | GroupDeleted):
            topic = command.name if isinstance(command, TopicMet) else None
            for row in self.slowest.values():
                if row.topic == topic or row.group_id == group_id:
                    row.note(group_id, self.first_unfinished(group_id, row))

    def snapshot_parts(self) -> Iterator[tuple[str, Sequence[Command]]]:
        """Yield (group id, commands) pairs, each below 1 MiB, that rebuild all groups."""
        yield from [(group_id, [one]) for group_id, one in self.deletions.items()]
        yield from self.transactions.snapshot_parts()
        for group_id in self:
            group = self._groups.get(group_id) or self._packed[group_id]
            if isinstance(group, PackedGroup) and group.size_bytes < _PART_BYTES:
                yield group_id, group.snapshot()
                continue
            part: list[Command] = []
            size_bytes = 0
            for command in group.snapshot():
                part.append(command)
                size_bytes += _COMMAND_BYTES + _variable_bytes(command)
                if size_bytes >= _PART_BYTES:
                    yield group_id, part
                    part, size_bytes = [], 0
            if part:
                yield group_id, part

    def clear(self) -> None:
        """Remove all groups."""
        self._groups.clear()
        self._packed.clear()
        self.deletions.clear()
        self.slowest.clear()
        self.transactions = Transactions()


def finished_in(ledger: Ledger) -> Finished:
    """Return the records that a copy of the group need not deliver again."""
    return Finished(_first_unfinished(ledger), ledger.metadata, ledger.settled.flat())


def _first_unfinished(ledger: Ledger) -> int:
    # An explicit commit can pass records whose dead letters are not stored yet.
    return min([ledger.committed, *(start for start, _, _ in islice(ledger.parking, 1))])


def _rebuilt(snapshot: Iterable[Command]) -> Group:
    group = Group(Settings())
    for command in snapshot:
        group.apply(command)
    return group


@lru_cache(maxsize=64)
def _outline(encoded: bytes) -> Group:
    return _rebuilt(decode_commands(encoded))


def _variable_bytes(command: Command) -> int:
    """Estimate the size of the parts of a command that can be large."""
    match command:
        case Settled() | Held():
            return _BOUND_BYTES * len(command.ranges)
        case CopyNumbered():
            return _BOUND_BYTES * len(command.others)
        case PartitionsGranted():
            return _BOUND_BYTES * sum(len(row.numbers) for row in command.topics)
        case MemberJoined() | GroupAltered():
            return len(encode_commands([command]))
        case _:
            return 0
