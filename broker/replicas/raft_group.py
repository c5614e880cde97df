"""One replica as a member of its partition's group: messages, deadlines, hand-overs.

Owns the joints between one Raft object and the outside: what comes on links goes in, what it
says goes out, its deadline becomes a timer. Must not know requests, or what the log holds.

Invariants:
    GR1 Every event of Raft goes through its driver, in this thread, whole; none after `leave`.
    GR2 One timer stands for the deadline of the replica. It may be early, never late.
    GR3 Damage met inside an event ends the replica, never the broker.

Source: Raft section 5; etcd raft's loop around `Ready`.
"""

from collections.abc import Callable, Container
from typing import Protocol

from ringlog.broker.peers.raft_transport import Replica
from ringlog.broker.runtime.error_codes import DAMAGE
from ringlog.broker.runtime.interface import Shell, Timer
from ringlog.client.errors import Busy, NotLeader, OffsetNotAvailable, PartitionDamaged
from ringlog.replication.configuration import ChangeRefused, Configuration, MayNotVote
from ringlog.replication.driver import Driver
from ringlog.replication.effects import Effect
from ringlog.replication.messages import AboutBatches, Held, Message, Payload, Wanted
from ringlog.replication.raft import Raft
from ringlog.replication.state import RoleName
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.types import LeaderEpoch, Position


class Links(Protocol):
    """What carries messages: `broker.peers.raft_transport`."""

    def join(self, topic_uuid: bytes, partition: int, replica: Replica) -> None:
        """Hand everything about a partition to `replica`."""

    def leave(self, topic_uuid: bytes, partition: int) -> None:
        """Hand it nothing more."""

    def send(
        self, to: str, topic_uuid: bytes, partition: int, message: Message, payload: Payload
    ) -> None:
        """Say something to the replica in directory `to`; it may be lost."""

    def is_up(self, directory: str) -> bool:
        """Whether the broker that has a directory can be reached."""


class Member(Protocol):
    """Who is told what becomes of the replica: the partition."""

    def on_leader(self) -> None:
        """Who leads has changed, as far as is known here."""

    def on_cut(self, end: Position) -> None:
        """What was behind `end` in the log is gone."""

    def on_confirmed(self, ticket: int, *, ok: bool) -> None:
        """This replica led after `confirm` was called, or it cannot tell."""

    def on_damaged(self, error: Exception) -> object:
        """Bytes that were flushed cannot be read for another replica."""

    def on_storage_failed(self, error: Exception) -> None:
        """This replica cannot go on."""


