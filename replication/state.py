"""What a replica knows whatever its role, and the moves from one role to another.

Owns term, vote, commit position, configurations, the election timer and the effects of the
event under way. Must not know what a role does with a message (`election`, `following`,
`leading`).

Invariants:
    RP1 The term never decreases; there is one vote per term; both are saved before any message
        that follows from them leaves, because `Send` waits behind `SaveState`.
    RP2 The commit position never decreases.
    RP3 `verified` is the highest end matched by an append of this term; a new term forgets it.
    RP4 A replica that lost its log campaigns only once the bar is lifted (FO5). Until then it votes
        only for who holds as much as was lost, where that is known.
    RP5 No election is due while the newest state is not durable, and behind a slow disk others get
        the time for theirs: a further term would be more writes for disks that are behind. Without
        this, thousands of partitions that begin at once elect nobody.
    RP6 Who adopts a term far ahead of its log has missed a recovery by force. It votes no more
        before the new leader knows of it (FO5): its old majority would undo the recovery.

Source: Raft section 5.1 and figure 2; thesis sections 4.2.3 (leader stickiness) and 9.6.
"""

import enum
import random
from collections.abc import Callable, Mapping

import msgspec

from ringlog.replication.configuration import Configuration, History
from ringlog.replication.effects import Commit, Effect, LeaderChanged, SaveState, Send
from ringlog.replication.log_view import RaftView
from ringlog.replication.messages import Message, Payload
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import MAY_VOTE, RaftState
from ringlog.storage.types import LOG_BEGIN, LeaderEpoch, Position

TERMS_AHEAD = 1_000
"""How far a recovery by force leaps at least (`replication.unsafe_recovery`)."""


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Times and sizes, the same on all replicas."""

    heartbeat_ms: int = 200
    quiet_heartbeat_ms: int = 400
    """While all followers hold everything and know it: a multiple of `heartbeat_ms`, and at most
    half of `election_min_ms`, so that one that is late deposes nobody."""
    election_min_ms: int = 1_000
    """A leader that was heard of within it is not deposed."""
    election_max_ms: int = 2_000
    patience_max_ms: int = 10_000
    """Bound of what is added to the timeout behind a slow disk."""
    rank_step_ms: int = 150
    """After a leader's death each replica waits this much longer than the one before it."""
    append_bytes: int = 1 << 20
    """Bound of one append; one batch always fits."""
    in_flight_bytes: int = 8 << 20
    """Bytes on their way to one follower."""


