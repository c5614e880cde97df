"""Groups as a state machine: what their commands make of them.

Owns one group (settings, members, ledgers) and all groups of a partition of `__groups`. Must not
know who decides, clocks, or the log; a replay and a coordinator change it through `apply` alone.

Invariants:
    GP1 The same commands in the same order give the same state; `images` gives commands that make
        an equal one.
    GP2 A command for a group that is not there makes nothing: only `GroupMade` does.
"""

from collections.abc import Callable, Iterator, Sequence

from ringlog.broker.groups.state.assignors import PartitionKey, TopicShape
from ringlog.broker.groups.state.commands import (
    AnyLedgerCommand,
    Command,
    GroupAltered,
    GroupDeleted,
    GroupEmptied,
    GroupMade,
    LedgerCommand,
    MemberJoined,
    MembershipCommand,
    PartitionsGranted,
    Settled,
    TopicForgotten,
    TopicMet,
    TopicNamed,
)
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.groups.state.membership import Membership
from ringlog.broker.groups.state.settings import Settings

_PART_BYTES = 256 * 1024
_COMMAND_BYTES = 400
"""What most commands stay below; each bound of a range or partition takes up to 10 bytes more."""
_BOUND_BYTES = 10


class Group:
    """One group. Attributes are for reading; only `apply` changes them."""

    __slots__ = ("empty_since_ms", "ledgers", "membership", "met", "settings", "topics")

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.membership = Membership()
        self.ledgers: dict[PartitionKey, Ledger] = {}
        self.topics: dict[bytes, str] = {}
        """Names of the ledgers' topics, by UUID."""
        self.met: dict[str, TopicMet] = {}
        """By name."""
        self.empty_since_ms: int | None = None
        """When the last member left, wall clock; None: there are members, or never were."""

    def ledger(self, key: PartitionKey) -> Ledger:
        """The ledger of a partition; one that is not there yet is empty, and not kept."""
        return self.ledgers.get(key) or Ledger(*key)

    def topic_names(self) -> set[str]:
        """Those of the ledgers, and those that members want and may have no offset in yet."""
        return self.membership.subscribed().union(self.topics.values())

    def name_of(self, key: PartitionKey) -> str:
        """What people call a partition."""
        return f"{self.topics.get(key[0], key[0].hex())}-{key[1]}"

    def meet(self, name: str, shape: TopicShape) -> list[Command]:
        """What is to be logged before an offset of a topic is."""
        commands: list[Command] = []
        if name not in self.met:
            commands.append(TopicMet(name, shape.topic_uuid, shape.partitions))
        if self.topics.get(shape.topic_uuid) != name:
            commands.append(TopicNamed(shape.topic_uuid, name))
        return commands

    def came_later(self, name: str, key: PartitionKey) -> bool:
        """Whether a partition was added, or its topic made again, since the group began there."""
        met = self.met.get(name)
        return met is not None and (key[0] != met.topic_uuid or key[1] >= met.partitions)

    def left_of(self, is_deleted: Callable[[bytes], bool]) -> list[bytes]:
        """Topics that were deleted and that no member holds any more."""
        known = {*self.topics, *(key[0] for key in self.ledgers)}
        held = {key[0] for key in self.membership.owners}
        return sorted(one for one in known - held if is_deleted(one))

    def apply(self, command: Command) -> None:
        """Change what the command says."""
        match command:
            case LedgerCommand():
                self._apply_to_ledger(command)
            case GroupMade(settings) | GroupAltered(settings):
                self.settings = settings
            case GroupEmptied(at_ms):
                self.empty_since_ms = at_ms
            case TopicNamed(topic_uuid, name):
                self.topics[topic_uuid] = name
            case TopicMet(name):
                self.met[name] = command
            case TopicForgotten(topic_uuid):
                self.topics.pop(topic_uuid, None)
                for key in [key for key in self.ledgers if key[0] == topic_uuid]:
                    del self.ledgers[key]
            case GroupDeleted():
                raise AssertionError("GroupDeleted is for all groups, not for one")
            case _:
                self._apply_to_members(command)

    def _apply_to_ledger(self, command: AnyLedgerCommand) -> None:
        key = (command.topic_uuid, command.partition)
        ledger = self.ledgers.get(key)
        if ledger is None:
            ledger = self.ledgers[key] = Ledger(*key)
        ledger.apply(command)

    def _apply_to_members(self, command: MembershipCommand) -> None:
        if isinstance(command, MemberJoined):
            self.empty_since_ms = None
        self.membership.apply(command)

    def image(self) -> Iterator[Command]:
        """Commands that make an equal group."""
        yield GroupMade(self.settings)
        if self.empty_since_ms is not None:
            yield GroupEmptied(self.empty_since_ms)
        for topic_uuid, name in sorted(self.topics.items()):
            yield TopicNamed(topic_uuid, name)
        yield from (self.met[name] for name in sorted(self.met))
        yield from self.membership.image()
        for key in sorted(self.ledgers):
            yield from self.ledgers[key].image()


class Groups:
    """All groups of one partition of `__groups` (`broker.groups.loader.GroupState`)."""

    def __init__(self) -> None:
        self._groups: dict[str, Group] = {}

    def __len__(self) -> int:
        """Number of groups."""
        return len(self._groups)

    def __iter__(self) -> Iterator[str]:
        """Their ids, sorted."""
        return iter(sorted(self._groups))

    def get(self, group_id: str) -> Group | None:
        """The group, if there is one."""
        return self._groups.get(group_id)

    def apply(self, group_id: str, command: Command) -> None:
        """Change what the command says."""
        group = self._groups.get(group_id)
        if isinstance(command, GroupDeleted):
            self._groups.pop(group_id, None)
        elif group is not None:
            group.apply(command)
        elif isinstance(command, GroupMade):
            self._groups[group_id] = Group(command.settings)

    def images(self) -> Iterator[tuple[str, Sequence[Command]]]:
        """Commands that make all of it from nothing, by group, in parts below 1 MiB."""
        for group_id in self:
            part: list[Command] = []
            size_bytes = 0
            for command in self._groups[group_id].image():
                part.append(command)
                size_bytes += _COMMAND_BYTES
                size_bytes += _BOUND_BYTES * _numbers_in(command)
                if size_bytes >= _PART_BYTES:
                    yield group_id, part
                    part, size_bytes = [], 0
            if part:
                yield group_id, part

    def clear(self) -> None:
        """Have no groups."""
        self._groups.clear()


def _numbers_in(command: Command) -> int:
    """Bounds and partitions that a command lists: what makes it large."""
    match command:
        case Settled():
            return len(command.ranges)
        case PartitionsGranted():
            return sum(len(row.numbers) for row in command.topics)
        case _:
            return 0
