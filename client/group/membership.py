"""Membership of one consumer in one group: join, stay, reconcile, leave.

Owns the member's id and epoch, what the coordinator said last, and when the next heartbeat goes.
Sans-IO: `due` gives a request, `on_answer` takes what became of it, `take_events` says what is to
be held from now on. Must not know records, offsets or how a partition is read.

    state       left when
    OUT         `join` is called
    JOINING     the coordinator lets it in, or refuses it for good
    IN          `leave` is called, a heartbeat is refused for good, or the coordinator knows it
                no more: JOINING under a new id
    LEAVING     the goodbye is answered: OUT

Invariants:
    ME1 A partition is named as owned from its grant until `release`, and never after: whoever
        was told by the heartbeat without it may give it to another member.
    ME2 At most two heartbeats are under way: one that waits at the coordinator, one with news.
    ME3 What is told under an epoch older than one seen before changes nothing.
    ME4 A newer grant of what is held means that its ledger was changed under the member: it is held
        anew, and what was handed out before counts no more.
    ME5 A member whose session may have ended by its own count says so (`is_lapsed`), until the
        coordinator confirms it.
    ME6 No heartbeat is to wait for more than half of what is left of the session: the next one is
        answered before it ends.
    ME7 A setting that was altered while it was in is named with that value when it joins again.
    ME8 Where a subscription is refused, the one that was accepted before goes on, with all that
        is held.

Source: KIP-848, for one heartbeat that carries everything.
"""

import enum
import logging
import random
from collections.abc import Callable, Iterable
from typing import NamedTuple

from msgspec import structs

from ringlog.client.errors import FencedMember, GroupTaken, RinglogError, UnknownMember
from ringlog.client.protocol.groups import (
    FAILING,
    JOINING,
    LEAVING,
    Grant,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupSettings,
    Hanging,
    PartitionSet,
)
from ringlog.client.runtime.backoff import Backoff

log = logging.getLogger("ringlog.client")

FIRST_WAIT_MS = 1_000
"""How long the first heartbeats wait: the coordinator says how long the later ones may."""

SESSION_TIMEOUT_MS = 10_000
"""Until the coordinator says what is in force."""

ASK_AGAIN_MS = 1_000
"""A grant that came without its ledger is asked for again after this."""


_STOOD_STILL = (
    "group %s: this member stood still for %d ms, longer than its session of %d ms: its records "
    "come again, those that it had finished too, and count as lost with it. If a coroutine blocks "
    "its event loop, hand that work to asyncio.to_thread; or raise session_timeout_ms"
)


class MemberState(enum.Enum):
    """See the module's table."""

    OUT = enum.auto()
    JOINING = enum.auto()
    IN = enum.auto()
    LEAVING = enum.auto()


class Key(NamedTuple):
    """A partition of one life of a topic."""

    topic_uuid: bytes
    partition: int


class Granted(NamedTuple):
    """A partition is to be held from now on."""

    grant: Grant


class Revoked(NamedTuple):
    """A partition is to be given back: stop handing out, then `release` it.

    Followed by `Granted` of the same one it is over already (ME4).
    """

    key: Key


class AllLost(NamedTuple):
    """The session ended: everything that was held may be another's by now."""

    why: str


Event = Granted | Revoked | AllLost


class _Owned(NamedTuple):
    """A partition that is held, or being given back."""

    topic: str
    epoch: int
    """Of the grant."""


class Health(NamedTuple):
    """What the coordinator says of the group."""

    state: str = "ok"
    why: str = ""
    hint: str = ""


