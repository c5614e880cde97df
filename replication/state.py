"""The replica state that all Raft roles share, and the transitions between roles.

`Replica` holds the term, vote, commit position, configurations and election timer, and collects the
effects of the current event.

- The term and the commit position never decrease, and there is one vote per term. The term and vote
  are durable before any message that depends on them is sent, because a `Send` waits for earlier
  `SaveState` effects.
- `verified` is the highest position matched by an append in the current term. It is reset when the
  term changes.
- A replica that lost its log is *restricted* until it has caught up. It does not campaign, and
  votes only for candidates that are as up to date as the lost log was, if that is known.
- No election starts while the latest state is not yet durable, and a slow local disk extends the
  next timeout to give the other replicas time for their own writes. Otherwise each new term would
  add writes to overloaded disks, and thousands of partitions that start at once would never elect
  leaders.
- A replica that adopts a term far ahead of its log has missed an unsafe recovery. It becomes
  restricted too, so that the old majority cannot elect a leader and undo the recovery.

See the Raft paper, section 5.1 and figure 2, and the Raft thesis, sections 4.2.3 (disruptive
servers) and 9.6 (pre-vote).
"""

import enum
import random
from collections.abc import Callable, Mapping
from typing import Protocol

import msgspec

from ringlog.replication.configuration import Configuration, ConfigurationHistory
from ringlog.replication.effects import Commit, Effect, LeaderChanged, SaveState, Send
from ringlog.replication.log_view import RaftView
from ringlog.replication.messages import Message, Payload, Vote
from ringlog.replication.peer_budget import PeerBudgets
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import MAY_VOTE, RaftState
from ringlog.storage.types import LOG_BEGIN, LeaderEpoch, Position

RECOVERY_TERM_JUMP = 1_000
"""Minimum amount by which an unsafe recovery raises the term."""


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Raft timeouts and size limits, which must be the same on all replicas."""

    heartbeat_ms: int = 200
    quiet_heartbeat_ms: int = 400
    """Heartbeat interval while all followers are up to date and know the commit position.

    Must be a multiple of `heartbeat_ms`, and at most half of `election_min_ms` so that one late
    heartbeat does not start an election.
    """
    election_min_ms: int = 1_000
    """Minimum election timeout. No votes are granted for this long after hearing a leader."""
    election_max_ms: int = 2_000
    patience_max_ms: int = 10_000
    """Maximum time added to the election timeout when the disk is slow."""
    grace_max_ms: int = 6_000
    """Maximum time added to the timeouts between two brokers when either is overloaded."""
    probe_interval_ms: int = 1_000
    """Minimum time between two probes of a follower that has rejected nothing."""
    rank_step_ms: int = 150
    """Delay between successive candidates when the leader's broker is known to be down."""
    append_bytes: int = 1 << 20
    """Maximum size of one append. A single larger batch is still sent."""
    in_flight_bytes: int = 8 << 20
    """Maximum number of unacknowledged bytes per follower."""


class Liveness(Protocol):
    """The broker heartbeats on which sleeping groups rely (`broker.peers.heartbeats`)."""

    generation: int
    """A positive number that changes when this broker restarts or `invalidate` is called."""
    sent_ms: int
    """The time of this broker's last heartbeat."""

    def generation_of(self, peer: str) -> int:
        """Return the generation of a peer's broker, or 0 if it sends no heartbeats."""

    def heard_ms(self, peer: str) -> int:
        """Return the time of the last heartbeat from a peer's broker, which must have sent one."""

    def grace_ms(self, peer: str) -> int:
        """Return how much longer than usual to wait for a peer, because of load."""

    def invalidate(self) -> None:
        """Make the other brokers wake all groups that include this broker."""


