"""A simple reference model of a consumer group, built from its committed commands.

The model tracks members, partition owners and the state of each single record. It shares no logic
with the state machine in `broker.groups`, and has no notion of brokers or time. Each command must
obey these rules:

- GR1: A partition is granted only when it has no owner, only to a current member, and in a new
  epoch. Only its owner releases it. An `exclusive` group has at most one member.
- GR2: A record is finished only if its current owner (in `shared` mode, its lease holder) acked it,
  or rejected it in a group without a dead-letter topic. One that compaction may have removed needs
  no ack and no dead letter.
- GR3: Each delivery counts once. A record's attempt number grows by one, up to the maximum, when a
  member reports a failure or expires. A record that was returned unprocessed keeps its attempt
  number.
- GR4: A record is dead-lettered only after a reject or after its last attempt. The copy gets its
  producer sequence number before it is stored.
- GR5: Only unfinished records that no member holds are leased. If isolation is abandoned, a member
  gets its batch again as an ordinary lease.
- GR6: A group starts at the log start offset, and skips only records that retention has removed.
  Simulated logs never lose committed records, so a leader change never rewinds a group.
- GR10: A reset holds. A member's explicit commit finishes only records that were polled after the
  last reset that covers them, and never moves the group back to before that reset's offset.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

from ringlog.broker.groups.state.commands import (
    LEFT,
    Begun,
    CareEnded,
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
from ringlog.tools.simulator.violation import Violation

Key = tuple[bytes, int]
"""A partition, identified by topic UUID and partition number."""

BY_MEMBER = "member"
"""The metadata of a member's explicit commit. A reset has none."""


class MemberHistory(Protocol):
    """The members' acknowledgements and the log start offsets, as the model needs them."""

    def acked(self, key: Key, offset: int) -> set[str]:
        """Return the ids of the members that acked the record."""

    def rejected(self, key: Key, offset: int) -> set[str]:
        """Return the ids of the members that rejected the record."""

    def failed(self, key: Key, offset: int) -> set[str]:
        """Return the ids of the members that nacked the record or let it time out."""

    def returned(self, key: Key, offset: int) -> set[str]:
        """Return the ids of the members that returned the record unprocessed."""

    def on_reset(self, key: Key, offset: int) -> None:
        """Forget all acknowledgements from `offset` on, after an offset reset."""

    def log_start(self, key: Key) -> int:
        """Return the highest log start offset that any broker can have seen."""

    def may_be_compacted(self, key: Key, offset: int) -> bool:
        """Return True if compaction may have removed the record from a replica."""


class PartitionModel:
    """A group's progress on one partition, tracked record by record."""

    def __init__(self) -> None:
        self.committed = -1
        self.highest = -1
        """The highest committed offset before the last offset reset."""
        self.reset_to = 0
        self.finished: set[int] = set()
        self.attempts: dict[int, int] = {}
        """The next attempt number of each failed record, by offset."""
        self.attempts_at_resets: dict[int, set[int]] = {}
        """The attempts that were leased during an offset reset. They can still fail after it."""
        self.dead_lettering: dict[int, int] = {}
        """The attempt count of each record that is being dead-lettered, by offset."""
        self.sequences: dict[int, tuple[int, int]] = {}
        """The (producer id, epoch) of each pending dead letter, by offset."""
        self.leases: dict[int, str] = {}
        self.is_isolated: dict[int, bool] = {}
        """Whether each record's last lease was in an isolation batch."""
        self.dead_lettered: Counter[int] = Counter()
        """The number of times that each record was dead-lettered, by offset."""
        self.lost: set[int] = set()
        self.compacted: set[int] = set()
        """The offsets that were finished as gaps."""
        self.skipped: set[int] = set()
        """The offsets that an offset reset skipped."""

    def is_finished(self, offset: int) -> bool:
        """Return True if the record is finished and needs no further delivery."""
        return offset < self.committed or offset in self.finished

    def finish(self, offset: int) -> None:
        """Mark a record as finished and advance the committed offset if possible."""
        self.attempts.pop(offset, None)
        self.dead_lettering.pop(offset, None)
        self.sequences.pop(offset, None)
        self.leases.pop(offset, None)
        if offset >= self.committed:
            self.finished.add(offset)
        while self.committed in self.finished:
            self.finished.discard(self.committed)
            self.committed += 1


