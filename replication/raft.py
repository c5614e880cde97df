"""Raft for one partition: the events, the rules of terms, and the table of roles.

Owns what holds in every role: later terms are adopted, earlier ones answered. The roles are in
`election`, `following` and `leading`; what they share is in `replica`. Must not know files,
sockets, clocks or users: `replication.driver` stores, sends and waits.

Invariants:
    RA1 A message of a later term is adopted before it is looked at, but for a trial, a trial
        that was granted, and a vote that a living leader forbids.
    RA2 A leader of an earlier term is told so; its other messages change nothing.
    RA3 Each event returns its effects in order; a `Send` rests only on states asked for before.

Source: Raft section 5.1 and figure 2.
"""

import random
from collections.abc import Callable, Mapping
from functools import partial
from types import MappingProxyType
from typing import Final

from ringlog.replication.candidate import Candidate, campaign, on_vote
from ringlog.replication.configuration import ChangeRefused, Configuration, MayNotVote
from ringlog.replication.effects import Confirmed, Effect, Read
from ringlog.replication.entry_cache import TailBudget
from ringlog.replication.follower import Follower
from ringlog.replication.leader import Leader, Transfer
from ringlog.replication.log_view import RaftView
from ringlog.replication.messages import (
    Append,
    Heartbeat,
    HeartbeatAnswer,
    Message,
    Payload,
    Refused,
    Reset,
    Vote,
    VoteAnswer,
)
from ringlog.replication.progress import Sending
from ringlog.replication.quorum import is_majority
from ringlog.replication.state import RaftSettings, Replica, Role, RoleName
from ringlog.replication.unsafe_recovery import force
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import FIRST_TERM, RaftState
from ringlog.storage.types import LOG_BEGIN, Buffer, LeaderEpoch, Offset, Position

ROLES: Final[Mapping[RoleName, Callable[[Replica], Role]]] = MappingProxyType(
    {
        RoleName.FOLLOWER: Follower,
        RoleName.PRE_CANDIDATE: partial(Candidate, is_trial=True),
        RoleName.CANDIDATE: Candidate,
        RoleName.FIRST_CANDIDATE: partial(Candidate, is_first=True),
        RoleName.SUCCESSOR: partial(Candidate, by_transfer=True),
        RoleName.LEADER: Leader,
    }
)
"""What plays each role."""


