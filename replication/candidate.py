"""Elections: who gets a vote, and what a candidate does.

Owns trials (pre-votes), votes and campaigns. Must not know what a leader does.

Invariants:
    EL1 A trial changes no state of the voter, nor the term of anybody who is refused.
    EL2 A vote goes to one candidate per term whose last term and log end are not behind, nor behind
        those of a log that was given up here.
    EL3 While a leader lives, neither a trial nor a vote is granted, unless the leader itself
        hands over.
    EL4 A candidate counts its own vote once it is durable, and only if it is a voter.
    EL5 Who is missing in the configuration is answered all the same: it may be newer than ours.
    EL6 All replicas of a new partition are made with the same vote in the first term, so that its
        preferred leader needs no write of anybody to be elected. It asks for these votes once, in
        the process that made it: a later one cannot know what it had said in that term.

Source: Raft sections 5.2, 5.4.1 and 6; thesis sections 4.2.3 and 9.6.
"""

import msgspec

from ringlog.replication.messages import (
    Append,
    Heartbeat,
    Message,
    Payload,
    Reset,
    Vote,
    VoteAnswer,
)
from ringlog.replication.quorum import is_majority
from ringlog.replication.state import Replica, Role, RoleName
from ringlog.storage.types import LeaderEpoch


def on_vote(replica: Replica, candidate: str, request: Vote) -> None:
    """Answer a request for a vote, of any term; silence where a living leader forbids it."""
    if request.is_trial:
        granted = (
            request.term > replica.term
            and not _is_led(replica)
            and replica.is_covered_by(request.last_term, request.end)
        )
        term = request.term if granted else replica.term
        replica.send(candidate, VoteAnswer(term, is_trial=True, granted=granted))
        return
    if _is_led(replica) and not request.by_transfer:
        return
    if request.term > replica.term:
        replica.adopt(request.term)
    granted = (
        request.term == replica.term
        and replica.state.voted_for in {None, candidate}
        and replica.role_name is not RoleName.LEADER
        and replica.is_covered_by(request.last_term, request.end)
    )
    if granted and replica.state.voted_for is None:
        replica.save(msgspec.structs.replace(replica.state, voted_for=candidate))
        replica.follow(None)
    replica.send(candidate, VoteAnswer(replica.term, is_trial=False, granted=granted))


def campaign(replica: Replica, name: RoleName) -> None:
    """Ask for votes, if this replica may and where it is any use."""
    if replica.may_campaign:
        replica.become(name)


def _is_led(replica: Replica) -> bool:
    return replica.role_name is RoleName.LEADER or replica.is_sticky


class Candidate(Role):
    """Asks for votes, or first whether there would be any (`is_trial`).

    With `is_first` for those that were cast when the partition was made.
    """

    __slots__ = ("_by_transfer", "_granted", "_is_first", "_is_trial", "_replica")

    def __init__(
        self,
        replica: Replica,
        *,
        is_trial: bool = False,
        is_first: bool = False,
        by_transfer: bool = False,
    ) -> None:
        self._replica = replica
        self._is_trial = is_trial
        self._is_first = is_first
        self._by_transfer = by_transfer
        self._granted: set[str] = set()

    def begin(self) -> None:
        """Ask every other voter; the term changes only in a later, real campaign."""
        replica = self._replica
        replica.wait_for_election()
        is_known = self._is_trial or self._is_first
        if not is_known:
            replica.enter(replica.term + 1, voted_for=replica.me)
        for voter in replica.others:
            self._ask(voter)
        if is_known:
            self._count(replica.me)

    def on_state_saved(self) -> None:
        """Its own vote is durable (EL4)."""
        if not self._is_trial:
            self._count(self._replica.me)

    def on_vote_answer(self, voter: str, answer: VoteAnswer) -> None:
        """Count a vote that was granted to this candidacy."""
        term = self._replica.term + 1 if self._is_trial else self._replica.term
        if answer.granted and answer.is_trial == self._is_trial and answer.term == term:
            self._count(voter)

    def on_message(self, sender: str, message: Message, payload: Payload, /) -> None:
        """Follow the leader that has been elected meanwhile; anything else is late."""
        if isinstance(message, Append | Heartbeat | Reset):
            self._replica.follow(sender)
            self._replica.role.on_message(sender, message, payload)

    def on_deadline(self) -> None:
        """Try again, with a trial."""
        if self._replica.election_is_due():
            self._replica.wait_for_election()
            campaign(self._replica, RoleName.PRE_CANDIDATE)

    def on_peer(self, peer: str, *, is_up: bool) -> None:
        """Ask once more who could not be reached before."""
        if is_up and peer in self._replica.others and peer not in self._granted:
            self._ask(peer)

    def _ask(self, voter: str) -> None:
        replica = self._replica
        term = LeaderEpoch(replica.term + self._is_trial)
        last_term, end = replica.view.last_term, replica.view.end
        replica.send(
            voter,
            Vote(term, last_term, end, is_trial=self._is_trial, by_transfer=self._by_transfer),
        )

    def _count(self, voter: str) -> None:
        replica = self._replica
        self._granted.add(voter)
        if not is_majority(self._granted, replica.history.current.voters):
            return
        if self._is_trial:
            replica.become(RoleName.CANDIDATE)
        else:
            replica.become(RoleName.LEADER, replica.me)
