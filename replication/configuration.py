"""Raft configurations (the voters and learners of a partition) and their history.

- Consecutive configurations differ by one member or one promotion, and have at least one voter.
- A configuration takes effect when its entry is appended, and is rolled back if the entry is
  truncated. A log without a configuration entry uses the configuration at its base.
- Earlier configurations are kept until a later one is known to be committed. A voter in any of them
  may still campaign.
- The generation never decreases, so a leader that knows only an old replica assignment cannot undo
  a change that a newer assignment requested.

See the Raft paper, section 6, and the Raft thesis, sections 4.1 and 4.2. Following Ongaro's
correction to single-server changes, a leader commits an entry of its own term before any change.
"""

import msgspec

from ringlog.storage.state.start_state import StartState
from ringlog.storage.state.voters import decode_voters, encode_voters


class ChangeRefused(Exception):
    """A membership change, leadership transfer or similar request was rejected.

    `hint` suggests the next step.
    """

    def __init__(self, text: str, *, hint: str = "") -> None:
        super().__init__(text)
        self.hint = hint


class MayNotVote(ChangeRefused):
    """The target of a leadership transfer has lost its log and cannot lead yet."""


class Configuration(msgspec.Struct, frozen=True):
    """The members of a Raft group, as sorted tuples of data directory UUIDs."""

    voters: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()
    generation: int = 0
    """Generation of the newest replica assignment that requested a membership change."""

    @classmethod
    def decode(cls, body: bytes) -> Configuration:
        """Decode a configuration entry's body. Raise WrongDirectory for an unknown format."""
        return cls(*decode_voters(body))

    @classmethod
    def at_base(cls, start: StartState | None) -> Configuration:
        """Return the configuration at the base of a log, or an empty one if there is no log."""
        if start is None:
            return cls()
        return cls(start.configuration, start.learners, start.generation)

    def encode(self) -> bytes:
        """Encode this configuration as the body of a control entry."""
        return encode_voters(self.voters, self.learners, self.generation)

    @property
    def members(self) -> tuple[str, ...]:
        """The voters, followed by the learners."""
        return self.voters + self.learners

    def with_learner(self, member: str) -> Configuration:
        """Return a copy with a new learner. Raise ChangeRefused if it is already a member."""
        if member in self.members:
            raise ChangeRefused(f"{member} is already a member")
        return msgspec.structs.replace(self, learners=tuple(sorted((*self.learners, member))))

    def promoted(self, member: str) -> Configuration:
        """Return a copy with a learner promoted. Raise ChangeRefused if it is not a learner."""
        if member not in self.learners:
            raise ChangeRefused(f"{member} is not a learner", hint="add it as a learner first")
        learners = tuple(other for other in self.learners if other != member)
        voters = tuple(sorted((*self.voters, member)))
        return msgspec.structs.replace(self, voters=voters, learners=learners)

    def without(self, member: str) -> Configuration:
        """Return a copy without the given voter or learner.

        Raises:
            ChangeRefused: `member` is not a member, or is the only voter.
        """
        if member not in self.members:
            raise ChangeRefused(f"{member} is not a member")
        voters = tuple(other for other in self.voters if other != member)
        if not voters:
            raise ChangeRefused(
                f"{member} is the only voter", hint="add and promote another replica first"
            )
        learners = tuple(other for other in self.learners if other != member)
        return msgspec.structs.replace(self, voters=voters, learners=learners)

    def with_generation(self, generation: int) -> Configuration:
        """Return a copy with the given generation. Raise ChangeRefused if that is lower."""
        if generation < self.generation:
            raise ChangeRefused(
                "the current membership comes from assignment generation "
                f"{self.generation}, which is newer than generation {generation}"
            )
        return msgspec.structs.replace(self, generation=generation)


class ConfigurationHistory:
    """The last configuration known to be committed, and all later ones in the log.

    Each configuration is stored with the number of its control entry.
    """

    __slots__ = ("_configurations",)

    def __init__(self, base: Configuration) -> None:
        self._configurations: list[tuple[int, Configuration]] = [(-1, base)]

    @property
    def current(self) -> Configuration:
        """The latest configuration, which is in effect even if it is uncommitted."""
        return self._configurations[-1][1]

    @property
    def is_pending(self) -> bool:
        """Whether the current configuration is not yet known to be committed."""
        return len(self._configurations) > 1

    def append(self, n: int, configuration: Configuration) -> None:
        """Record the configuration in the newly appended control entry number `n`."""
        self._configurations.append((n, configuration))

    def truncate(self, end_own: int) -> None:
        """Drop the configurations of control entries numbered `end_own` or higher."""
        while len(self._configurations) > 1 and self._configurations[-1][0] >= end_own:
            self._configurations.pop()

    def commit(self, end_own: int) -> None:
        """Mark control entries below `end_own` as committed, and drop older configurations."""
        while len(self._configurations) > 1 and self._configurations[1][0] < end_own:
            del self._configurations[0]

    def is_one_of_two_voters(self, member: str) -> bool:
        """Return True if every stored configuration has two voters, including `member`."""
        voters = [configuration.voters for _n, configuration in self._configurations]
        return all(len(two) == 2 and member in two for two in voters)

    def may_campaign(self, member: str) -> bool:
        """Return True if `member` is a voter in any stored configuration."""
        return any(member in configuration.voters for _n, configuration in self._configurations)
