"""Members of one group and which partitions each owns: the replicated part.

Owns members, their epochs and ownership. Must not know who should own what
(`broker.groups.reconciler`), sessions, ledgers, clocks or the log: `join`, `subscribe`, `leave` and
`returned` only decide, and `apply` does what the commands say, on the leader and in a replay alike.

A grant bears the epoch that its member has from then on. A member that names an epoch has heard
of every grant up to it; so a partition that it does not list as owned is given back only if it
was granted by then, else the member has not heard of it yet.

Invariants:
    MS1 A partition has at most one owner, and is granted only while it has none.
    MS2 A member's epoch only grows, and by every grant; the grant epochs of what it owns are at
        most its own.
    MS3 `owners` and what the members own are the same pairs.
    MS4 State follows from the commands alone: equal commands, equal state, equal image.

Source: KIP-848 (revocation before assignment, member epochs).
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import msgspec

from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import (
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
    """One member. `owned`: grant epoch by partition."""

    client_id: str
    topics: tuple[str, ...]
    epoch: int = FIRST_EPOCH
    owned: dict[PartitionKey, int] = {}


class Membership:
    """Who is in a group and owns what. All of a group's life; changed by `apply` only."""

    __slots__ = ("_free", "_members", "_owners")

    def __init__(self) -> None:
        self._members: dict[str, Member] = {}
        self._owners: dict[PartitionKey, str] = {}
        self._free: set[PartitionKey] = set()

    # -- What is so ------------------------------------------------------------------------

    @property
    def members(self) -> Mapping[str, Member]:
        """By member id. To read only."""
        return self._members

    @property
    def owners(self) -> Mapping[PartitionKey, str]:
        """Member id by partition. To read only."""
        return self._owners

    @property
    def free(self) -> Collection[PartitionKey]:
        """What lost its owner and has found no new one. A hint: not part of any image."""
        return self._free

    def subscribed(self, *, but: str = "") -> set[str]:
        """The topics that members want, `but` for the one with that id."""
        return {name for key, one in self._members.items() if key != but for name in one.topics}

    def __contains__(self, member_id: str) -> bool:
        """Whether the member is in."""
        return member_id in self._members

    def __len__(self) -> int:
        """Number of members."""
        return len(self._members)

    def check(self, member_id: str, epoch: int) -> Member:
        """The member that a request names.

        Raises: UnknownMember where it is out, FencedMember where no member had that epoch yet.
        """
        member = self._members.get(member_id)
        if member is None:
            raise UnknownMember(
                f"member {member_id} is not in the group: it left or its session ended",
                hint="join again as a new member; records that were not settled come again",
            )
        if not FIRST_EPOCH <= epoch <= member.epoch:
            raise FencedMember(
                f"member {member_id} named epoch {epoch} and is in epoch {member.epoch}",
                hint="join again as a new member",
            )
        return member

    def check_owner(
        self, member_id: str, epoch: int, partition: PartitionKey, *, name: str
    ) -> None:
        """Raise FencedMember where a verdict on `partition`, called `name`, is too late or early.

        The member is in (`check`), and owns the partition since `epoch` or longer.
        """
        granted = self._members[member_id].owned.get(partition)
        if granted is None:
            owner = self._owners.get(partition)
            raise FencedMember(
                f"{name} is not member {member_id}'s in epoch {epoch}, "
                + ("but nobody's" if owner is None else f"but member {owner}'s"),
                hint="drop its records: another member has them or will get them",
            )
        if epoch < granted:
            raise FencedMember(
                f"{name} was granted to member {member_id} anew in epoch {granted}, and this is "
                f"about epoch {epoch}: its offsets were reset, or another member had it meanwhile",
                hint="drop its records: what is not settled comes again",
            )

    # -- Decide ----------------------------------------------------------------------------

    def join(
        self, member_id: str, client_id: str, topics: Iterable[str], *, exclusive: bool
    ) -> list[MembershipCommand]:
        """Let a member in; one that is in already repeats itself. Raises GroupTaken."""
        if member_id in self._members:
            return self.subscribe(member_id, topics)
        if exclusive and self._members:
            other, holder = next(iter(self._members.items()))
            raise GroupTaken(
                f"the group is exclusive, and member {other} (client {holder.client_id!r}) is in",
                hint="stop it, or wait until its session ends",
            )
        return [MemberJoined(member_id, client_id, tuple(sorted(set(topics))))]

    def subscribe(self, member_id: str, topics: Iterable[str]) -> list[MembershipCommand]:
        """Change what a member wants."""
        wanted = tuple(sorted(set(topics)))
        if wanted == self._members[member_id].topics:
            return []
        return [MemberSubscribed(member_id, wanted)]

    def leave(self, member_id: str, reason: int) -> list[MembershipCommand]:
        """Put a member out, if it is in."""
        return [MemberLeft(member_id, reason)] if member_id in self._members else []

    def returned(
        self, member_id: str, epoch: int, owned: Collection[PartitionKey]
    ) -> list[MembershipCommand]:
        """What a member that knows the grants up to `epoch`, and holds only `owned`, gave back."""
        held = self._members[member_id].owned
        gone = [key for key, granted in held.items() if granted <= epoch and key not in owned]
        return [PartitionsReleased(member_id, by_topic(gone))] if gone else []

    # -- Do --------------------------------------------------------------------------------

    def apply(self, command: MembershipCommand) -> None:
        """Change the state as the command says."""
        match command:
            case MemberJoined(member_id, client_id, topics):
                assert member_id not in self._members
                self._members[member_id] = Member(client_id, topics)
            case MemberSubscribed(member_id, topics):
                self._members[member_id].topics = topics
            case MemberLeft(member_id):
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
        assert epoch > member.epoch, "MS2: the epoch grows by every grant"
        member.epoch = epoch
        for key in keys_of(granted):
            assert key not in self._owners, "MS1: granted only while it has no owner"
            self._owners[key] = member_id
            member.owned[key] = epoch
            self._free.discard(key)

    def _release(self, key: PartitionKey, member_id: str) -> None:
        owner = self._owners.pop(key)
        assert owner == member_id, "MS3: it was the member's"
        self._free.add(key)

    # -- Snapshots -------------------------------------------------------------------------

    def image(self) -> Iterator[MembershipCommand]:
        """Commands that make an equal state: grants in the order of their epochs."""
        for member_id in sorted(self._members):
            member = self._members[member_id]
            yield MemberJoined(member_id, member.client_id, member.topics)
            by_epoch: dict[int, list[PartitionKey]] = {}
            if member.epoch > FIRST_EPOCH:
                by_epoch[member.epoch] = []
            for key, epoch in member.owned.items():
                by_epoch.setdefault(epoch, []).append(key)
            for epoch in sorted(by_epoch):
                yield PartitionsGranted(member_id, epoch, by_topic(by_epoch[epoch]))


def by_topic(keys: Iterable[PartitionKey]) -> tuple[Partitions, ...]:
    """Partitions as commands name them, sorted."""
    numbers: dict[bytes, list[int]] = {}
    for topic_uuid, number in sorted(keys):
        numbers.setdefault(topic_uuid, []).append(number)
    return tuple(Partitions(topic_uuid, tuple(found)) for topic_uuid, found in numbers.items())


def keys_of(topics: Iterable[Partitions]) -> list[PartitionKey]:
    """Partitions that commands name."""
    return [(row.topic_uuid, number) for row in topics for number in row.numbers]


def reported(owned: Iterable[PartitionSet]) -> set[PartitionKey]:
    """Partitions that a heartbeat lists."""
    return {(row.topic_uuid, number) for row in owned for number in row.partitions}
