"""A group as one who reads its committed commands knows it: the dumb twin of `broker.groups`.

Owns the state of each record by its offset, members and owners, and the rules that each command
has to keep. Must not know coordinators, brokers or time; nothing of the product's state machine
is used. `Told` says what members did.

Invariants judged:
    GR1 A partition is granted only while it has no owner, to a member that is in, in a new epoch;
        only its owner gives it back. In mode `exclusive` there is one member at most.
    GR2 A record is settled only because its owner of that moment (in mode `shared`: who has the
        lease) acked it, or rejected it where there are no dead letters.
    GR3 A delivery counts once: the attempt of a record grows by one, for a failure that a member
        told of or for a member that was lost, up to the most there may be. What a member did not
        get to comes again as it was.
    GR4 What goes to the dead letters was rejected, or has failed as often as it may; its copy is
        numbered before it is stored.
    GR5 A lease is given of records that nobody has and that are not done with.
    GR6 A group begins to read where the log begins; retention takes only what is gone. No log of
        this world loses what was committed, so no change of leaders takes a group back.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

from ringlog.broker.groups.state.commands import (
    LEFT,
    Begun,
    Command,
    CopyNumbered,
    Gone,
    GroupAltered,
    GroupDeleted,
    GroupEmptied,
    GroupMade,
    Leased,
    LetGo,
    MemberJoined,
    MemberLeft,
    MemberSubscribed,
    OffsetCommitted,
    Parked,
    ParkingStarted,
    Partitions,
    PartitionsGranted,
    PartitionsReleased,
    Retried,
    Settled,
    TopicMet,
    TopicNamed,
)
from ringlog.broker.groups.state.settings import Settings
from ringlog.tools.simulator.raft.violation import Broken

Key = tuple[bytes, int]
"""(topic UUID, partition)."""


class Told(Protocol):
    """What members of a group did, and where logs begin."""

    def acked(self, key: Key, offset: int) -> set[str]:
        """Members that acked a record."""

    def rejected(self, key: Key, offset: int) -> set[str]:
        """Members that rejected it."""

    def failed(self, key: Key, offset: int) -> set[str]:
        """Members that told of a failure, or let its time run out."""

    def given_back(self, key: Key, offset: int) -> set[str]:
        """Members that did not get to it."""

    def is_reset(self, key: Key, offset: int) -> None:
        """Records from there on are to be processed again, whatever was said of them."""

    def log_start(self, key: Key) -> int:
        """The highest log start that anybody may know."""


class Ledger:
    """One partition, record by record."""

    def __init__(self) -> None:
        self.committed = -1
        self.highest = -1
        """The highest committed offset before the last reset."""
        self.settled: set[int] = set()
        self.attempts: dict[int, int] = {}
        """Number of the next delivery of records that failed."""
        self.parking: dict[int, int] = {}
        """Deliveries made of records on their way to the dead letters."""
        self.numbered: dict[int, tuple[int, int]] = {}
        """(producer id, sequence) of their copies."""
        self.leases: dict[int, str] = {}
        self.parked: Counter[int] = Counter()
        """Copies that are stored of each record: one for each time that the group gave it up."""
        self.lost: set[int] = set()
        self.passed: set[int] = set()
        """Records that a reset passed over."""

    def is_settled(self, offset: int) -> bool:
        """Whether a record is done with."""
        return offset < self.committed or offset in self.settled

    def settle(self, offset: int) -> None:
        """A record is done with."""
        self.attempts.pop(offset, None)
        self.parking.pop(offset, None)
        self.numbered.pop(offset, None)
        self.leases.pop(offset, None)
        if offset >= self.committed:
            self.settled.add(offset)
        while self.committed in self.settled:
            self.settled.discard(self.committed)
            self.committed += 1


class Member(NamedTuple):
    """One that is in."""

    epoch: int
    owned: dict[Key, int]


class Twin:
    """One group.

    Attributes:
        moves: how many grants and releases there were.
    """

    def __init__(self, group_id: str, settings: Settings, told: Told, number: int) -> None:
        """A group that begins, in partition `number` of `__groups`."""
        self.group_id = group_id
        self.number = number
        self.settings = settings
        self.members: dict[str, Member] = {}
        self.owners: dict[Key, str] = {}
        self.ledgers: dict[Key, Ledger] = {}
        self.moves = 0
        self._told = told
        self._lost: set[str] = set()
        """Members that were lost by the commands under way."""
        self._rules: dict[type, Callable[..., None]] = {
            MemberJoined: self._joined,
            MemberSubscribed: lambda _command: None,
            MemberLeft: self._left,
            PartitionsGranted: self._granted,
            PartitionsReleased: self._released,
            Begun: self._begun,
            OffsetCommitted: self._offset_committed,
            Settled: self._settled,
            Retried: self._retried,
            ParkingStarted: self._parking,
            CopyNumbered: self._numbered,
            Parked: self._parked,
            Gone: self._gone,
            Leased: self._leased,
            LetGo: self._let_go,
            GroupAltered: self._altered,
            GroupEmptied: lambda _command: None,
            TopicMet: lambda _command: None,
            TopicNamed: lambda _command: None,
        }

    @property
    def is_shared(self) -> bool:
        """Whether leases say who has what."""
        return self.settings.group_mode == "shared"

    def ledger(self, key: Key) -> Ledger:
        """The ledger of a partition."""
        return self.ledgers.setdefault(key, Ledger())

    def read(self, commands: Sequence[Command]) -> None:
        """Commands that were logged together. Raises Broken."""
        self._lost = {
            row.member_id for row in commands if isinstance(row, MemberLeft) and row.reason != LEFT
        }
        for command in commands:
            self._rules[type(command)](command)

    def broken(self, rule: str, text: str) -> Broken:
        """The error to be raised."""
        return Broken(rule, f"group {self.group_id}: {text}")

    # -- members -----------------------------------------------------------------------------

    def _joined(self, command: MemberJoined) -> None:
        if command.member_id in self.members:
            raise self.broken("GR1", f"{command.member_id} joins twice")
        if self.members and self.settings.group_mode == "exclusive":
            raise self.broken("GR1", f"{command.member_id} joins beside {list(self.members)}")
        self.members[command.member_id] = Member(1, {})

    def _left(self, command: MemberLeft) -> None:
        member = self.members.pop(command.member_id, None)
        if member is None:
            raise self.broken("GR1", f"{command.member_id} leaves and was not in")
        for key in member.owned:
            del self.owners[key]

    def _granted(self, command: PartitionsGranted) -> None:
        member = self.members.get(command.member_id)
        if member is None or command.epoch <= member.epoch:
            raise self.broken("GR1", f"{command} goes to {member}")
        self.members[command.member_id] = Member(command.epoch, member.owned)
        self.moves += 1
        if self.is_shared and command.topics:
            raise self.broken("GR1", f"{command} in mode shared")
        for key in _keys(command.topics):
            owner = self.owners.setdefault(key, command.member_id)
            if key in member.owned or owner != command.member_id:
                raise self.broken("GR1", f"{command} grants what {owner} has")
            member.owned[key] = command.epoch

    def _released(self, command: PartitionsReleased) -> None:
        self.moves += 1
        for key in _keys(command.topics):
            if self.owners.pop(key, None) != command.member_id:
                raise self.broken("GR1", f"{command} releases what it has not")
            del self.members[command.member_id].owned[key]

    def _altered(self, command: GroupAltered) -> None:
        self.settings = command.settings

    # -- verdicts ----------------------------------------------------------------------------

    def _begun(self, command: Begun) -> None:
        ledger = self.ledger(_key(command))
        if ledger.committed >= 0:
            raise self.broken("GR6", f"{command} begins anew at {ledger.committed}")
        if command.offset > self._told.log_start(_key(command)):
            raise self.broken("GR6", f"{command} begins behind the log start")
        ledger.committed = command.offset

    def _offset_committed(self, command: OffsetCommitted) -> None:
        key, ledger = _key(command), self.ledger(_key(command))
        assert not command.keeps, "no application of this world commits by name"
        if command.cut is not None:
            raise self.broken("GR6", f"{command} goes back, and nothing was lost")
        ledger.highest = max(ledger.highest, ledger.committed)
        if not self.is_shared:
            # There no epoch tells a verdict that is under way from a later one.
            self._told.is_reset(key, command.offset)
        for offset in range(max(0, ledger.committed), command.offset):
            if not ledger.is_settled(offset):
                ledger.passed.add(offset)
        ledger.committed = command.offset
        ledger.settled.clear()
        ledger.attempts.clear()
        ledger.leases.clear()

    def _settled(self, command: Settled) -> None:
        key, ledger = _key(command), self._begun_ledger(command)
        for offset in _offsets(command.ranges):
            if ledger.is_settled(offset):
                continue
            holder = self._holder(key, offset)
            by = self._told.rejected(key, offset) if command.rejected else set()
            if command.rejected and self.settings.dead_letters:
                raise self.broken("GR2", f"{command} drops what was rejected")
            if holder not in by | (set() if command.rejected else self._told.acked(key, offset)):
                raise self.broken("GR2", f"{holder} never acked {key[1]}@{offset}: {command}")
            if offset in ledger.parking:
                raise self.broken("GR2", f"{command} settles {offset}, which is being parked")
            ledger.settle(offset)

    def _retried(self, command: Retried) -> None:
        key, ledger = _key(command), self._begun_ledger(command)
        for offset in _offsets(command.ranges):
            now = ledger.attempts.get(offset, 1)
            most = self.settings.max_attempts
            self._check_failed(key, ledger, offset, command)
            is_spared = (now >= most and self._lost) or self._is_given_back(key, offset)
            if command.attempt != now + 1 and not (is_spared and command.attempt == now):
                raise self.broken("GR3", f"{command} after delivery {now} of {offset}")
            if self.settings.dead_letters and command.attempt > most:
                raise self.broken("GR3", f"{command}, at most {most}")
            ledger.attempts[offset] = command.attempt
            ledger.leases.pop(offset, None)

    def _parking(self, command: ParkingStarted) -> None:
        key, ledger = _key(command), self._begun_ledger(command)
        for offset in _offsets(command.ranges):
            now = ledger.attempts.get(offset, 1)
            if not self.settings.dead_letters:
                raise self.broken("GR4", f"{command} without dead letters")
            if not self._told.rejected(key, offset):
                self._check_failed(key, ledger, offset, command)
                if now < self.settings.max_attempts:
                    raise self.broken("GR4", f"{command} after delivery {now}")
            if command.attempts != now:
                raise self.broken("GR4", f"{command} after delivery {now}")
            ledger.parking[offset] = command.attempts
            ledger.attempts.pop(offset, None)
            ledger.leases.pop(offset, None)

    def _check_failed(
        self, key: Key, ledger: Ledger, offset: int, command: Retried | ParkingStarted
    ) -> None:
        if ledger.is_settled(offset) or offset in ledger.parking:
            raise self.broken("GR3", f"{command} about {offset}, which is done with")
        holder = self._holder(key, offset)
        failed = self._told.failed(key, offset) | self._told.rejected(key, offset)
        is_told = holder in failed or self._is_given_back(key, offset)
        if not (self._lost or is_told):
            raise self.broken("GR3", f"{holder} told of no failure of {key[1]}@{offset}: {command}")

    def _is_given_back(self, key: Key, offset: int) -> bool:
        return self._holder(key, offset) in self._told.given_back(key, offset)

    def _holder(self, key: Key, offset: int) -> str:
        if self.is_shared:
            return self.ledger(key).leases.get(offset, "nobody")
        return self.owners.get(key, "nobody")

    # -- dead letters ------------------------------------------------------------------------

    def _numbered(self, command: CopyNumbered) -> None:
        ledger = self.ledger(_key(command))
        numbers = (command.producer_id, command.sequence)
        if command.offset not in ledger.parking or command.offset in ledger.numbered:
            raise self.broken("GR4", f"{command} of a record that waits for none")
        if numbers in ledger.numbered.values():
            raise self.broken("GR4", f"{command} numbers two records alike")
        ledger.numbered[command.offset] = numbers

    def _parked(self, command: Parked) -> None:
        ledger = self.ledger(_key(command))
        if command.offset not in ledger.numbered:
            raise self.broken("GR4", f"{command} without numbers")
        ledger.parked[command.offset] += 1
        ledger.settle(command.offset)

    # -- the rest ----------------------------------------------------------------------------

    def _gone(self, command: Gone) -> None:
        key, ledger = _key(command), self.ledger(_key(command))
        if command.log_start > self._told.log_start(key):
            raise self.broken("GR6", f"{command}: it begins at {self._told.log_start(key)}")
        for offset in range(max(0, ledger.committed), command.log_start):
            if not ledger.is_settled(offset):
                ledger.lost.add(offset)
                ledger.settle(offset)
        for offset in [at for at in ledger.parking if at < command.log_start]:
            ledger.settle(offset)

    def _leased(self, command: Leased) -> None:
        ledger = self._begun_ledger(command)
        if command.member_id not in self.members:
            raise self.broken("GR5", f"{command} to one that is not in")
        for offset in range(command.start, command.end):
            free = self.is_shared and offset not in ledger.leases
            if not self.is_shared:
                free = self.owners.get(_key(command)) == command.member_id
            if not free or ledger.is_settled(offset) or offset in ledger.parking:
                raise self.broken("GR5", f"{command}: {offset} is not free")
            if command.attempt != ledger.attempts.get(offset, 1):
                raise self.broken("GR5", f"{command}: {offset} has another attempt")
            ledger.leases[offset] = command.member_id

    def _let_go(self, command: LetGo) -> None:
        ledger = self.ledger(_key(command))
        for offset in [at for at, who in ledger.leases.items() if who == command.member_id]:
            del ledger.leases[offset]

    def _begun_ledger(self, command: Settled | Retried | ParkingStarted | Leased) -> Ledger:
        ledger = self.ledger(_key(command))
        if ledger.committed < 0:
            raise self.broken("GR6", f"{command} before the beginning")
        return ledger


def flat(offsets: Iterable[int]) -> list[int]:
    """Offsets as flat ranges."""
    found: list[int] = []
    for offset in sorted(offsets):
        if found and found[-1] == offset:
            found[-1] = offset + 1
        else:
            found += (offset, offset + 1)
    return found


def is_end(command: Command) -> bool:
    """Whether a command ends its group."""
    return isinstance(command, GroupDeleted)


def settings_of(commands: Sequence[Command]) -> Settings | None:
    """The settings of a group that begins with these commands."""
    first = commands[0]
    return first.settings if isinstance(first, GroupMade) else None


def _key(command: Begun | Settled | Retried | ParkingStarted | CopyNumbered | Parked | Gone | Leased
         | LetGo | OffsetCommitted) -> Key:  # fmt: skip
    return command.topic_uuid, command.partition


def _keys(topics: Sequence[Partitions]) -> Iterator[Key]:
    for row in topics:
        for number in row.numbers:
            yield row.topic_uuid, number


def _offsets(ranges: list[int]) -> Iterator[int]:
    for start, end in zip(ranges[::2], ranges[1::2], strict=True):
        yield from range(start, end)