class Member(NamedTuple):
    """A member's epoch, and the epoch in which it was granted each partition."""

    epoch: int
    owned: dict[Key, int]


class GroupModel:
    """The reference model of one group.

    Attributes:
        moves: The number of commands that granted or released partitions.
    """

    def __init__(
        self, group_id: str, settings: Settings, history: MemberHistory, number: int
    ) -> None:
        """Create the model of a new group that is stored in partition `number` of `__groups`."""
        self.group_id = group_id
        self.number = number
        self.settings = settings
        self.members: dict[str, Member] = {}
        self.owners: dict[Key, str] = {}
        self.partitions: dict[Key, PartitionModel] = {}
        self.moves = 0
        self._history = history
        self._expired: set[str] = set()
        """The members that expire in the list of commands that is being applied."""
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
            ParkingStarted: self._dead_letter_started,
            CopyNumbered: self._sequence_assigned,
            Parked: self._dead_letter_stored,
            Gone: self._removed_by_retention,
            Leased: self._leased,
            LetGo: self._leases_released,
            CareEnded: lambda _command: None,
            GroupAltered: self._altered,
            GroupEmptied: lambda _command: None,
            TopicMet: lambda _command: None,
            TopicNamed: lambda _command: None,
        }

    @property
    def is_shared(self) -> bool:
        """Whether the group is in `shared` mode, where members lease records."""
        return self.settings.group_mode == "shared"

    def partition(self, key: Key) -> PartitionModel:
        """Return the group's state for a partition, creating it if needed."""
        return self.partitions.setdefault(key, PartitionModel())

    def apply(self, commands: Sequence[Command]) -> None:
        """Apply commands that were logged together. Raise `Violation` if one breaks a rule."""
        self._expired = {
            row.member_id for row in commands if isinstance(row, MemberLeft) and row.reason != LEFT
        }
        for command in commands:
            self._rules[type(command)](command)

    def violation(self, rule: str, text: str) -> Violation:
        """Return a `Violation` whose message names this group."""
        return Violation(rule, f"group {self.group_id}: {text}")

    # -- members -----------------------------------------------------------------------------

    def _joined(self, command: MemberJoined) -> None:
        if command.member_id in self.members:
            raise self.violation("GR1", f"{command.member_id} joined twice")
        if self.members and self.settings.group_mode == "exclusive":
            raise self.violation(
                "GR1", f"{command.member_id} joined an exclusive group with {list(self.members)}"
            )
        self.members[command.member_id] = Member(1, {})

    def _left(self, command: MemberLeft) -> None:
        member = self.members.pop(command.member_id, None)
        if member is None:
            raise self.violation("GR1", f"{command.member_id} left but was not a member")
        for key in member.owned:
            del self.owners[key]

    def _granted(self, command: PartitionsGranted) -> None:
        member = self.members.get(command.member_id)
        if member is None or command.epoch <= member.epoch:
            raise self.violation(
                "GR1", f"{command} has an unknown member or a stale epoch: {member}"
            )
        self.members[command.member_id] = Member(command.epoch, member.owned)
        self.moves += 1
        if self.is_shared and command.topics:
            raise self.violation("GR1", f"{command} grants partitions in shared mode")
        for key in _keys(command.topics):
            owner = self.owners.setdefault(key, command.member_id)
            if key in member.owned or owner != command.member_id:
                raise self.violation("GR1", f"{command} grants a partition that {owner} owns")
            member.owned[key] = command.epoch

    def _released(self, command: PartitionsReleased) -> None:
        self.moves += 1
        for key in _keys(command.topics):
            if self.owners.pop(key, None) != command.member_id:
                raise self.violation("GR1", f"{command} releases a partition it does not own")
            del self.members[command.member_id].owned[key]

    def _altered(self, command: GroupAltered) -> None:
        self.settings = command.settings

    # -- acknowledgements --------------------------------------------------------------------

    def _begun(self, command: Begun) -> None:
        state = self.partition(_key(command))
        if state.committed >= 0:
            raise self.violation(
                "GR6", f"{command}, but offset {state.committed} is already committed"
            )
        if command.offset > self._history.log_start(_key(command)):
            raise self.violation("GR6", f"{command} starts after the log start offset")
        state.committed = command.offset

    def _offset_committed(self, command: OffsetCommitted) -> None:
        key, state = _key(command), self.partition(_key(command))
        if command.cut is not None:
            raise self.violation("GR6", f"{command} rewinds, but the log lost no records")
        if command.metadata == BY_MEMBER:
            self._member_committed(command)
            if command.keeps:
                return
        state.reset_to = command.offset
        state.highest = max(state.highest, state.committed)
        if not self.is_shared:
            # In shared mode, no epoch separates in-flight acknowledgements from later ones.
            self._history.on_reset(key, command.offset)
        else:
            for offset in state.leases:
                attempt = state.attempts.get(offset, 1)
                state.attempts_at_resets.setdefault(offset, set()).add(attempt)
        for offset in range(max(0, state.committed), command.offset):
            if not state.is_finished(offset):
                state.skipped.add(offset)
        state.committed = command.offset
        state.finished.clear()
        state.attempts.clear()
        state.leases.clear()

    def _member_committed(self, command: OffsetCommitted) -> None:
        key, state = _key(command), self.partition(_key(command))
        if command.offset < state.reset_to:
            raise self.violation("GR10", f"{command} undoes the reset to {state.reset_to}")
        for offset in range(state.committed, command.offset):
            if not (state.is_finished(offset) or self._history.acked(key, offset)):
                if offset < self._history.log_start(key):
                    state.lost.add(offset)
                elif self._history.may_be_compacted(key, offset):
                    state.compacted.add(offset)
                elif offset not in state.dead_lettering:
                    raise self.violation(
                        "GR10", f"{command} finishes {offset}, which was not polled since a reset"
                    )
            state.finish(offset)

    def _settled(self, command: Settled) -> None:
        key, state = _key(command), self._started_partition(command)
        for offset in _offsets(command.ranges):
            if state.is_finished(offset):
                continue
            holder = self._holder(key, offset)
            by = self._history.rejected(key, offset) if command.rejected else set()
            if command.rejected and self.settings.dead_letters:
                raise self.violation("GR2", f"{command} drops a record that needs a dead letter")
            if holder not in by | (set() if command.rejected else self._history.acked(key, offset)):
                if not self._history.may_be_compacted(key, offset):
                    raise self.violation(
                        "GR2", f"{holder} never acked {key[1]}@{offset}: {command}"
                    )
                state.compacted.add(offset)
            if offset in state.dead_lettering:
                raise self.violation(
                    "GR2", f"{command} finishes {offset} while it is being dead-lettered"
                )
            state.finish(offset)

    def _retried(self, command: Retried) -> None:
        key, state = _key(command), self._started_partition(command)
        for offset in _offsets(command.ranges):
            now = state.attempts.get(offset, 1)
            earlier = state.attempts_at_resets.get(offset, ())
            if command.attempt in earlier and self._was_returned(key, offset):
                now = max(now, command.attempt)
            elif command.attempt - 1 in earlier:
                now = max(now, command.attempt - 1)
            maximum = self.settings.max_attempts
            self._check_failed(key, state, offset, command)
            is_spared = (now >= maximum and self._expired) or self._was_returned(key, offset)
            if command.attempt != now + 1 and not (is_spared and command.attempt == now):
                raise self.violation(
                    "GR3", f"{command} cannot follow attempt {now} of offset {offset}"
                )
            if self.settings.dead_letters and command.attempt > maximum:
                raise self.violation("GR3", f"{command} exceeds max_attempts of {maximum}")
            state.attempts[offset] = command.attempt
            state.leases.pop(offset, None)

    def _dead_letter_started(self, command: ParkingStarted) -> None:
        key, state = _key(command), self._started_partition(command)
        for offset in _offsets(command.ranges):
            now = state.attempts.get(offset, 1)
            if command.attempts in state.attempts_at_resets.get(offset, ()):
                now = max(now, command.attempts)
            if not self.settings.dead_letters:
                raise self.violation("GR4", f"{command}, but the group has no dead-letter topic")
            if not self._history.rejected(key, offset):
                self._check_failed(key, state, offset, command)
                if now < self.settings.max_attempts:
                    raise self.violation("GR4", f"{command} after only {now} attempts")
            if command.attempts != now:
                raise self.violation("GR4", f"{command}, but the record had {now} attempts")
            state.dead_lettering[offset] = command.attempts
            state.attempts.pop(offset, None)
            state.leases.pop(offset, None)

    def _check_failed(
        self, key: Key, state: PartitionModel, offset: int, command: Retried | ParkingStarted
    ) -> None:
        if state.is_finished(offset) or offset in state.dead_lettering:
            raise self.violation(
                "GR3", f"{command} fails {offset}, which is finished or being dead-lettered"
            )
        holder = self._holder(key, offset)
        failed = self._history.failed(key, offset) | self._history.rejected(key, offset)
        is_reported = holder in failed or self._was_returned(key, offset)
        if not (self._expired or is_reported):
            raise self.violation(
                "GR3", f"{holder} reported no failure of {key[1]}@{offset}: {command}"
            )

    def _was_returned(self, key: Key, offset: int) -> bool:
        return self._holder(key, offset) in self._history.returned(key, offset)

    def _holder(self, key: Key, offset: int) -> str:
        if self.is_shared:
            return self.partition(key).leases.get(offset, "nobody")
        return self.owners.get(key, "nobody")

    # -- dead letters ------------------------------------------------------------------------

    def _sequence_assigned(self, command: CopyNumbered) -> None:
        state = self.partition(_key(command))
        numbers = (command.producer_id, command.producer_epoch)
        if numbers in state.sequences.values():
            raise self.violation("GR4", f"{command} reuses a sequence number")
        for offset in (command.offset, *command.others):
            if offset not in state.dead_lettering or offset in state.sequences:
                raise self.violation("GR4", f"{command} for a record that needs no sequence number")
            state.sequences[offset] = numbers

    def _dead_letter_stored(self, command: Parked) -> None:
        state = self.partition(_key(command))
        for offset in (command.offset, *command.others):
            if not command.is_stored:
                if command.is_lost or not self._history.may_be_compacted(_key(command), offset):
                    raise self.violation("GR4", f"{command} gives up a record that still exists")
                state.lost.add(offset)
            elif offset not in state.sequences:
                raise self.violation("GR4", f"{command} before the copy had a sequence number")
            else:
                state.dead_lettered[offset] += 1
            state.finish(offset)

    # -- retention and leases ----------------------------------------------------------------

    def _removed_by_retention(self, command: Gone) -> None:
        key, state = _key(command), self.partition(_key(command))
        if command.log_start > self._history.log_start(key):
            raise self.violation(
                "GR6", f"{command}, but the log starts at {self._history.log_start(key)}"
            )
        for offset in range(max(0, state.committed), command.log_start):
            if not state.is_finished(offset):
                state.lost.add(offset)
                state.finish(offset)
        for offset in [at for at in state.dead_lettering if at < command.log_start]:
            state.finish(offset)

    def _leased(self, command: Leased) -> None:
        state = self._started_partition(command)
        if command.member_id not in self.members:
            raise self.violation("GR5", f"{command} leases to an unknown member")
        for offset in range(command.start, command.end):
            free = self.is_shared and offset not in state.leases
            if not self.is_shared:
                free = self.owners.get(_key(command)) == command.member_id
            elif state.leases.get(offset) == command.member_id:
                free = state.is_isolated[offset] and not command.is_alone
            if not free or state.is_finished(offset) or offset in state.dead_lettering:
                raise self.violation("GR5", f"{command}: offset {offset} cannot be leased")
            if command.attempt != state.attempts.get(offset, 1):
                raise self.violation("GR5", f"{command}: wrong attempt number for offset {offset}")
            state.leases[offset] = command.member_id
            state.is_isolated[offset] = command.is_alone

    def _leases_released(self, command: LetGo) -> None:
        state = self.partition(_key(command))
        for offset in [at for at, who in state.leases.items() if who == command.member_id]:
            del state.leases[offset]

    def _started_partition(
        self, command: Settled | Retried | ParkingStarted | Leased
    ) -> PartitionModel:
        state = self.partition(_key(command))
        if state.committed < 0:
            raise self.violation("GR6", f"{command} before the partition has a committed offset")
        return state


def to_ranges(offsets: Iterable[int]) -> list[int]:
    """Return the offsets as half-open ranges in one flat list: [start, end, start, end, ...]."""
    found: list[int] = []
    for offset in sorted(offsets):
        if found and found[-1] == offset:
            found[-1] = offset + 1
        else:
            found += (offset, offset + 1)
    return found


def deletes_group(command: Command) -> bool:
    """Return True if the command deletes its group."""
    return isinstance(command, GroupDeleted)


def settings_of(commands: Sequence[Command]) -> Settings | None:
    """Return the group's settings if the first command creates the group, otherwise None."""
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
