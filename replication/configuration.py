"""Who takes part in a partition: configurations, the steps between them, the one in force.

Owns which step may follow which configuration, and the configurations from the known commit
position to the log end. Must not know messages, progress or time.

Invariants:
    CF1 Neighbouring configurations differ by one member, or by one promotion; a step never
        leaves a configuration without voters.
    CF2 `current` is that of the last configuration entry in the log, else that at its base: in
        force from its append, and rolled back when it is cut off.
    CF3 Nothing that is not known to be committed is forgotten: who votes in any configuration
        kept may campaign.
    CF4 The generation never goes back: members that a newer assignment asked for are not undone by
        a leader that knows an older one only.

Source: Raft section 6; thesis sections 4.1 to 4.2; Ongaro's correction of single-server changes
(the leader commits an entry of its term first).
"""

import msgspec

from ringlog.storage.state.start_state import StartState
from ringlog.storage.state.voters import decode_voters, encode_voters


class ChangeRefused(Exception):
    """A change of members, or a transfer, that may not be made now. `hint`: the next step."""

    def __init__(self, text: str, *, hint: str = "") -> None:
        super().__init__(text)
        self.hint = hint


class MayNotVote(ChangeRefused):
    """The replica that is to lead has lost its log: it may not vote, hence not lead, for now."""


class Configuration(msgspec.Struct, frozen=True):
    """Directory UUIDs of the replicas, each list sorted."""

    voters: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()
    generation: int = 0
    """Of the newest assignment that asked for a change of members."""

    @classmethod
    def decode(cls, body: bytes) -> "Configuration":
        """Read the body of a configuration entry. Raises WrongDirectory."""
        return cls(*decode_voters(body))

    @classmethod
    def at_base(cls, start: StartState | None) -> "Configuration":
        """The one a log begins with; of nobody while the replica is blank."""
        if start is None:
            return cls()
        return cls(start.configuration, start.learners, start.generation)

    def encode(self) -> bytes:
        """The body of a configuration entry."""
        return encode_voters(self.voters, self.learners, self.generation)

    @property
    def members(self) -> tuple[str, ...]:
        """Voters, then learners."""
        return self.voters + self.learners

    def with_learner(self, member: str) -> "Configuration":
        """Add a replica that is not counted. Raises ChangeRefused."""
        if member in self.members:
            raise ChangeRefused(f"{member} is a member already")
        return msgspec.structs.replace(self, learners=tuple(sorted((*self.learners, member))))

    def promoted(self, member: str) -> "Configuration":
        """Let a learner vote. Raises ChangeRefused."""
        if member not in self.learners:
            raise ChangeRefused(f"{member} is no learner", hint="add it as a learner first")
        learners = tuple(other for other in self.learners if other != member)
        voters = tuple(sorted((*self.voters, member)))
        return msgspec.structs.replace(self, voters=voters, learners=learners)

    def without(self, member: str) -> "Configuration":
        """Remove a voter or a learner. Raises ChangeRefused."""
        if member not in self.members:
            raise ChangeRefused(f"{member} is no member")
        voters = tuple(other for other in self.voters if other != member)
        if not voters:
            raise ChangeRefused(
                f"{member} is the only voter", hint="add and promote another replica first"
            )
        learners = tuple(other for other in self.learners if other != member)
        return msgspec.structs.replace(self, voters=voters, learners=learners)

    def asked_for_by(self, generation: int) -> "Configuration":
        """The same members, asked for by an assignment. Raises ChangeRefused (CF4)."""
        if generation < self.generation:
            raise ChangeRefused(
                f"an assignment of generation {self.generation} asked for these members, "
                f"generation {generation} is older"
            )
        return msgspec.structs.replace(self, generation=generation)


class History:
    """The configurations that may still be in force, by the number of their own entry."""

    __slots__ = ("_kept",)

    def __init__(self, base: Configuration) -> None:
        self._kept: list[tuple[int, Configuration]] = [(-1, base)]

    @property
    def current(self) -> Configuration:
        """The one in force (CF2)."""
        return self._kept[-1][1]

    @property
    def is_pending(self) -> bool:
        """Whether the current one is not known to be committed."""
        return len(self._kept) > 1

    def append(self, n: int, configuration: Configuration) -> None:
        """Own entry `n` was appended and names `configuration`."""
        self._kept.append((n, configuration))

    def truncate(self, end_own: int) -> None:
        """Own entries with n >= `end_own` were cut off."""
        while len(self._kept) > 1 and self._kept[-1][0] >= end_own:
            self._kept.pop()

    def commit(self, end_own: int) -> None:
        """Own entries with n < `end_own` are committed."""
        while len(self._kept) > 1 and self._kept[1][0] < end_own:
            del self._kept[0]

    def is_one_of_two(self, member: str) -> bool:
        """Whether `member` and one other vote in every configuration from the known commit on."""
        voters = [configuration.voters for _n, configuration in self._kept]
        return all(len(two) == 2 and member in two for two in voters)

    def may_campaign(self, member: str) -> bool:
        """Whether `member` votes in any configuration from the known commit on (CF3)."""
        return any(member in configuration.voters for _n, configuration in self._kept)
