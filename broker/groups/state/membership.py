"""The replicated membership of one group: members, their epochs and partition ownership.

`join`, `subscribe`, `leave` and `release_missing` only return commands. `apply` makes the change,
both on the leader and during replay.

As in KIP-848, a partition has at most one owner and is granted only while it has none. Every grant
raises the member's epoch and is labelled with the new epoch. A member that sends an epoch has seen
all grants up to it. A partition that is missing from a heartbeat therefore counts as released only
if it was granted in that epoch or earlier.

Kafka clients are members too, with a `KafkaMember` each. They cannot share a group with native
members. A group with members of both Kafka protocols counts as classic.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import msgspec

from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import (
    CLASSIC,
    LEFT,
    NATIVE,
    SHARE,
    KafkaMember,
    MemberJoined,
    MemberLeft,
    MembershipCommand,
    MemberSubscribed,
    Partitions,
    PartitionsGranted,
    PartitionsReleased,
)
from ringlog.client.errors import FencedMember, GroupTaken, UnknownMember
from ringlog.client.protocol.groups import PartitionSet

FIRST_EPOCH = 1


class Member(msgspec.Struct):
    """A group member. `owned` maps each of its partitions to the epoch of the grant."""

    client_id: str
    topics: tuple[str, ...]
    epoch: int = FIRST_EPOCH
    owned: dict[PartitionKey, int] = {}
    kafka: KafkaMember | None = None


class Membership:
    """The members of a group and the partitions that they own. Changed only by `apply`."""

    __slots__ = ("_classic", "_free", "_members", "_owners")

    def __init__(self) -> None:
        self._members: dict[str, Member] = {}
        self._classic: dict[str, Member] = {}
        self._owners: dict[PartitionKey, str] = {}
        self._free: set[PartitionKey] = set()

    # -- Reading ---------------------------------------------------------------------------

    @property
    def members(self) -> Mapping[str, Member]:
        """The members, by id. Read-only."""
        return self._members

    @property
    def owners(self) -> Mapping[PartitionKey, str]:
        """The owner's member id, by partition. Read-only."""
        return self._owners

    @property
    def free(self) -> Collection[PartitionKey]:
        """Partitions that were released and not granted again. A hint that snapshots omit."""
        return self._free

    @property
    def protocol(self) -> str:
        """The protocol that the members speak. `NATIVE` if there are none.

        Share consumers count as native: they hold the same leases, and can mix with native members.
        """
        first = next(iter((self._classic or self._members).values()), None)
        if first is None or first.kafka is None or first.kafka.protocol == SHARE:
            return NATIVE
        return first.kafka.protocol

    def is_share_consumer(self, member_id: str) -> bool:
        """Return True if this is a member that uses Kafka's share protocol."""
        member = self._members.get(member_id)
        return member is not None and member.kafka is not None and member.kafka.protocol == SHARE

    @property
    def is_one_generation(self) -> bool:
        """Whether the classic members are exactly those of one completed generation."""
        found = {
            (one.kafka.generation, one.kafka.generation_size)
            for one in self._classic.values()
            if one.kafka is not None
        }
        return [size for _, size in found] == [len(self._classic)]

    def with_instance_id(self, instance_id: str | None) -> str:
        """Return the id of the static Kafka member with this instance id, or "" if none has it."""
        if instance_id is not None:
            for member_id, member in self._members.items():
                if member.kafka is not None and member.kafka.instance_id == instance_id:
                    return member_id
        return ""

    def subscribed(self, *, excluding: str = "") -> set[str]:
        """Return the subscribed topics of all members except the one whose id is `excluding`."""
        return {
            name for key, one in self._members.items() if key != excluding for name in one.topics
        }

    def __contains__(self, member_id: str) -> bool:
        return member_id in self._members

    def __len__(self) -> int:
        return len(self._members)

    def check(self, member_id: str, epoch: int) -> Member:
        """Validate a request's member id and epoch, and return the member.

        Raises:
            UnknownMember: The member is not in the group.
            FencedMember: The member has never had this epoch.
        """
        member = self._members.get(member_id)
        if member is None:
            raise UnknownMember(
                f"member {member_id} is not in the group: it left or its session expired",
                hint="join again as a new member; unacknowledged records will be redelivered",
            )
        if not FIRST_EPOCH <= epoch <= member.epoch:
            raise FencedMember(
                f"member {member_id} sent epoch {epoch}, but its current epoch is {member.epoch}",
                hint="join again as a new member",
            )
        return member

    def check_owner(
        self, member_id: str, epoch: int, partition: PartitionKey, *, name: str
    ) -> None:
        """Raise FencedMember unless the member has owned `partition` since `epoch` or earlier.

        The member must already have passed `check`. `name` is the partition's name for error
        messages.
        """
        granted = self._members[member_id].owned.get(partition)
        if granted is None:
            owner = self._owners.get(partition)
            raise FencedMember(
                f"member {member_id} (epoch {epoch}) does not own {name}; "
                + ("it has no owner" if owner is None else f"its owner is member {owner}"),
                hint="discard this partition's records; another member has them or will "
                "receive them",
            )
        if epoch < granted:
            raise FencedMember(
                f"{name} was granted to member {member_id} again in epoch {granted}, "
                f"but the request has epoch {epoch}: its offsets were reset, or another "
                "member owned it in between",
                hint="discard this partition's records; unacknowledged ones will be redelivered",
            )

    # -- Deciding --------------------------------------------------------------------------

    def join(
        self, member_id: str, client_id: str, topics: Iterable[str], *, exclusive: bool
    ) -> list[MembershipCommand]:
        """Return the commands that add a member. A repeated join only updates the subscription.

        Raises:
            GroupTaken: The group is exclusive and already has another member, or has Kafka members.
        """
        if self.protocol != NATIVE:
            raise GroupTaken(
                "the group's members are Kafka clients, which cannot share it with ringlog clients",
                hint="stop the Kafka consumers first; this one then continues at their offsets",
            )
        if member_id in self._members:
            return self.subscribe(member_id, topics)
        if exclusive and self._members:
            other, holder = next(iter(self._members.items()))
            raise GroupTaken(
                f"the group is exclusive and already has member {other} (client "
                f"{holder.client_id!r})",
                hint="stop that consumer, or wait until its session expires",
            )
        return [MemberJoined(member_id, client_id, tuple(sorted(set(topics))))]

    def subscribe(self, member_id: str, topics: Iterable[str]) -> list[MembershipCommand]:
        """Return the command that changes a member's subscription, if it differs."""
        wanted = tuple(sorted(set(topics)))
        if wanted == self._members[member_id].topics:
            return []
        return [MemberSubscribed(member_id, wanted)]

    def put_kafka(self, joined: MemberJoined, replaces: str) -> list[MembershipCommand]:
        """Return the commands that add or update a Kafka member.

        A new member takes the place and the partitions of member `replaces`, unless that is empty.
        """
        if (known := self._members.get(joined.member_id)) is not None:
            if (known.topics, known.kafka) == (joined.topics, joined.kafka):
                return []
            return [MemberSubscribed(joined.member_id, joined.topics, joined.kafka)]
        if not replaces:
            return [joined]
        owned = by_topic(self._members[replaces].owned)
        granted = PartitionsGranted(joined.member_id, FIRST_EPOCH + 1, owned)
        return [MemberLeft(replaces, LEFT), joined, granted]

    def leave(self, member_id: str, reason: int) -> list[MembershipCommand]:
        """Return the command that removes a member, if it is in the group."""
        return [MemberLeft(member_id, reason)] if member_id in self._members else []

    def release_missing(
        self, member_id: str, epoch: int, owned: Collection[PartitionKey]
    ) -> list[MembershipCommand]:
        """Return the command that frees partitions granted by `epoch` but missing from `owned`."""
        held = self._members[member_id].owned
        gone = [key for key, granted in held.items() if granted <= epoch and key not in owned]
        return [PartitionsReleased(member_id, by_topic(gone))] if gone else []

    # -- Applying --------------------------------------------------------------------------

    def apply(self, command: MembershipCommand) -> None:
        """Apply a membership command."""
        match command:
            case MemberJoined(member_id, client_id, topics):
                assert member_id not in self._members
                self._members[member_id] = Member(client_id, topics, kafka=command.kafka)
                if command.kafka is not None and command.kafka.protocol == CLASSIC:
                    self._classic[member_id] = self._members[member_id]
            case MemberSubscribed(member_id, topics):
                member = self._members[member_id]
                member.topics, member.kafka = topics, command.kafka or member.kafka
            case MemberLeft(member_id):
                self._classic.pop(member_id, None)
                for key in self._members.pop(member_id).owned:
                    self._release(key, member_id)
            case PartitionsGranted(member_id, epoch, topics=granted):
                self._grant(member_id, epoch, granted)
            case PartitionsReleased(member_id, released):
                for key in keys_of(released):
                    del self._members[member_id].owned[key]
                    self._release(key, member_id)

    def _grant(self, member_id: str, epoch: int, granted: Sequence[Partitions]) -> None:
        member = self._members[member_id]
        assert epoch > member.epoch, "every grant must raise the member epoch"
        member.epoch = epoch
        for key in keys_of(granted):
            assert key not in self._owners, "the granted partition already has an owner"
            self._owners[key] = member_id
            member.owned[key] = epoch
            self._free.discard(key)

    def _release(self, key: PartitionKey, member_id: str) -> None:
        owner = self._owners.pop(key)
        assert owner == member_id, "the released partition belongs to another member"
        self._free.add(key)

    # -- Snapshots -------------------------------------------------------------------------

    def snapshot(self) -> Iterator[MembershipCommand]:
        """Yield the commands that rebuild this membership, with grants in epoch order."""
        for member_id in sorted(self._members):
            member = self._members[member_id]
            yield MemberJoined(member_id, member.client_id, member.topics, member.kafka)
            by_epoch: dict[int, list[PartitionKey]] = {}
            if member.epoch > FIRST_EPOCH:
                by_epoch[member.epoch] = []
            for key, epoch in member.owned.items():
                by_epoch.setdefault(epoch, []).append(key)
            for epoch in sorted(by_epoch):
                yield PartitionsGranted(member_id, epoch, by_topic(by_epoch[epoch]))


def by_topic(keys: Iterable[PartitionKey]) -> tuple[Partitions, ...]:
    """Group partition keys by topic, in the sorted form that commands use."""
    numbers: dict[bytes, list[int]] = {}
    for topic_uuid, number in sorted(keys):
        numbers.setdefault(topic_uuid, []).append(number)
    return tuple(Partitions(topic_uuid, tuple(found)) for topic_uuid, found in numbers.items())


def keys_of(topics: Iterable[Partitions]) -> list[PartitionKey]:
    """Flatten a command's partitions into partition keys."""
    return [(row.topic_uuid, number) for row in topics for number in row.numbers]


def reported(owned: Iterable[PartitionSet]) -> set[PartitionKey]:
    """Flatten a heartbeat's partitions into partition keys."""
    return {(row.topic_uuid, number) for row in owned for number in row.partitions}