class ReplicaGroup:
    """Of one open partition (`replication.driver.Group`, `broker.peers.raft_transport.Replica`)."""

    __slots__ = ("_driver", "_joined", "_key", "_left", "_links", "_member", "_raft", "_shell",
                 "_timer", "_timer_ms", "_topic_uuid", "is_being_filled", "lack_of_room",
                 "on_batches", "on_filling", "on_peer_up")  # fmt: skip

    def __init__(
        self, identity: PartitionIdentity, raft: Raft, *, links: Links, shell: Shell
    ) -> None:
        self._topic_uuid = identity.topic_uuid.bytes
        self._key = identity.topic_partition
        self._raft = raft
        self._links = links
        self._shell = shell
        self._driver: Driver | None = None
        self._member: Member | None = None
        self._timer: Timer | None = None
        self._timer_ms = 0
        self._joined = self._left = False
        self.is_being_filled = raft.is_being_filled
        """Whether the log is fetched anew, as of the last message or change of leaders."""
        self.on_filling: Callable[[], None] | None = None
        """Told when that has changed."""
        self.on_peer_up: Callable[[str], None] | None = None
        """Told of each directory whose broker can be reached, and has become reachable."""
        self.on_batches: Callable[[str, AboutBatches, Payload], None] | None = None
        """Told what other replicas want of this log, or give to it (`broker.replicas.repair`)."""
        self.lack_of_room: Callable[[], str | None] = lambda: None
        """Whose full disks keep a majority from taking records, and the cure; None: nobody's."""

    def attach(self, driver: Driver, member: Member) -> None:
        """Name who drives and who is told; once, before `start`."""
        self._driver = driver
        self._member = member

    def start(self) -> None:
        """Begin: the driver starts Raft, then links may bring messages."""
        assert self._driver is not None
        self._driver.start(self._shell.monotonic_ms())
        if not self._left:
            self._joined = True
            self._links.join(self._topic_uuid, self._key.partition, self)

    def leave(self) -> None:
        """Hear and say nothing more. Idempotent."""
        self._left = True
        if self._joined:
            self._joined = False
            self._links.leave(self._topic_uuid, self._key.partition)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # -- facts

    @property
    def me(self) -> str:
        """Directory UUID of this replica."""
        return self._raft.me

    @property
    def is_leader(self) -> bool:
        """Whether this replica leads, perhaps about to hand over."""
        return self._raft.role is RoleName.LEADER

    @property
    def leader(self) -> str | None:
        """Directory UUID of whoever leads the present term, if that is known."""
        return self._raft.leader

    @property
    def known_leader(self) -> tuple[str | None, LeaderEpoch]:
        """`leader`, and the present term."""
        return self._raft.known_leader

    @property
    def holds_up_election(self) -> bool:
        """Whether nobody is known to lead, and this replica helps nobody to."""
        return self._raft.leader is None and self._raft.gives_no_vote

    @property
    def configuration(self) -> Configuration:
        """Members in force."""
        return self._raft.configuration

    @property
    def is_alone(self) -> bool:
        """Whether no other replica is needed for anything.

        Not so while it is filled: its log may end in a time when it was alone.
        """
        raft = self._raft
        return raft.configuration.voters == (raft.me,) and not raft.is_being_filled

    @property
    def knows_commit(self) -> bool:
        """Whether this replica leads and knows what is committed."""
        return self._raft.knows_commit

    @property
    def is_handing_over(self) -> bool:
        """Whether this replica leads and leadership is on its way to another."""
        return self._raft.is_handing_over

    @property
    def is_changing(self) -> bool:
        """Whether the members in force are not known to be committed."""
        return self._raft.is_changing

    @property
    def is_lonely(self) -> bool:
        """Whether this replica leads one other voter and has not heard of it for long."""
        return self._raft.is_lonely

    def is_up(self, member: str) -> bool:
        """Whether the broker of a replica can be reached."""
        return self._links.is_up(member)

    def may_promote(self, learner: str) -> bool:
        """Whether a learner has caught up."""
        return self._raft.may_promote(learner, self._shell.monotonic_ms())

    @property
    def is_dispensable(self) -> bool:
        """Whether this replica leads, and the others can elect one of themselves."""
        return self._raft.can_leave(self._shell.monotonic_ms())

    def match_of(self, member: str) -> Position:
        """What another replica holds flushed, as this leader knows."""
        return self._raft.match_of(member)

    def has_caught_up(self, member: str) -> bool:
        """Whether another voter, which can be reached and may lead, holds all that is committed."""
        match = self._raft.heir_match(member)
        return match is not None and match >= self._raft.committed and self._links.is_up(member)

    def not_available(self) -> OffsetNotAvailable:
        """What to answer while this replica is not sure what is committed."""
        cause = f"partition {self._key} is being taken over"
        if not self.knows_commit and (lack := self.lack_of_room()):
            # With the cure: a client that has tried for long tells the cause, and its own hint.
            return OffsetNotAvailable(f"{cause}, and {lack}", hint="try again then")
        return OffsetNotAvailable(cause, hint="try again in a moment")

    # -- what is asked of it

    def call_no_election(self) -> None:
        """Have the others made first; `begin_elections` follows."""
        self._raft.call_no_election()

    def begin_elections(self, *, is_first: bool) -> None:
        """All replicas are there: campaign at once if `is_first`, where nobody is known to lead."""
        self._perform(lambda now_ms: self._raft.begin_elections(now_ms, is_first=is_first))

    def force(self) -> None:
        """Go on alone: the others are lost for good. Raises ChangeRefused."""
        self._perform(self._raft.force)

    def confirm(self, ticket: int) -> None:
        """Find out whether this replica still leads; `Member.on_confirmed` follows."""
        self._perform(lambda now_ms: self._raft.confirm(ticket, now_ms))

    def change(self, step: Callable[[Configuration], Configuration]) -> None:
        """Change the members by one `step`. Raises ChangeRefused."""
        self._perform(lambda now_ms: self._raft.change(step, now_ms))

    def transfer(self, target: str) -> None:
        """Begin to hand leadership to the replica in directory `target`.

        Raises:
            NotLeader: this replica does not lead.
            PartitionDamaged: the log of `target`, "it", was lost, and it may not vote yet.
            Busy: it is no other voter, or cannot be reached.
        """
        if not self.is_leader:
            raise NotLeader(f"this broker does not lead partition {self._key}", hint="look it up")
        if not self._links.is_up(target):
            raise Busy(
                "it cannot be reached from the broker that leads",
                hint="ringlog cluster status shows all brokers; try again when it is back",
            )
        try:
            self._perform(lambda now_ms: self._raft.transfer(target, now_ms))
        except MayNotVote as error:
            raise PartitionDamaged(
                "its replica was damaged, and may not lead before it has all records again",
                hint="ringlog topic describe shows how it is; or name another broker",
            ) from error
        except ChangeRefused as error:
            raise Busy(
                "its replica has no vote before it holds all records",
                hint="ringlog topic describe shows how it is; or name another broker",
            ) from error

    def give_up(self, target: str, asked_ms: int) -> None:
        """Let the replica in directory `target` give its log up, and fetch it anew.

        `asked_ms`: monotonic time of the request; the others have to be heard of since.

        Raises:
            NotLeader: this replica does not lead.
            Busy: `target` cannot be reached, or the others do not hold all that it does.
        """
        if not self.is_leader:
            raise NotLeader(f"this broker does not lead partition {self._key}", hint="look it up")
        if not self._links.is_up(target):
            raise Busy(
                f"the broker that is to fetch partition {self._key} anew cannot be reached",
                hint="ringlog cluster status shows all brokers; try again when it is back",
            )
        try:
            self._perform(lambda now_ms: self._raft.give_up(target, now_ms, asked_ms=asked_ms))
        except ChangeRefused as error:
            raise Busy(f"partition {self._key}: {error}", hint=error.hint) from error

    def may_vote(self, voter: str) -> bool:
        """Whether another voter has its log, as this leader knows: not while it gets it anew."""
        return self._raft.heir_match(voter) is not None

    def is_given_up(self, member: str) -> bool:
        """Whether another replica was told to give its log up, and has not yet."""
        return self._raft.is_given_up(member)

    def successor(self, passed_over: Container[str] = ()) -> str | None:
        """The other voter that can be reached, may lead and is furthest; None: there is none.

        Directories in `passed_over` are taken only if there is no other.
        """
        best: tuple[bool, Position, str] | None = None
        for voter in self.configuration.voters:
            match = self._raft.heir_match(voter)
            if match is not None and self._links.is_up(voter):
                this = (voter not in passed_over, match, voter)
                best = max(best or this, this)
        return best[2] if best is not None else None

    # -- told by links

    def on_message(self, sender: str, message: Message, payload: Payload) -> None:
        """A message of another replica has come. Raises BadMessage."""
        if self._left:
            return
        if type(message) is Wanted or type(message) is Held:  # far quicker than an `isinstance`
            if self.on_batches is not None:
                self.on_batches(sender, message, payload)
            return
        now_ms, wall_ms = self._shell.monotonic_ms(), self._shell.now_ms()
        driver = self._driver
        assert driver is not None
        try:
            driver.perform(self._raft.on_message(sender, message, payload, now_ms, wall_ms=wall_ms))
        except DAMAGE as error:
            self._told().on_storage_failed(error)
        self._note_filling()

    def on_peer(self, peer: str, *, is_up: bool) -> None:
        """The broker of a directory can be reached again, or is gone."""
        self._perform(lambda now_ms: self._raft.on_peer(peer, now_ms, is_up=is_up))
        if is_up and self.on_peer_up is not None and not self._left:
            self.on_peer_up(peer)

    # -- told by the driver

    def send(self, to: str, message: Message, payload: Payload) -> None:
        """Say something to another replica."""
        if not self._left:
            self._links.send(to, self._topic_uuid, self._key.partition, message, payload)

    def on_leader(self, leader: str | None, term: LeaderEpoch) -> None:
        """Pass it on."""
        del leader, term
        self._told().on_leader()
        self._note_filling()

    def on_cut(self, end: Position) -> None:
        """Pass it on."""
        self._told().on_cut(end)

    def on_confirmed(self, ticket: int, *, ok: bool) -> None:
        """Pass it on."""
        self._told().on_confirmed(ticket, ok=ok)

    def on_damaged(self, error: Exception) -> None:
        """Pass it on; the partition is shut and leaves."""
        self._told().on_damaged(error)

    def on_deadline(self, deadline_ms: int | None) -> None:
        """The deadline of the replica has moved: see that a timer comes in time (GR2)."""
        if deadline_ms is None or self._left:
            return
        if self._timer is not None:
            if self._timer_ms <= deadline_ms:
                return
            self._timer.cancel()
        self._timer_ms = deadline_ms
        self._timer = self._shell.call_at(deadline_ms, self._tick)

    # -- inside

    def _note_filling(self) -> None:
        if self._raft.is_being_filled != self.is_being_filled:
            self.is_being_filled = not self.is_being_filled
            if self.on_filling is not None:
                self.on_filling()

    def _tick(self) -> None:
        self._timer = None
        due_ms = self._raft.next_deadline_ms()
        if due_ms is None:
            return
        if due_ms <= self._shell.monotonic_ms():
            self._perform(self._raft.on_deadline)
        if self._timer is None:
            self.on_deadline(self._raft.next_deadline_ms())

    def _perform(self, event: Callable[[int], list[Effect]]) -> None:
        if self._left:
            return
        assert self._driver is not None
        try:
            self._driver.perform(event(self._shell.monotonic_ms()))
        except DAMAGE as error:
            self._told().on_storage_failed(error)

    def _told(self) -> Member:
        assert self._member is not None, "attach comes before start"
        return self._member