class Member:
    """See the module."""

    _awake_ms: int | None = None
    """When `due` was asked last, if it was to be asked again before the session ends."""
    _named_in = 0
    """Number of the last heartbeat that named the subscription."""
    _accepted: tuple[str, ...] | None = None
    """The last subscription that the coordinator took; None: none since it came."""
    refusal: RinglogError | None = None
    """Why it stays with the subscription before (ME8); who tells of that takes it."""
    handlers = 1
    """How many records its application works on at once."""
    unwell_ms = 0
    """Since when the coordinator has said that the group is not `ok`, while it does."""
    is_deserted = False
    """Whether it left because nobody polls any more."""

    def __init__(
        self,
        group_id: str,
        client_id: str,
        settings: GroupSettings,
        *,
        new_id: Callable[[], str],
        backoff: Backoff,
        rng: random.Random,
    ) -> None:
        """Outside the group.

        Args:
            group_id: the group.
            client_id: shown by `describe_group`.
            settings: those this member names.
            new_id: makes member ids, 32 hex digits each.
            backoff: between failed heartbeats.
            rng: for jitter.
        """
        self.group_id = group_id
        self.state = MemberState.OUT
        self.member_id = ""
        self.epoch = JOINING
        self.in_force = GroupSettings()
        """Settings of the group, once known."""
        self.health = Health()
        self.trouble: RinglogError | None = None
        """Why the last heartbeat failed; None: it did not."""
        self.failure: RinglogError | None = None
        """Why it left without being told to."""
        self.hanging: Hanging | None = None
        """Set while no handler of this member ends."""
        self.topics: tuple[str, ...] = ()
        self.wait_ms = FIRST_WAIT_MS
        self._client_id = client_id
        self._settings = settings
        self._new_id = new_id
        self._backoff = backoff
        self._rng = rng
        self._owned: dict[Key, _Owned] = {}
        self._revoking: set[Key] = set()
        self._events: list[Event] = []
        self._has_news = self._names_topics = False
        self._reported: tuple[int, set[Key]] = JOINING, set()
        """Epoch and partitions as the coordinator was told last."""
        self._told: tuple[int, set[Key]] = JOINING, set()
        """The same as the coordinator told them last."""
        self._sent: dict[int, int] = {}
        """Heartbeats under way: number -> when they left (ms)."""
        self._naming: dict[int, tuple[str, ...]] = {}
        """Those of them that name a subscription."""
        self._farewell = LEAVING
        self._goodbye = 0
        """Number of the heartbeat that says goodbye; 0: not sent."""
        self._numbers = self._failed = self._not_before_ms = 0
        self._ask_again_ms: int | None = None
        self.confirmed_ms: int | None = None
        """When the last heartbeat left that was answered well."""

    # -- Commands ----------------------------------------------------------------------------

    def join(self, topics: Iterable[str]) -> None:
        """Be in the group with this subscription, instead of the one before."""
        self.topics = tuple(topics)
        self._has_news = self._names_topics = True
        self.failure = None
        self.is_deserted = False
        if self.is_gone:
            self._accepted = None
            self._start_anew()

    def hangs(self, hanging: Hanging | None) -> None:
        """Say that nothing new can be begun, or that it can again."""
        self._has_news |= hanging != self.hanging
        self.hanging = hanging

    def fail(self) -> None:
        """It will leave because of a record that it had, and nobody knows which."""
        self._farewell = FAILING

    def leave(self) -> None:
        """Go, and give everything back. `release` what is settled first."""
        if self.state is MemberState.IN:
            self.state = MemberState.LEAVING
            self._has_news = True
            self._not_before_ms = 0
        elif self.state is MemberState.JOINING:
            # It may have been let in by a heartbeat under way.
            self.state = MemberState.LEAVING if self._sent else MemberState.OUT
            self._has_news = True

    def desert(self, why: str, hint: str) -> None:
        """Nobody works on what it holds: leave, lose all of it, and be out until `join`."""
        self.is_deserted = True
        self.health = Health("stuck", why, hint)
        self._events.append(AllLost(why))
        self.leave()

    def release(self, keys: Iterable[Key]) -> None:
        """Partitions are settled as far as they will be: the coordinator may give them away."""
        for key in keys:
            self._revoking.discard(key)
            if self._owned.pop(key, None) is not None:
                self._has_news = True

    def forget(self, why: str) -> None:
        """The coordinator said, by whatever answer, that it knows this member no more."""
        if self.state is MemberState.IN:
            self._events.append(AllLost(why))
            self._start_anew()

    def take_events(self) -> list[Event]:
        """What happened since the last call, oldest first."""
        events, self._events = self._events, []
        return events

    def is_lapsed(self, now_ms: int) -> bool:
        """Whether its session may have ended without its knowing."""
        return self._left_ms(now_ms) <= 0

    @property
    def is_subscribed(self) -> bool:
        """Whether it is in, and the coordinator has taken the subscription that it wants."""
        return self.state is MemberState.IN and self.topics == self._accepted

    def is_taken(self, topics: tuple[str, ...]) -> bool:
        """Whether a subscription is in force, or there is none to go on if it is refused.

        A grant may show that before the answer does: two heartbeats are under way (ME2).
        """
        if self._accepted is None:
            return topics == self.topics
        granted = {one.topic for key, one in self._owned.items() if key not in self._revoking}
        is_granted = not granted.isdisjoint({*topics} - {*self._accepted})
        return topics == self._accepted or (topics == self.topics and is_granted)

    @property
    def is_out(self) -> bool:
        """Whether it is not in the group, and not on its way there."""
        return self.state is MemberState.OUT

    @property
    def is_gone(self) -> bool:
        """Whether it is out, or says goodbye."""
        return self.state in {MemberState.OUT, MemberState.LEAVING}

    @property
    def is_left_out(self) -> bool:
        """Whether it was told what to hold, and that is nothing."""
        epoch, named = self._told
        return epoch != JOINING and not named

    @property
    def owned(self) -> set[Key]:
        """What the coordinator is told to be held."""
        return set(self._owned)

    # -- Heartbeats --------------------------------------------------------------------------

    def due(self, now_ms: int) -> tuple[int, GroupHeartbeatRequest] | None:
        """The heartbeat that is due, and its number; it counts as being under way."""
        self._look_for_stall(now_ms)
        if self.state is MemberState.OUT or now_ms < self._not_before_ms:
            return None
        if self._ask_again_ms is not None and now_ms >= self._ask_again_ms:
            self._ask_again_ms = None
            self._has_news = True
        tells = self._has_news and self.state is not MemberState.JOINING
        if len(self._sent) >= (2 if tells else 1):
            return None
        self._numbers += 1
        self._sent[self._numbers] = now_ms
        if self.state is MemberState.LEAVING:
            self._goodbye = self._numbers
        request = self._request(0 if self._has_news else max(0, self._left_ms(now_ms)) // 2)
        if self._names_topics:
            self._named_in = self._numbers
        if request.topics is not None:
            self._naming[self._numbers] = self.topics
        self._has_news = self._names_topics = False
        return self._numbers, request

    def _look_for_stall(self, now_ms: int) -> None:
        """Tell of it where the session ended because nothing ran here: no error would."""
        timeout_ms = self.in_force.session_timeout_ms or SESSION_TIMEOUT_MS
        if self._awake_ms is not None and now_ms - self._awake_ms > timeout_ms:
            log.warning(_STOOD_STILL, self.group_id, now_ms - self._awake_ms, timeout_ms)
        is_in = self.state is MemberState.IN and not self.is_lapsed(now_ms)
        self._awake_ms = now_ms if is_in else None

    def next_deadline_ms(self, now_ms: int) -> int | None:
        """When `due` has something without an answer in between."""
        waits = [self._not_before_ms] if self.state is not MemberState.OUT else []
        if self._ask_again_ms is not None:
            waits.append(self._ask_again_ms)
        if self.state is MemberState.IN:
            waits.append(now_ms + self._left_ms(now_ms))
        return min((when for when in waits if when > now_ms), default=None)

    def on_answer(
        self,
        number: int,
        answer: GroupHeartbeatResponse | RinglogError,
        now_ms: int,
    ) -> None:
        """What became of heartbeat `number`."""
        sent_ms, topics = self._sent.pop(number, None), self._naming.pop(number, None)
        if sent_ms is None:
            return  # of another life of this member
        if isinstance(answer, RinglogError):
            self._on_error(number, topics, answer, now_ms)
            return
        self.trouble = None
        self._failed = self._not_before_ms = 0
        if self.state is MemberState.LEAVING:
            if number == self._goodbye:
                self._go_out()
            return
        if topics is not None:
            self._accepted = topics
            if topics != self.topics:  # it may have come behind the one that was to replace it
                self._has_news = self._names_topics = True
        if answer.member_epoch < self.epoch:
            return
        self.state = MemberState.IN
        self.epoch = answer.member_epoch
        self.confirmed_ms = max(sent_ms, self.confirmed_ms or 0)
        self.wait_ms = answer.heartbeat_interval_ms
        self._take_settings(answer.settings)
        if self.health.state == "ok":
            self.unwell_ms = now_ms
        self.health = Health(answer.health, answer.why, answer.hint)
        if answer.assignment is not None:
            self._reconcile(answer.assignment, now_ms)
            # Told the same again: the coordinator is not sure what is held here. It may have
            # granted, and taken back, what this member never heard of, and keeps that from others.
            named = {Key(one.topic_uuid, one.partition) for one in answer.assignment}
            told = self.epoch, named
            is_repeated, self._told = told == self._told, told
            self._has_news |= is_repeated and self._reported != (self.epoch, self.owned)

    def _take_settings(self, settings: GroupSettings) -> None:
        """ME7."""
        if settings != self.in_force:
            named = structs.asdict(self._settings).items()
            altered = {name: getattr(settings, name) for name, value in named if value is not None}
            self._settings, self.in_force = GroupSettings(**altered), settings

    def _reconcile(self, assignment: list[Grant], now_ms: int) -> None:
        named = {Key(one.topic_uuid, one.partition): one for one in assignment}
        for key in sorted(self._owned.keys() - named.keys() - self._revoking):
            self._revoking.add(key)
            self._events.append(Revoked(key))
        for key, grant in named.items():
            held = self._owned.get(key)
            if held is not None and (grant.ledger is None or grant.epoch <= held.epoch):
                continue
            if grant.ledger is None:
                self._ask_again_ms = now_ms + ASK_AGAIN_MS
                continue
            if held is not None and key not in self._revoking:
                self._events.append(Revoked(key))
            self._revoking.discard(key)
            self._owned[key] = _Owned(grant.topic, grant.epoch)
            self._events.append(Granted(grant))
            self._has_news = True

    def _on_error(
        self, number: int, topics: tuple[str, ...] | None, error: RinglogError, now_ms: int
    ) -> None:
        self.trouble = error
        if self.state is MemberState.LEAVING:
            # Told or not: the session ends by itself.
            if number == self._goodbye:
                self._go_out()
            return
        if isinstance(error, UnknownMember | FencedMember):
            self.forget(error.cause)
            return
        if (
            not error.retriable
            and self._accepted is not None
            and topics not in {None, self._accepted}
        ):
            if topics == self.topics:
                self.topics, self.refusal = self._accepted, error
            self.trouble = None
            self._has_news = self._names_topics = True
            return
        waits = isinstance(error, GroupTaken) and self.confirmed_ms is None
        if waits or not error.retriable:
            if self.state is MemberState.IN:
                self._events.append(AllLost(error.cause))
            self.failure = error
            self.leave()  # else its partitions wait for the session's end, and an attempt counts
            return
        self._failed += 1
        self._not_before_ms = now_ms + self._backoff.pause_ms(self._failed, self._rng)
        # Whatever was to be told may not have arrived.
        self._has_news = True
        self._names_topics |= number == self._named_in

    def _left_ms(self, now_ms: int) -> int:
        """Of the session, by its own count; there is none before it was let in."""
        if self.confirmed_ms is None:
            return SESSION_TIMEOUT_MS
        timeout_ms = self.in_force.session_timeout_ms or SESSION_TIMEOUT_MS
        return self.confirmed_ms + timeout_ms - now_ms

    def _request(self, most_ms: int) -> GroupHeartbeatRequest:
        is_joining = self.state is MemberState.JOINING
        is_leaving = self.state is MemberState.LEAVING
        return GroupHeartbeatRequest(
            self.group_id,
            self.member_id,
            self._farewell if is_leaving else self.epoch,
            self._client_id,
            0 if is_joining or is_leaving else min(self.wait_ms, most_ms),
            list(self.topics) if is_joining or self._names_topics else None,
            self._settings if is_joining else None,
            self._partition_sets() if is_joining or self._has_news else None,
            hanging=self.hanging,
        )

    def _partition_sets(self) -> list[PartitionSet]:
        self._reported = self.epoch, self.owned
        sets: dict[bytes, PartitionSet] = {}
        for (uuid, partition), held in sorted(self._owned.items()):
            sets.setdefault(uuid, PartitionSet(held.topic, uuid, [])).partitions.append(partition)
        return list(sets.values())

    def _start_anew(self) -> None:
        self.state = MemberState.JOINING
        self.member_id = self._new_id()
        self.epoch = JOINING
        self._owned.clear()
        self._revoking.clear()
        self._sent.clear()
        self._farewell = LEAVING
        self._goodbye = 0
        self._ask_again_ms = None
        self._not_before_ms = 0
        self._has_news = self._names_topics = True

    def _go_out(self) -> None:
        self.state = MemberState.OUT
        self._owned.clear()
        self._revoking.clear()
        self._sent.clear()
        self._has_news = False
