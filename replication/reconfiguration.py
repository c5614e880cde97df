"""Selection of the next single-member change on the way to a target membership.

`Raft.change` rejects a step that is not possible yet, and the caller then asks again later. The
first matching row decides:

    | Condition                                                    | Step                |
    |--------------------------------------------------------------|---------------------|
    | The only other voter is unwanted and has stopped responding. | remove it           |
    | A learner is unwanted.                                       | remove it           |
    | A wanted replica is reachable and is not a member.           | add it as a learner |
    | A learner has caught up; an unwanted voter is unreachable.   | remove that voter   |
    | A learner has caught up.                                     | promote it          |
    | All wanted replicas are voters; another voter is unwanted.   | remove that voter   |
    | All wanted replicas are voters; only the leader is unwanted. | transfer leadership |

A reachable voter is removed only after all wanted replicas are voters, so the number of complete
copies never drops. An unreachable voter is removed before a learner is promoted, as in etcd. The
other order would temporarily need three live voters out of four instead of two out of three.
A reachable voter stays until a majority of the others is in sync, or commits would stop. The
controller checks this before a move too, but from reports that are some seconds old.
Without failures, each step brings the membership closer to the target, so the process ends.

See the Raft thesis, sections 4.1 (single-server changes) and 4.2 (learners).
"""

import enum
from collections.abc import Collection
from typing import NamedTuple, Protocol

from ringlog.replication.configuration import Configuration


class StepAction(enum.Enum):
    """The kind of a reconfiguration step. The values appear in log messages."""

    ADD = "is added as a learner"
    PROMOTE = "gets a vote"
    REMOVE = "is removed"
    TRANSFER_LEADERSHIP = "hands leadership over"


class Step(NamedTuple):
    """One reconfiguration action and the member that it applies to."""

    action: StepAction
    member: str
    """Directory UUID of the member."""

    def apply(self, configuration: Configuration) -> Configuration:
        """Return the configuration after this step. Raise ChangeRefused if it is invalid."""
        match self.action:
            case StepAction.ADD:
                return configuration.with_learner(self.member)
            case StepAction.PROMOTE:
                return configuration.promoted(self.member)
            case _:
                return configuration.without(self.member)


class LeaderView(Protocol):
    """The leader's knowledge of the other members."""

    @property
    def me(self) -> str:
        """The directory UUID of the leader."""

    @property
    def is_isolated(self) -> bool:
        """Whether the leader is one of two voters and has lost contact with the other."""

    def is_up(self, member: str) -> bool:
        """Return True if the member's broker is reachable."""

    def is_in_sync(self, member: str) -> bool:
        """Return True if another voter is reachable and is known to keep up with the commits."""

    def may_promote(self, learner: str) -> bool:
        """Return True if the learner has caught up."""


def next_step(now: Configuration, wanted: Collection[str], leader: LeaderView) -> Step | None:
    """Return the next step towards `wanted`, or None if none is needed or possible yet."""
    leaving = [voter for voter in now.voters if voter not in wanted and voter != leader.me]
    if leader.is_isolated and len(now.voters) == 2 and leaving:
        return Step(StepAction.REMOVE, leaving[0])
    for learner in now.learners:
        if learner not in wanted:
            return Step(StepAction.REMOVE, learner)
    for member in wanted:
        if member not in now.members and leader.is_up(member):
            return Step(StepAction.ADD, member)
    for learner in now.learners:
        if leader.may_promote(learner):
            gone = [voter for voter in leaving if not leader.is_up(voter)]
            return Step(StepAction.REMOVE, gone[0]) if gone else Step(StepAction.PROMOTE, learner)
    if any(member not in now.voters for member in wanted):
        return None
    if leaving:
        return _removal(now, leaving, leader)
    return None if leader.me in wanted else Step(StepAction.TRANSFER_LEADERSHIP, leader.me)


def _removal(now: Configuration, leaving: list[str], leader: LeaderView) -> Step | None:
    """Return the removal of a voter, unless that would stop the partition."""
    for voter in leaving:
        if not leader.is_up(voter):
            return Step(StepAction.REMOVE, voter)
    in_sync = {voter for voter in now.voters if voter == leader.me or leader.is_in_sync(voter)}
    for voter in leaving:
        if 2 * len(in_sync - {voter}) > len(now.voters) - 1:
            return Step(StepAction.REMOVE, voter)
    return None