class Raft:
    """One replica of one partition (`replication.effects.Replicator`).

    Attributes:
        view: its log.
    """

    __slots__ = ("_is_untried", "_replica", "view")

    def __init__(
        self,
        log: PartitionLog,
        state: RaftState,
        *,
        me: str,
        rng: random.Random,
        settings: RaftSettings | None = None,
        budget: TailBudget | None = None,
        is_new: bool = False,
        has_room: Callable[[], bool] | None = None,
    ) -> None:
        """Take over after recovery.

        Args:
            log: recovered; shared with the driver.
            state: as found on disk.
            me: directory UUID of this replica.
            rng: draws election timeouts.
            settings: the same on all replicas.
            budget: what all tails of the broker share; one of its own by default.
            is_new: this process has just made the replica, so that nobody has campaigned with the
                vote that it was made with.
            has_room: whether batches of a leader may be taken just now; by default always.
        """
        self.view = RaftView(log, budget or TailBudget())
        self._replica = Replica(me, self.view, state, rng, settings or RaftSettings(), ROLES)
        if has_room is not None:
            self._replica.has_room = has_room
        self._is_untried = is_new

    # -- facts

    @property
    def me(self) -> str:
        """Directory UUID of this replica."""
        return self._replica.me

    @property
    def term(self) -> LeaderEpoch:
        """Term this replica is in."""
        return self._replica.term

    @property
    def role(self) -> RoleName:
        """Role it plays."""
        return self._replica.role_name

    @property
    def leader(self) -> str | None:
        """Directory UUID of the leader of the term, if it is known."""
        return self._replica.leader

    @property
    def known_leader(self) -> tuple[str | None, LeaderEpoch]:
        """`leader` and `term` at once: they are asked for of all partitions."""
        replica = self._replica
        return replica.leader, replica.state.term

    @property
    def is_being_filled(self) -> bool:
        """Whether its log was lost, or missed a recovery, and is not known to be whole yet."""
        return not self._replica.may_vote

    @property
    def gives_no_vote(self) -> bool:
        """Whether nobody can be elected with its help before a leader has filled it."""
        state = self._replica.state
        return not self._replica.may_vote and state.given_up_end is None

    @property
    def leads(self) -> bool:
        """Whether batches may be appended here; not while it hands over, or is lonely."""
        role = self._replica.role
        return isinstance(role, Leader) and role.transfer is None and not role.is_lonely

    @property
    def is_handing_over(self) -> bool:
        """Whether it leads, and leadership is on its way to another."""
        role = self._replica.role
        return isinstance(role, Leader) and role.transfer is not None

    @property
    def is_lonely(self) -> bool:
        """Whether it leads one other voter, and has not heard of it for an election timeout."""
        role = self._replica.role
        return isinstance(role, Leader) and role.is_lonely

    @property
    def is_changing(self) -> bool:
        """Whether the configuration in force is not known to be committed."""
        return self._replica.history.is_pending

    @property
    def knows_commit(self) -> bool:
        """Whether it leads and knows what is committed in the group."""
        role = self._replica.role
        return isinstance(role, Leader) and role.knows_commit

    @property
    def committed(self) -> Position:
        """Commit position known here (exclusive)."""
        return self._replica.commit

    @property
    def configuration(self) -> Configuration:
        """The configuration in force."""
        return self._replica.history.current

    @property
    def state(self) -> RaftState:
        """Term, vote and life as asked to be saved last."""
        return self._replica.state

    # -- events

    def start(self, now_ms: int) -> list[Effect]:
        """Begin. A sole voter campaigns at once."""
        replica = self._at(now_ms)
        if self.view.last_term > replica.term:
            # The entries of a term reached the disk before the term itself did.
            replica.enter(self.view.last_term)
        replica.follow(None)
        if replica.history.current.voters == (replica.me,):
            self._campaign()
        return replica.take_effects()

    def on_message(
        self, sender: str, message: Message, payload: Payload, now_ms: int, *, wall_ms: int = 0
    ) -> list[Effect]:
        """A message from the replica in directory `sender`, as its link has proven.

        `wall_ms` is the wall clock, for rolling segments by age.

        Raises:
            BadMessage: nobody who keeps the rules sends it; nothing was changed but the term.
        """
        replica = self._replica
        replica.now_ms = now_ms
        self.view.wall_ms = wall_ms
        kind = type(message)
        if (kind is Heartbeat or kind is HeartbeatAnswer) and message.term == replica.state.term:
            # All that idle groups say.
            replica.role.on_message(sender, message, payload)
            return replica.take_effects()
        match message:
            case Vote():
                on_vote(replica, sender, message)
            case VoteAnswer() if message.is_trial and message.granted:
                self._count(sender, message)
            case _ if message.term < replica.term:
                self._answer_late(sender, message)
            case _:
                if message.term > replica.term:
                    replica.adopt(message.term)
                if isinstance(message, VoteAnswer):
                    self._count(sender, message)
                else:
                    replica.role.on_message(sender, message, payload)
        return replica.take_effects()

    def on_stored(self, end: Position) -> list[Effect]:
        """The log is stored up to `end`, and a reset before it as well."""
        self._replica.stored = end
        self._replica.role.on_stored()
        return self._replica.take_effects()

    def on_state_saved(self, state: RaftState) -> list[Effect]:
        """`state` is durable."""
        if state == self._replica.state:
            self._replica.on_saved()
            self._replica.role.on_state_saved()
        return self._replica.take_effects()

    def next_deadline_ms(self) -> int | None:
        """When `on_deadline` wants to be called."""
        return self._replica.deadline_ms

    def on_deadline(self, now_ms: int) -> list[Effect]:
        """The deadline has come."""
        replica = self._replica
        replica.now_ms = now_ms
        replica.role.on_deadline()
        return replica.take_effects()

    def on_peer(self, peer: str, now_ms: int, *, is_up: bool) -> list[Effect]:
        """The link to the broker of `peer` is up again, or that broker is dead."""
        replica = self._at(now_ms)
        replica.role.on_peer(peer, is_up=is_up)
        return replica.take_effects()

    def on_read(self, request: Read, data: bytes | None, next_offset: Offset) -> list[Effect]:
        """See `Replicator.on_read`."""
        role = self._replica.role
        if isinstance(role, Leader) and request.term == self.term:
            role.on_read(request, data, next_offset)
        return self._replica.take_effects()

    def call_no_election(self) -> None:
        """Wait for `begin_elections`, or for whoever calls one: others are still being made."""
        if self._replica.role_name is RoleName.FOLLOWER:
            self._replica.deadline_ms = None

    def begin_elections(self, now_ms: int, *, is_first: bool) -> list[Effect]:
        """Unless a leader is known, campaign at once if `is_first`, with a trial, or wait."""
        replica = self._at(now_ms)
        if replica.role_name is RoleName.FOLLOWER and replica.leader is None:
            replica.wait_for_election()
            if is_first:
                self._campaign()
        return replica.take_effects()

    def force(self, now_ms: int) -> list[Effect]:
        """Go on alone, whatever the others hold (`unsafe_recovery`). Raises ChangeRefused."""
        force(self._at(now_ms))
        return self._replica.take_effects()

    def heir_match(self, voter: str) -> Position | None:
        """What another voter holds flushed, as its leader knows.

        None: this is not its leader, it is no other voter, or it may not vote at present.
        """
        role = self._replica.role
        if not isinstance(role, Leader) or voter not in self._replica.others:
            return None
        progress = role.progress[voter]
        return progress.match if progress.may_vote else None

    def may_promote(self, learner: str, now_ms: int) -> bool:
        """Whether a learner holds, or is just being sent, all that its leader has."""
        role = self._replica.role
        if not isinstance(role, Leader):
            return False
        progress = role.progress.get(learner)
        return (
            progress is not None
            and progress.may_vote
            and progress.sending is Sending.PIPELINE
            and progress.match >= role.opening_end
            and progress.next >= self.view.end
            and now_ms - progress.heard_ms <= self._replica.settings.election_min_ms
        )

    def can_leave(self, now_ms: int) -> bool:
        """Whether the others can elect one of themselves: a majority of them lives and may vote.

        Among them is somebody who holds all that is committed.
        """
        role = self._replica.role
        if not isinstance(role, Leader):
            return False
        since_ms = now_ms - self._replica.settings.election_min_ms
        voting = [
            member
            for member, progress in role.progress.items()
            if progress.may_vote and progress.heard_ms >= since_ms
        ]
        return is_majority(voting, self.configuration.voters)

    def match_of(self, member: str) -> Position:
        """What another member holds flushed, as its leader knows; else the begin of the log."""
        role = self._replica.role
        progress = role.progress.get(member) if isinstance(role, Leader) else None
        return LOG_BEGIN if progress is None else progress.match

    def is_given_up(self, member: str) -> bool:
        """Whether another member was told by this leader to give its log up, and has not yet."""
        role = self._replica.role
        progress = role.progress.get(member) if isinstance(role, Leader) else None
        return progress is not None and progress.is_given_up

    def confirm(self, ticket: int, now_ms: int) -> list[Effect]:
        """Find out whether this replica leads from now on; `Confirmed` answers, perhaps at once."""
        replica = self._at(now_ms)
        if isinstance(replica.role, Leader):
            replica.role.confirm(ticket)
        else:
            replica.perform(Confirmed(ticket, ok=False))
        return replica.take_effects()

    # -- what a leader is asked for

    def on_appended(self, batch: Buffer, begin: Offset) -> None:
        """The driver appended a batch of this leader."""
        self.view.note_batch(batch, begin)

    def replicate(self) -> list[Effect]:
        """Send what was appended since."""
        role = self._replica.role
        if isinstance(role, Leader) and role.progress:
            role.replicate_all()
        return self._replica.take_effects()

    def change(self, step: Callable[[Configuration], Configuration], now_ms: int) -> list[Effect]:
        """Append the configuration that `step` makes of the one in force, one member away.

        Raises:
            ChangeRefused: it does not lead, is not ready, another change is not committed yet,
                or `step` is none from this configuration.
        """
        replica, leader = self._at(now_ms), self._leader()
        old = replica.history.current
        new = step(old)
        if replica.commit < leader.opening_end:
            raise ChangeRefused("the leader has not committed its opening", hint="try again")
        # What is pending between two voters is about learners, who count for no majority; and it
        # stays pending for ever if the other one is lost.
        is_left_alone = new.voters == (replica.me,) and replica.history.is_one_of_two(replica.me)
        if replica.history.is_pending and not is_left_alone:
            raise ChangeRefused("another change is not committed yet", hint="try again")
        if leader.transfer is not None:
            raise ChangeRefused("leadership is being handed over", hint="ask the next leader")
        for promoted in set(new.voters) - set(old.voters):
            if not self.may_promote(promoted, now_ms):
                raise ChangeRefused(f"{promoted} has not caught up", hint="try again when it has")
        begin = self.view.end
        self.view.append_own(EntryKind.CONFIGURATION, self.term, new.encode())
        replica.history.append(begin.own, new)
        leader.follow_members(begin)
        return self.replicate()

    def transfer(self, target: str, now_ms: int) -> list[Effect]:
        """Hand leadership to `target`; given up after an election timeout.

        Raises:
            MayNotVote: the log of `target` was lost, and is fetched anew.
            ChangeRefused: it does not lead, or `target` is no other voter.
        """
        replica, leader = self._at(now_ms), self._leader()
        if target not in replica.others:
            raise ChangeRefused(f"{target} is no other voter", hint="name a voter")
        if not leader.progress[target].may_vote:
            raise MayNotVote(
                f"{target} has lost its log, and may not vote before it has it again",
                hint="wait until it follows with all records, or name another",
            )
        leader.transfer = Transfer(target, now_ms + replica.settings.election_min_ms)
        leader.hand_over()
        return replica.take_effects()

    def give_up(self, target: str, now_ms: int, *, asked_ms: int) -> list[Effect]:
        """Let another voter give its log up and fetch it anew; `is_given_up` until it does.

        The others have to be heard of after `asked_ms`, so that one that has just gone is missed.

        Raises:
            ChangeRefused: it does not lead, `target` is no other voter, or a majority without it
                does not hold all that is committed.
        """
        replica, leader = self._at(now_ms), self._leader()
        if target not in replica.others:
            raise ChangeRefused(f"{target} is no other voter", hint="name a voter")
        if leader.transfer is not None:
            raise ChangeRefused("leadership is being handed over", hint="ask the next leader")
        progress = leader.progress[target]
        if progress.life is None or not leader.can_spare(target, asked_ms):
            raise ChangeRefused(
                "without this replica no majority is known to hold all acknowledged records",
                hint="wait until the other replicas follow: ringlog topic describe",
            )
        if not progress.is_given_up:
            leader.give_up(target)
        return replica.take_effects()

    # -- inside

    def _campaign(self) -> None:
        """With a trial, or with the votes that all replicas were made with (EL6)."""
        replica, is_untried = self._replica, self._is_untried
        self._is_untried = False
        has_first_vote = replica.term == FIRST_TERM and replica.state.voted_for == replica.me
        is_first = is_untried and has_first_vote
        campaign(replica, RoleName.FIRST_CANDIDATE if is_first else RoleName.PRE_CANDIDATE)

    def _at(self, now_ms: int) -> Replica:
        self._replica.now_ms = now_ms
        return self._replica

    def _leader(self) -> Leader:
        role = self._replica.role
        if not isinstance(role, Leader):
            raise ChangeRefused("this replica does not lead", hint="ask the leader")
        return role

    def _count(self, voter: str, answer: VoteAnswer) -> None:
        role = self._replica.role
        if isinstance(role, Candidate):
            role.on_vote_answer(voter, answer)

    def _answer_late(self, sender: str, message: Message) -> None:
        """Tell a leader of an earlier term that it is none any more."""
        if isinstance(message, Append | Heartbeat | Reset):
            replica = self._replica
            previous = message.previous if isinstance(message, Append) else LOG_BEGIN
            answer = Refused(
                replica.term, previous, LOG_BEGIN, 0, replica.state.life,
                is_blank=False, may_vote=replica.may_vote,
            )  # fmt: skip
            replica.send(sender, answer)