class RoleName(enum.Enum):
    """The Raft roles. `replication.raft.ROLES` maps each one to its implementation."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    FIRST_CANDIDATE = "candidate of the votes cast at the making"
    SUCCESSOR = "candidate by transfer"
    LEADER = "leader"


class Role:
    """Base class of the Raft roles. Every event handler does nothing by default."""

    __slots__ = ()

    def begin(self) -> None:
        """Initialize the role, which the replica has just entered."""

    def end(self) -> None:
        """Clean up before the replica switches to another role."""

    def on_message(self, sender: str, message: Message, payload: Payload, /) -> None:
        """Handle a non-vote message from the current term. May raise BadMessage."""

    def on_stored(self) -> None:
        """Handle an advance of the locally stored position."""

    def on_state_saved(self) -> None:
        """Handle the latest Raft state becoming durable."""

    def on_deadline(self) -> None:
        """Handle the expiry of the role's timer."""

    def on_peer(self, peer: str, *, is_up: bool) -> None:
        """Handle the broker of replica `peer` becoming reachable or going down."""

    def wake(self) -> None:
        """Restart the role's timer if the replica is asleep, and wake the rest of the group."""


class Replica:
    """The state of one replica, owned by `Raft` and shared by its roles.

    Attributes:
        me: The directory UUID of this replica.
        state: The latest Raft state, which may not be durable yet.
        has_space: Returns whether there is enough disk space to accept the leader's batches.
        stored: The end of the durable log, or None while nothing may be acknowledged.
        must_verify: After a missed unsafe recovery, the position up to which the log had been
            treated as committed and must be verified against the new leader. Otherwise LOG_BEGIN.
        leader_seen_ms: The time of the leader's last message, or None if it is known to be down.
        now_ms: The monotonic time of the current event.
        has_resumed_term: Whether this sole voter leads on in the term from before a clean restart.
        liveness: The broker heartbeats, or None if the replica never sleeps.
        budgets: The broker's budgets, or None if only `in_flight_bytes` limits this leader.
        on_budget: Called when it is this leader's turn to use a budget.
        is_asleep: Whether broker heartbeats have replaced the replica's timer.
        has_slept: Whether the replica has ever slept or told others to.
        refused_pre_vote: The last pre-vote that was refused under this leader, with its sender.
        spread: The argument of `rotated` for the order in which the voters replace a dead leader.
    """

    __slots__ = (
        "_contact_ms",
        "_disk_wait_ms",
        "_effects",
        "_is_saved",
        "_roles",
        "_timeout_ms",
        "budgets",
        "commit",
        "deadline_ms",
        "has_resumed_term",
        "has_slept",
        "has_space",
        "history",
        "is_asleep",
        "leader",
        "leader_seen_ms",
        "liveness",
        "me",
        "must_verify",
        "now_ms",
        "on_budget",
        "refused_pre_vote",
        "rng",
        "role",
        "role_name",
        "settings",
        "spread",
        "state",
        "stored",
        "verified",
        "view",
    )  # fmt: skip

    def __init__(
        self,
        me: str,
        view: RaftView,
        state: RaftState,
        rng: random.Random,
        settings: RaftSettings,
        roles: Mapping[RoleName, Callable[[Replica], Role]],
    ) -> None:
        self.me = me
        self.has_space: Callable[[], bool] = lambda: True
        self._roles = roles
        self.view = view
        self.rng = rng
        self.settings = settings
        self.state = state
        self.history = ConfigurationHistory(Configuration.at_base(view.start_state))
        for entry in view.control_entries():
            if entry.kind is EntryKind.CONFIGURATION:
                self.history.append(entry.n, Configuration.decode(entry.body))
        self.commit = view.base
        self.stored: Position | None = None if view.is_blank else view.end
        self.verified = LOG_BEGIN
        self.must_verify = self._compute_must_verify()
        self.leader: str | None = None
        self.leader_seen_ms: int | None = None
        self.role_name = RoleName.FOLLOWER
        self.role: Role = Role()
        self.now_ms = 0
        self.deadline_ms: int | None = None
        self.liveness: Liveness | None = None
        self.budgets: PeerBudgets | None = None
        self.on_budget: Callable[[], None] = lambda: None
        self.spread = 0.0
        self.refused_pre_vote: tuple[str, Vote] | None = None
        self.is_asleep = self.has_slept = self.has_resumed_term = False
        self._contact_ms = self._timeout_ms = 0
        self._is_saved = True
        self._disk_wait_ms = 0
        """Total time for which elections have waited for the disk since there was a leader."""
        self._effects: list[Effect] = []

    # -- state

    @property
    def term(self) -> LeaderEpoch:
        """The current Raft term."""
        return self.state.term

    @property
    def may_vote(self) -> bool:
        """False while the replica is restricted after a lost log or a missed unsafe recovery."""
        return self.state.no_vote_up_to == MAY_VOTE

    def is_candidate_up_to_date(self, last_term: int, end: Position) -> bool:
        """Return True if a candidate whose log has this last term and end is up to date enough.

        Its log must be at least as up to date as the local log and any log discarded here.
        """
        theirs = last_term, end
        if theirs < (self.view.last_term, self.view.end):
            return False
        state = self.state
        lost = state.given_up_end
        return self.may_vote or (lost is not None and theirs >= (state.no_vote_up_to, lost))

    @property
    def may_campaign(self) -> bool:
        """Whether this replica is eligible to become a candidate."""
        return self.may_vote and not self.view.is_blank and self.history.may_campaign(self.me)

    @property
    def has_recent_leader(self) -> bool:
        """Whether a leader was heard from within the minimum election timeout."""
        seen = self.leader_seen_ms
        return seen is not None and self.now_ms - seen < self.settings.election_min_ms

    @property
    def others(self) -> tuple[str, ...]:
        """The voters in the current configuration, excluding this replica."""
        return tuple(voter for voter in self.history.current.voters if voter != self.me)

    def grace_ms(self, peer: str) -> int:
        """Return the time that load on either broker adds to a timeout for `peer`."""
        return 0 if self.liveness is None else self.liveness.grace_ms(peer)

    def _ends_before_recovery(self, term: int) -> bool:
        # Use half the jump, since ordinary elections in the old group may have narrowed the gap.
        return term - self.view.last_term >= RECOVERY_TERM_JUMP // 2 and not self.view.is_blank

    def _compute_must_verify(self) -> Position:
        is_new = self.term - self.state.begun_in < RECOVERY_TERM_JUMP // 2
        if self.may_vote or is_new or not self._ends_before_recovery(self.term):
            return LOG_BEGIN
        # A restart forgets the commit position, but a moved log start proves an earlier commit.
        return max(self.commit, self.view.log_start_moved_at())

    # -- effects

    def perform(self, effect: Effect) -> None:
        """Add an effect to the output of the current event."""
        self._effects.append(effect)

    def send(self, to: str, message: Message, payload: Payload = ()) -> None:
        """Queue a message, which is sent after all earlier state saves are durable."""
        self._effects.append(Send(to, message, payload))

    def save(self, state: RaftState) -> None:
        """Replace the Raft state and ask the driver to make it durable.

        An event asks for one save at most, so that a vote in a new term waits for only one.
        """
        self.state = state
        self._is_saved = False
        for index, effect in enumerate(self._effects):
            if isinstance(effect, SaveState):
                self._effects[index] = SaveState(state)
                return
        self._effects.append(SaveState(state))

    def on_saved(self) -> None:
        """Note that the latest state is durable, and restart the election timer if it was late."""
        self._is_saved = True
        if self._disk_wait_ms:
            self.restart_election_timer()

    def take_effects(self) -> list[Effect]:
        """Return and clear the effects of the current event."""
        effects, self._effects = self._effects, []
        return effects

    # -- transitions

    def enter(self, term: int, voted_for: str | None = None) -> None:
        """Advance to a higher term, and save it together with `voted_for`."""
        assert term > self.term, f"the term must increase: {term} is not above {self.term}"
        term, self.has_resumed_term = LeaderEpoch(term), False
        self.save(msgspec.structs.replace(self.state, term=term, voted_for=voted_for))
        self.verified = LOG_BEGIN
        self.must_verify = self._compute_must_verify()

    def adopt(self, term: int) -> None:
        """Adopt a higher term seen in a message, and become a follower with no known leader."""
        if self._ends_before_recovery(term):
            self.state = msgspec.structs.replace(
                self.state, no_vote_up_to=LeaderEpoch(term), given_up_end=None
            )
        self.enter(term)
        self.follow(None)

    def note_reset(self, term_before: int) -> None:
        """Prepare for a log reset. `term_before` is the term of the entry before the new base."""
        self.must_verify = LOG_BEGIN
        # Only save this for a blank log, because a crash could keep the state and undo the reset.
        if self.view.is_blank and self.term - term_before >= RECOVERY_TERM_JUMP // 2:
            self.save(msgspec.structs.replace(self.state, begun_in=self.term))

    def follow(self, leader: str | None) -> None:
        """Become a follower of `leader`, which may be None, and restart the election timer."""
        self.become(RoleName.FOLLOWER, leader)
        self.restart_election_timer()

    def become(self, name: RoleName, leader: str | None = None) -> None:
        """Switch to the given role and record the current leader."""
        self.role.end()
        self.role_name = name
        self._set_leader(leader)
        self.role = self._roles[name](self)
        self.role.begin()

    def _set_leader(self, leader: str | None) -> None:
        if leader is not None:
            self._disk_wait_ms = 0
        if leader != self.leader:
            self.leader = leader
            self.refused_pre_vote = None
            self.perform(LeaderChanged(leader, self.term))

    def restart_election_timer(self, timeout_ms: int | None = None) -> None:
        """Restart the election timer with `timeout_ms`, or with a random timeout by default."""
        if timeout_ms is None:
            settings = self.settings
            timeout_ms = self.rng.randint(settings.election_min_ms, settings.election_max_ms)
            timeout_ms += min(2 * self._disk_wait_ms, settings.patience_max_ms)
        self._timeout_ms = timeout_ms
        self._contact_ms = self.now_ms
        self.deadline_ms = self.now_ms + timeout_ms
        self.is_asleep = False

    def sleep(self) -> None:
        """Stop the timer."""
        self.is_asleep = self.has_slept = True
        self.deadline_ms = None

    def resume_election_timer(self, heard_ms: int) -> None:
        """Wake as a follower, counting a broker heartbeat at `heard_ms` as the leader's."""
        self.is_asleep = False
        self.leader_seen_ms = self._contact_ms = max(self._contact_ms, heard_ms)
        self.deadline_ms = self._contact_ms + self._timeout_ms

    def record_leader_contact(self, leader: str) -> None:
        """Record contact with the leader, which postpones the next election.

        The deadline is usually left unchanged here and moved later by `election_is_due`.
        """
        if leader != self.leader or self.leader_seen_ms is None or self.is_asleep:
            self._set_leader(leader)
            self.restart_election_timer()
        self.leader_seen_ms = self._contact_ms = self.now_ms

    @property
    def election_ms(self) -> int:
        """The time at which the election timeout ends."""
        return self._contact_ms + self._timeout_ms

    def election_is_due(self) -> bool:
        """Return True if an election should start now. Otherwise reschedule the deadline."""
        due_ms = self.election_ms
        if self.now_ms >= due_ms and self.leader is not None and self.leader_seen_ms is not None:
            due_ms += self.grace_ms(self.leader)
        if self.now_ms < due_ms:
            # Align the check with idle heartbeats, so that a broker wakes once for all partitions.
            beat_ms = due_ms - due_ms % self.settings.quiet_heartbeat_ms
            self.deadline_ms = beat_ms if beat_ms > self.now_ms else due_ms
            return False
        if self._is_saved:
            return True
        self._disk_wait_ms += self.settings.election_min_ms
        self._contact_ms, self._timeout_ms = self.now_ms, self.settings.election_min_ms
        self.deadline_ms = self.now_ms + self._timeout_ms
        return False

    def commit_to(self, position: Position) -> None:
        """Advance the commit position to `position`, unless it is already there or beyond."""
        if position <= self.commit:
            return
        assert position <= self.view.end, f"commit position {position} is beyond the log end"
        self.commit = position
        self.history.commit(position.own)
        self.perform(Commit(position))
