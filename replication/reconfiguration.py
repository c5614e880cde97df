"""From the members in force to those that are wanted: which step comes next.

Owns the order of steps. Must not know why members are wanted, or how a step is made: `Raft.change`
refuses what may not be done now, and the same question is asked again later.

The first row that fits:

    | in force is                       | and                                     | then          |
    |-----------------------------------|-----------------------------------------|---------------|
    | one other voter, not wanted       | the leader has not heard of it for long | it is removed |
    | a learner that is not wanted      |                                         | it is removed |
    | a wanted one is no member         | it can be reached                       | it learns     |
    | a wanted learner, caught up       | a voter not wanted cannot be reached    | that one goes |
    | a wanted learner, caught up       |                                         | it votes      |
    | every wanted one as a voter       | another voter is not wanted             | it is removed |
    | every wanted one as a voter       | only the leader itself is not wanted    | another leads |

Invariants:
    SU1 A voter that can be reached is removed only once every wanted member votes: at no time are
        there fewer that hold everything than before.
    SU2 A voter that cannot be reached goes before another gets a vote: with it still counted, three
        living ones of four would be needed in between, instead of two of three.
    SU3 Steps end: with nobody failing, each brings the members nearer to what is wanted.

Source: Raft thesis section 4.1 (one member at a time) and 4.2.2 (learners); the order for a dead
member is etcd's: remove, then add.
"""

import enum
from collections.abc import Collection
from typing import NamedTuple, Protocol

from ringlog.replication.configuration import Configuration


class Deed(enum.Enum):
    """What can be done to one member."""

    ADD = "is added as a learner"
    PROMOTE = "gets a vote"
    REMOVE = "is removed"
    HAND_OVER = "hands leadership over"


class Step(NamedTuple):
    """One deed."""

    deed: Deed
    member: str
    """Directory UUID."""

    def apply(self, configuration: Configuration) -> Configuration:
        """The configuration after a change of members. Raises ChangeRefused."""
        match self.deed:
            case Deed.ADD:
                return configuration.with_learner(self.member)
            case Deed.PROMOTE:
                return configuration.promoted(self.member)
            case _:
                return configuration.without(self.member)


class Standing(Protocol):
    """What the leader knows of the others."""

    @property
    def me(self) -> str:
        """Directory UUID of the leader."""

    @property
    def is_lonely(self) -> bool:
        """Whether it leads one other voter and has not heard of it for an election timeout."""

    def is_up(self, member: str) -> bool:
        """Whether it can be reached."""

    def may_promote(self, learner: str) -> bool:
        """Whether a learner has caught up."""


def next_step(now: Configuration, wanted: Collection[str], leader: Standing) -> Step | None:
    """The step that comes next; None: there is none, or what it needs is not there yet."""
    parting = [voter for voter in now.voters if voter not in wanted and voter != leader.me]
    if leader.is_lonely and len(now.voters) == 2 and parting:
        return Step(Deed.REMOVE, parting[0])
    for learner in now.learners:
        if learner not in wanted:
            return Step(Deed.REMOVE, learner)
    for member in wanted:
        if member not in now.members and leader.is_up(member):
            return Step(Deed.ADD, member)
    for learner in now.learners:
        if leader.may_promote(learner):
            gone = [voter for voter in parting if not leader.is_up(voter)]
            return Step(Deed.REMOVE, gone[0]) if gone else Step(Deed.PROMOTE, learner)
    if any(member not in now.voters for member in wanted):
        return None
    if parting:
        return Step(Deed.REMOVE, parting[0])
    return None if leader.me in wanted else Step(Deed.HAND_OVER, leader.me)