class RoleName(enum.Enum):
    """The roles; `replication.raft` has the table of what plays each."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    FIRST_CANDIDATE = "candidate of the votes cast at the making"
    SUCCESSOR = "candidate by transfer"
    LEADER = "leader"


class Role:
    """What one role does with the events that mean something to it; by default nothing."""

    __slots__ = ()

    def begin(self) -> None:
        """The replica has just taken this role."""

    def end(self) -> None:
        """The replica is about to take another role."""

    def on_message(self, sender: str, message: Message, payload: Payload, /) -> None:
        """A message of the current term, votes excepted. Raises BadMessage."""

    def on_stored(self) -> None:
        """More of the log is stored."""

    def on_state_saved(self) -> None:
        """The newest state that was asked for is durable."""

    def on_deadline(self) -> None:
        """The deadline has come."""

    def on_peer(self, peer: str, *, is_up: bool) -> None:
        """The link to a replica came up, or its broker is dead."""


class Replica:
    """Owned by `Raft`, and used by its roles.

    Attributes:
        me: directory UUID.
        state: the newest one; perhaps not saved yet.
        has_room: whether batches of a leader may be taken just now (FO7).
        stored: end of what is durable here; None while nothing may be acked.
        doubted: up to here the log was taken for committed before a recovery by force, which the
            leader has to bear out (FO6); the begin of the log where none was missed.
        leader_seen_ms: when the leader was last heard of; None when it is known to be gone.
        now_ms: time of the event under way, monotonic.
    """

    __slots__ = (
        "_contact_ms", "_effects", "_is_saved", "_late_ms", "_roles", "_timeout_ms", "commit",
        "deadline_ms", "doubted", "has_room", "history", "leader", "leader_seen_ms", "me",
        "now_ms", "rng", "role", "role_name", "settings", "state", "stored", "verified", "view",
    )  # fmt: skip

    def __init__(
        self,
        me: str,
        view: RaftView,
        state: RaftState,
        rng: random.Random,
        settings: RaftSettings,
        roles: Mapping[RoleName, Callable[["Replica"], Role]],
    ) -> None:
        self.me = me
        self.has_room: Callable[[], bool] = lambda: True
        self._roles = roles
        self.view = view
        self.rng = rng
        self.settings = settings
        self.state = state
        self.history = History(Configuration.at_base(view.start_state))
        for entry in view.own_entries():
            if entry.kind is EntryKind.CONFIGURATION:
                self.history.append(entry.n, Configuration.decode(entry.body))
        self.commit = view.base
        self.stored: Position | None = None if view.is_blank else view.end
        self.verified = LOG_BEGIN
        self.doubted = self._doubted()
        self.leader: str | None = None
        self.leader_seen_ms: int | None = None
        self.role_name = RoleName.FOLLOWER
        self.role: Role = Role()
        self.now_ms = 0
        self.deadline_ms: int | None = None
        self._contact_ms = self._timeout_ms = 0
        self._is_saved = True
        self._late_ms = 0
        """How long elections have waited for the disk since there was a leader (RP5)."""
        self._effects: list[Effect] = []

    # -- facts

    @property
    def term(self) -> LeaderEpoch:
        """Term this replica is in."""
        return self.state.term

    @property
    def may_vote(self) -> bool:
        """Whether its log is one that a vote may be based on (RP4)."""
        return self.state.no_vote_up_to == MAY_VOTE

    def is_covered_by(self, last_term: int, end: Position) -> bool:
        """Whether a log that ends so holds all that this replica has ever acknowledged (EL2)."""
        theirs = last_term, end
        if theirs < (self.view.last_term, self.view.end):
            return False
        state = self.state
        lost = state.given_up_end
        return self.may_vote or (lost is not None and theirs >= (state.no_vote_up_to, lost))

    @property
    def may_campaign(self) -> bool:
        """Whether it may ask for votes."""
        return self.may_vote and not self.view.is_blank and self.history.may_campaign(self.me)

    @property
    def is_sticky(self) -> bool:
        """Whether a leader lives, so that nobody may depose it."""
        seen = self.leader_seen_ms
        return seen is not None and self.now_ms - seen < self.settings.election_min_ms

    @property
    def others(self) -> tuple[str, ...]:
        """The voters in force but this one."""
        return tuple(voter for voter in self.history.current.voters if voter != self.me)

    def _ends_before_recovery(self, term: int) -> bool:
        # Elections since may have taken some of a leap.
        return term - self.view.last_term >= TERMS_AHEAD // 2 and not self.view.is_blank

    def _doubted(self) -> Position:
        is_new = self.term - self.state.begun_in < TERMS_AHEAD // 2
        if self.may_vote or is_new or not self._ends_before_recovery(self.term):
            return LOG_BEGIN
        # A start forgets the commit position, but not what was done because of it.
        return max(self.commit, self.view.log_start_moved_at())

    # -- effects

    def perform(self, effect: Effect) -> None:
        """Add an effect to those of the event under way."""
        self._effects.append(effect)

    def send(self, to: str, message: Message, payload: Payload = ()) -> None:
        """Send a message once all states are saved that it may rest on."""
        self._effects.append(Send(to, message, payload))

    def save(self, state: RaftState) -> None:
        """Make a new state durable."""
        self.state = state
        self._is_saved = False
        self._effects.append(SaveState(state))

    def on_saved(self) -> None:
        """The newest state is durable: the wait for others begins now."""
        self._is_saved = True
        if self._late_ms:
            self.wait_for_election()

    def take_effects(self) -> list[Effect]:
        """Those of the event that ends."""
        effects, self._effects = self._effects, []
        return effects

    # -- moves

    def enter(self, term: int, voted_for: str | None = None) -> None:
        """Enter a later term."""
        assert term > self.term, f"RP1: term {term} behind {self.term}"
        term = LeaderEpoch(term)
        self.save(msgspec.structs.replace(self.state, term=term, voted_for=voted_for))
        self.verified = LOG_BEGIN
        self.doubted = self._doubted()

    def adopt(self, term: int) -> None:
        """Enter the later term of somebody else, as a follower of nobody yet."""
        if self._ends_before_recovery(term):
            self.state = msgspec.structs.replace(
                self.state, no_vote_up_to=LeaderEpoch(term), given_up_end=None
            )
        self.enter(term)
        self.follow(None)

    def note_reset(self, term_before: int) -> None:
        """The leader is about to begin this log anew, behind an entry of `term_before`."""
        self.doubted = LOG_BEGIN
        # Only of a blank one: a crash may keep this state and undo the reset.
        if self.view.is_blank and self.term - term_before >= TERMS_AHEAD // 2:
            self.save(msgspec.structs.replace(self.state, begun_in=self.term))

    def follow(self, leader: str | None) -> None:
        """Follow `leader`, or wait for one."""
        self.become(RoleName.FOLLOWER, leader)
        self.wait_for_election()

    def become(self, name: RoleName, leader: str | None = None) -> None:
        """Change roles, and say who leads now."""
        self.role.end()
        self.role_name = name
        self._name_leader(leader)
        self.role = self._roles[name](self)
        self.role.begin()

    def _name_leader(self, leader: str | None) -> None:
        if leader is not None:
            self._late_ms = 0
        if leader != self.leader:
            self.leader = leader
            self.perform(LeaderChanged(leader, self.term))

    def wait_for_election(self, timeout_ms: int | None = None) -> None:
        """Start the election timer: `timeout_ms`, or one drawn."""
        if timeout_ms is None:
            settings = self.settings
            timeout_ms = self.rng.randint(settings.election_min_ms, settings.election_max_ms)
            timeout_ms += min(2 * self._late_ms, settings.patience_max_ms)
        self._timeout_ms = timeout_ms
        self._contact_ms = self.now_ms
        self.deadline_ms = self.now_ms + timeout_ms

    def hear_leader(self, leader: str) -> None:
        """The leader lives: the election timer begins again, when its deadline comes."""
        if leader != self.leader or self.leader_seen_ms is None:
            self._name_leader(leader)
            self.wait_for_election()
        self.leader_seen_ms = self._contact_ms = self.now_ms

    def election_is_due(self) -> bool:
        """Whether the timer has run out; else the deadline is put off."""
        due_ms = self._contact_ms + self._timeout_ms
        if self.now_ms < due_ms:
            # Look again when quiet groups beat: a broker then wakes once for all its partitions.
            beat_ms = due_ms - due_ms % self.settings.quiet_heartbeat_ms
            self.deadline_ms = beat_ms if beat_ms > self.now_ms else due_ms
            return False
        if self._is_saved:
            return True
        self._late_ms += self.settings.election_min_ms
        self._contact_ms, self._timeout_ms = self.now_ms, self.settings.election_min_ms
        self.deadline_ms = self.now_ms + self._timeout_ms
        return False

    def commit_to(self, position: Position) -> None:
        """Everything before `position` is committed."""
        if position <= self.commit:
            return
        assert position <= self.view.end, f"commit {position} behind the log end"
        self.commit = position
        self.history.commit(position.own)
        self.perform(Commit(position))
