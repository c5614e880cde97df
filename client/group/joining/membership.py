"""The heartbeat protocol of one group member: join, reconcile assignments and leave.

As in KIP-848, a single heartbeat request carries all membership traffic. This module does no I/O:
`next_heartbeat` returns a request, `on_response` takes its outcome, and `take_events` returns the
resulting assignment changes.

    state     changes when
    OUT       `join` is called
    JOINING   the coordinator admits the member or refuses it permanently
    IN        `leave` is called, a heartbeat fails permanently, or the coordinator no
              longer knows the member (back to JOINING, with a new id)
    LEAVING   the leave request gets a response (to OUT)

- Heartbeats list a partition as owned from its grant until `release`, and never afterwards. The
  coordinator may reassign the partition as soon as a heartbeat omits it.
- At most two heartbeats are outstanding: one long poll and one that reports a change.
- A response with an older member epoch than one already seen is ignored.
- A newer grant for an owned partition means that the group's progress was changed externally. The
  partition starts afresh, and earlier deliveries no longer count.
- `is_lapsed` is true from when the session may have expired by the local clock until the
  coordinator confirms the member again.
- A heartbeat long-polls for at most half of the remaining session time, so that the next one can
  complete before the session expires.
- If a group setting is altered while the member is in the group, it rejoins with the new value.
- If a new subscription is refused, the previous one continues with all of its partitions.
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
    MAX_OUTPUTS,
    Grant,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupSettings,
    Hanging,
    PartitionSet,
)
from ringlog.client.protocol.rates import normal_rate
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.io_log import events_log
from ringlog.storage.shell import shell_command

log = logging.getLogger("ringlog.client")

FIRST_WAIT_MS = 1_000
"""The long-poll time of heartbeats until the coordinator sends the heartbeat interval."""

SESSION_TIMEOUT_MS = 10_000
"""The default that applies until the coordinator sends the group's settings."""

GRANT_RETRY_MS = 1_000
"""The delay before requesting a grant again that arrived without the group's progress."""


_STALLED = (
    "group %s: this member was stalled for %d ms, longer than its session timeout of "
    "%d ms. The group waits up to max_processing_ms for a member whose connection stays "
    "alive, and otherwise redelivers its records. If a coroutine blocks the event loop, "
    "move that work to asyncio.to_thread"
)


class MemberState(enum.Enum):
    """The membership state. The module docstring lists the transitions."""

    OUT = enum.auto()
    JOINING = enum.auto()
    IN = enum.auto()
    LEAVING = enum.auto()


class Key(NamedTuple):
    """A partition identified by topic UUID, so that a recreated topic is a different one."""

    topic_uuid: bytes
    partition: int


class Granted(NamedTuple):
    """Event: a partition was assigned to this member."""

    grant: Grant


class Revoked(NamedTuple):
    """Event: stop delivering from a partition and then `release` it.

    If a `Granted` event for the same partition follows, the old grant has already ended.
    """

    key: Key


class AllLost(NamedTuple):
    """Event: the session ended, and any partition may already have a new owner."""

    why: str


Event = Granted | Revoked | AllLost


class _Owned(NamedTuple):
    """A partition that is owned, including one that is being revoked."""

    topic: str
    epoch: int
    """The member epoch at which the partition was granted."""


class Health(NamedTuple):
    """The group's health as reported by the coordinator."""

    state: str = "ok"
    why: str = ""
    hint: str = ""


class Member:
    """The membership state of one consumer.

    Its methods need the consumer's lock. The I/O thread reports heartbeats and their responses, and
    the application's threads report subscriptions, pauses and hung handlers.
    """

    _awake_ms: int | None = None
    """When `next_heartbeat` last ran during a live session. Used to detect a stalled process."""
    _subscription_heartbeat = 0
    """The number of the last heartbeat that carried a subscription change."""
    _accepted: tuple[str, ...] | None = None
    """The last subscription that the coordinator accepted, or None if there has been none."""
    refusal: RinglogError | None = None
    """The error for a refused subscription change. `take_refusal` clears it."""
    unread_matches: RinglogError | None = None
    """Why the group refuses the topics that now match the pattern, for as long as it does."""
    _follows_pattern = False
    slowed = ""
    """Why all of the consumer's calls wait after failures, or empty. Sent with each heartbeat."""
    failing = ""
    """The same for a row of dead letters. It can change often, so it hastens no heartbeat."""
    run_error = ""
    """Says why the last `run` has ended, if that was an error and nothing has read since."""
    group_pause = ""
    """Describes an operator's pause of the group. Empty if there is none."""
    group_paused_ms = 0
    """When this member learned of that pause."""
    resumed_ms = 0
    """Grows with each `resume_group` that the coordinator reports."""
    _outputs: tuple[str, ...] = ()
    _calls = 0
    _last_rate: str | None = None
    """The group's latest rate, if this consumer has named a rate."""
    is_alone = False
    """Whether the coordinator has said that the group has no other member."""
    moving: frozenset[Key] = frozenset()
    """The revoked partitions that only move. See `postponed_revocations`."""
    postpones = False
    """Whether the revocation of any of them is postponed. Sent with each heartbeat."""
    application_release = ""
    host = ""
    pid = 0
    _question: tuple[int, int] | None = None
    """The inspection that the next heartbeat must answer."""
    priority: tuple[str, ...] = ()
    """The topics whose records go first."""
    handlers = 1
    """The number of records that the application processes concurrently."""
    unhealthy_since_ms = 0
    """When the coordinator started to report the group as unhealthy, if it currently does."""
    is_abandoned = False
    """Whether the member left the group because no thread is polling any more."""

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
        """Create a member in the OUT state.

        Args:
            group_id: The group to join.
            client_id: The name that `describe_group` shows for this member.
            settings: The group settings that this consumer specified.
            new_id: Returns a new member id of 32 hex digits.
            backoff: The delay between failed heartbeats.
            rng: The source of backoff jitter.
        """
        self.group_id = group_id
        self.state = MemberState.OUT
        self.member_id = ""
        self.epoch = JOINING
        self.group_settings = GroupSettings()
        """The group's current settings. All fields are None until the first response."""
        self.health = Health()
        self.last_error: RinglogError | None = None
        """The error of the last heartbeat, or None if it succeeded."""
        self.failure: RinglogError | None = None
        """The fatal error that forced the member out of the group."""
        self.hanging: Hanging | None = None
        """Set while all handlers, or a deserializer, are hung. Sent with each heartbeat."""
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
        self._has_changes = self._sends_topics = False
        self._reported: tuple[int, set[Key]] = JOINING, set()
        """The epoch and owned partitions last sent to the coordinator."""
        self._received: tuple[int, set[Key]] = JOINING, set()
        """The epoch and assignment last received from the coordinator."""
        self._sent: dict[int, int] = {}
        """The send time in ms of each outstanding heartbeat, by heartbeat number."""
        self._sent_topics: dict[int, tuple[str, ...]] = {}
        """The subscription of each outstanding heartbeat that carries one."""
        self._leave_epoch = LEAVING
        self._leave_heartbeat = 0
        """The number of the heartbeat that carries the leave request, or 0 if not sent yet."""
        self._numbers = self._failed = self._not_before_ms = 0
        self._grant_retry_ms: int | None = None
        self.confirmed_ms: int | None = None
        """The send time of the most recent successful heartbeat."""

    # -- Commands ----------------------------------------------------------------------------

    def join(self, topics: Iterable[str], *, follows_pattern: bool = False) -> None:
        """Replace the subscription, joining the group if necessary.

        `follows_pattern` means that the application has not asked for this change.
        """
        self._follows_pattern = follows_pattern
        if not follows_pattern:
            self.unread_matches = None
        self.topics = tuple(topics)
        self._has_changes = self._sends_topics = True
        self.failure = None
        self.is_abandoned = False
        if self.is_gone:
            self._accepted = None
            self._start_joining()

    def set_hanging(self, hanging: Hanging | None) -> None:
        """Report that processing is hung or, with None, that it has recovered."""
        self._has_changes |= hanging != self.hanging
        self.hanging = hanging

    def note_postponing(self, *, postpones: bool) -> None:
        """Note whether the revocation of any partition is postponed."""
        self._has_changes |= postpones and not self.postpones
        self.postpones = postpones

    def note_calls(self, calls: int) -> None:
        """Note the number of running calls. A paused group hears of a change at once."""
        self._has_changes |= calls != self._calls and bool(self.group_pause)
        self._calls = calls

    @property
    def is_shared(self) -> bool:
        """Whether the group is in `shared` mode, where records arrive through leases."""
        return self.group_settings.group_mode == "shared"

    @property
    def is_in_sequence(self) -> bool:
        """Whether each partition must be processed one record at a time (`retry_order="block"`)."""
        return self.group_settings.retry_order == "block" and not self.is_shared

    def clear_errors(self) -> None:
        """Forget the errors of earlier subscriptions, because a new one begins."""
        self.failure = None
        self.refusal = None

    def on_cannot_subscribe(self, topics: tuple[str, ...], error: RinglogError) -> None:
        """Note that `topics` cannot be subscribed to. Another running subscription continues."""
        if self.is_gone or self.topics == topics:
            self.failure = error
        else:
            self.refusal = error

    def take_refusal(self) -> RinglogError | None:
        """Return the error of a refused subscription change, so that it is raised only once."""
        refusal = self.refusal
        self.refusal = None
        return refusal

    def on_matches_unchanged(self) -> None:
        """Note that the pattern matches exactly the subscribed topics again."""
        self.unread_matches = None

    def set_slowed(self, why: str) -> None:
        """Report that all calls wait after failures or, with an empty string, the end of that."""
        self._has_changes |= why != self.slowed
        self.slowed = why

    def set_run_error(self, why: str) -> None:
        """Report that `run` has ended with an error or, with an empty string, that it is over."""
        self._has_changes |= why != self.run_error
        self.run_error = why

    def note_outputs(self, topics: Iterable[str]) -> None:
        """Report the topics to which a handler's results have been written."""
        outputs = tuple(dict.fromkeys((*self._outputs, *topics)))[:MAX_OUTPUTS]
        self._has_changes |= outputs != self._outputs
        self._outputs = outputs

    def fail(self) -> None:
        """Make the leave request report a crash caused by an unknown in-flight record."""
        self._leave_epoch = FAILING

    def leave(self) -> None:
        """Leave the group. Call `release` first for the partitions that are finished."""
        if self.state is MemberState.IN:
            self.state = MemberState.LEAVING
            self._has_changes = True
            self._not_before_ms = 0
        elif self.state is MemberState.JOINING:
            # An outstanding heartbeat may already have been accepted.
            self.state = MemberState.LEAVING if self._sent else MemberState.OUT
            self._has_changes = True

    def abandon(self, why: str, hint: str) -> None:
        """Drop all partitions and leave until the next `join`, because no thread is polling."""
        self.is_abandoned = True
        self.health = Health("stuck", why, hint)
        self._events.append(AllLost(why))
        self.leave()

    def release(self, keys: Iterable[Key]) -> None:
        """Give up ownership of these partitions so that the coordinator can reassign them."""
        released = []
        for key in keys:
            self._revoking.discard(key)
            if (owned := self._owned.pop(key, None)) is not None:
                self._has_changes = True
                released.append(f"{owned.topic}-{key.partition}")
        self._log_change("has released", released)

    def _log_change(self, verb: str, partitions: list[str]) -> None:
        if partitions:
            names = ", ".join(partitions)
            events_log.info("group %s: member %s %s %s", self.group_id, self.member_id, verb, names)

    def forget(self, why: str) -> None:
        """Drop all partitions and rejoin, because the coordinator no longer knows this member."""
        if self.state is MemberState.IN:
            events_log.info(
                "group %s: member %s has lost its partitions: %s",
                self.group_id,
                self.member_id,
                why,
            )
            self._events.append(AllLost(why))
            self._start_joining()

    def take_question(self) -> tuple[int, int] | None:
        """Return the number and the limit of the inspection to answer now, if there is one."""
        question = self._question
        self._question = None
        return question

    def take_events(self) -> list[Event]:
        """Remove and return the events since the last call, oldest first."""
        events, self._events = self._events, []
        return events

    def is_lapsed(self, now_ms: int) -> bool:
        """Return True if the session may have expired, judging by the local clock."""
        return self.session_left_ms(now_ms) <= 0

    @property
    def is_subscribed(self) -> bool:
        """Whether the member is in the group and its latest subscription has been accepted."""
        return self.state is MemberState.IN and self.topics == self._accepted

    def is_accepted(self, topics: tuple[str, ...]) -> bool:
        """Return True if this subscription is in effect, or is the member's first.

        Because two heartbeats can be outstanding, a grant for a new topic may show that the
        subscription was accepted before the response to its own heartbeat does.
        """
        if self._accepted is None:
            return topics == self.topics
        granted = {one.topic for key, one in self._owned.items() if key not in self._revoking}
        is_granted = not granted.isdisjoint({*topics} - {*self._accepted})
        return topics == self._accepted or (topics == self.topics and is_granted)

    @property
    def is_out(self) -> bool:
        """Whether the member is in the OUT state."""
        return self.state is MemberState.OUT

    @property
    def is_gone(self) -> bool:
        """Whether the member has left the group or is leaving it."""
        return self.state in {MemberState.OUT, MemberState.LEAVING}

    @property
    def has_empty_assignment(self) -> bool:
        """Whether the member has received an assignment and it is empty."""
        epoch, named = self._received
        return epoch != JOINING and not named

    @property
    def owned(self) -> set[Key]:
        """The partitions that heartbeats report as owned."""
        return set(self._owned)

    # -- Heartbeats --------------------------------------------------------------------------

    def next_heartbeat(self, now_ms: int) -> tuple[int, GroupHeartbeatRequest] | None:
        """Return the number and request of the heartbeat to send now, or None."""
        self._check_for_stall(now_ms)
        if self.state is MemberState.OUT or now_ms < self._not_before_ms:
            return None
        if self._grant_retry_ms is not None and now_ms >= self._grant_retry_ms:
            self._grant_retry_ms = None
            self._has_changes = True
        send_all = self._has_changes and self.state is not MemberState.JOINING
        if len(self._sent) >= (2 if send_all else 1):
            return None
        self._numbers += 1
        self._sent[self._numbers] = now_ms
        if self.state is MemberState.LEAVING:
            self._leave_heartbeat = self._numbers
        request = self._request(
            0 if self._has_changes else max(0, self.session_left_ms(now_ms)) // 2
        )
        if self._sends_topics:
            self._subscription_heartbeat = self._numbers
        if request.topics is not None:
            self._sent_topics[self._numbers] = self.topics
        self._has_changes = self._sends_topics = False
        return self._numbers, request

    def _check_for_stall(self, now_ms: int) -> None:
        """Warn if this process was stalled for a whole session, since no error would show it."""
        timeout_ms = self.group_settings.session_timeout_ms or SESSION_TIMEOUT_MS
        if self._awake_ms is not None and now_ms - self._awake_ms > timeout_ms:
            log.warning(_STALLED, self.group_id, now_ms - self._awake_ms, timeout_ms)
        is_in = self.state is MemberState.IN and not self.is_lapsed(now_ms)
        self._awake_ms = now_ms if is_in else None

    def next_deadline_ms(self, now_ms: int) -> int | None:
        """Return when `next_heartbeat` must next run if no response arrives first, or None."""
        waits = [self._not_before_ms] if self.state is not MemberState.OUT else []
        if self._grant_retry_ms is not None:
            waits.append(self._grant_retry_ms)
        if self.state is MemberState.IN:
            waits.append(now_ms + self.session_left_ms(now_ms))
        return min((when for when in waits if when > now_ms), default=None)

    def on_response(
        self,
        number: int,
        answer: GroupHeartbeatResponse | RinglogError,
        now_ms: int,
    ) -> None:
        """Handle the response to heartbeat `number`, or its error."""
        sent_ms, topics = self._sent.pop(number, None), self._sent_topics.pop(number, None)
        if sent_ms is None:
            return  # sent under an earlier member id
        if isinstance(answer, RinglogError):
            self._on_error(number, topics, answer, now_ms)
            return
        self.last_error = None
        self._failed = self._not_before_ms = 0
        if self.state is MemberState.LEAVING:
            if number == self._leave_heartbeat:
                self._finish_leaving()
            return
        if topics is not None:
            self._note_accepted(topics)
        self._question = answer.inspection or self._question
        self._has_changes |= answer.inspection is not None  # another heartbeat may be waiting
        if answer.member_epoch < self.epoch:
            return
        if self.state is MemberState.JOINING:
            events_log.info("group %s: joined as member %s", self.group_id, self.member_id)
        self.state = MemberState.IN
        self.epoch = answer.member_epoch
        self.confirmed_ms = max(sent_ms, self.confirmed_ms or 0)
        self.wait_ms = answer.heartbeat_interval_ms
        self.is_alone = answer.is_alone
        self.moving = frozenset(Key(*pair) for pair in answer.moving)
        self._take_settings(answer.settings)
        self._follow_pause(answer, now_ms)
        if self.health.state == "ok":
            self.unhealthy_since_ms = now_ms
        self.health = Health(answer.health, answer.why, answer.hint)
        if answer.assignment is not None:
            self._reconcile(answer.assignment, now_ms)
            # A repeated assignment means that the coordinator is unsure what this member owns. It
            # may have granted and revoked a partition that this member never saw, and it withholds
            # that partition from others until the member reports what it owns.
            named = {Key(one.topic_uuid, one.partition) for one in answer.assignment}
            reported = self.epoch, named
            is_repeated, self._received = reported == self._received, reported
            self._has_changes |= is_repeated and self._reported != (self.epoch, self.owned)

    def _follow_pause(self, answer: GroupHeartbeatResponse, now_ms: int) -> None:
        self.resumed_ms = max(self.resumed_ms, answer.resumed_ms)
        if answer.paused == self.group_pause:
            return
        self.group_pause = answer.paused
        self.group_paused_ms = now_ms
        if answer.paused:
            log.warning("no more records arrive: group %s is %s", self.group_id, answer.paused)
        else:
            log.warning("group %s has been resumed", self.group_id)

    def _take_settings(self, settings: GroupSettings) -> None:
        """Adopt the group's settings, and use their values for any future rejoin."""
        if settings != self.group_settings:
            self._warn_if_rate_is_overridden(settings.rate or "")
            if self._settings.rate is not None or self._last_rate is not None:
                self._last_rate = settings.rate
            named = structs.asdict(self._settings).items()
            altered = {name: getattr(settings, name) for name, value in named if value is not None}
            # A rejoin with an operator's rate would look like a new deployment that has adopted it.
            altered["rate"] = None
            self._settings = GroupSettings(**altered)
            self.group_settings = settings

    def _warn_if_rate_is_overridden(self, rate: str) -> None:
        if self._settings.rate is not None and (own := normal_rate(self._settings.rate)) != rate:
            log.warning(
                "group %s keeps the rate %s that an operator has set, instead of this consumer's "
                "%s. To go back, run: %s",
                self.group_id,
                rate or "off",
                own or "off",
                shell_command("ringlog group alter", self.group_id, config=f"rate={own or 'off'}"),
            )

    def _reconcile(self, assignment: list[Grant], now_ms: int) -> None:
        named = {Key(one.topic_uuid, one.partition): one for one in assignment}
        for key in sorted(self._owned.keys() - named.keys() - self._revoking):
            self._revoking.add(key)
            self._events.append(Revoked(key))
        granted = []
        for key, grant in named.items():
            owned = self._owned.get(key)
            if owned is not None and (grant.ledger is None or grant.epoch <= owned.epoch):
                continue
            if grant.ledger is None:
                self._grant_retry_ms = now_ms + GRANT_RETRY_MS
                continue
            if owned is not None and key not in self._revoking:
                self._events.append(Revoked(key))
            self._revoking.discard(key)
            self._owned[key] = _Owned(grant.topic, grant.epoch)
            self._events.append(Granted(grant))
            self._has_changes = True
            granted.append(f"{grant.topic}-{grant.partition}")
        self._log_change("was assigned", granted)

    def _on_error(
        self, number: int, topics: tuple[str, ...] | None, error: RinglogError, now_ms: int
    ) -> None:
        self.last_error = error
        if self.state is MemberState.LEAVING:
            # No retry is needed: if the leave request was lost, the session expires anyway.
            if number == self._leave_heartbeat:
                self._finish_leaving()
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
                self.topics = self._accepted
                self._note_refusal(error)
            self.last_error = None
            self._has_changes = self._sends_topics = True
            return
        waits = isinstance(error, GroupTaken) and self.confirmed_ms is None
        if waits or not error.retriable:
            if self.state is MemberState.IN:
                self._events.append(AllLost(error.cause))
            self.failure = error
            self.leave()  # or its partitions stay blocked until expiry, which counts an attempt
            return
        self._failed += 1
        self._not_before_ms = now_ms + self._backoff.delay_ms(self._failed, self._rng)
        # The failed heartbeat may not have arrived, so send its contents again.
        self._has_changes = True
        self._sends_topics |= number == self._subscription_heartbeat

    def _note_accepted(self, topics: tuple[str, ...]) -> None:
        if topics != self._accepted:
            self.unread_matches = None
        self._accepted = topics
        if topics != self.topics:  # it may have arrived after its replacement
            self._has_changes = self._sends_topics = True

    def _note_refusal(self, error: RinglogError) -> None:
        # A pattern's topics are requested again and again, but the same error is raised only once.
        if self.unread_matches is None or self.unread_matches.cause != error.cause:
            self.refusal = error
        if self._follows_pattern:
            self.unread_matches = error

    def session_left_ms(self, now_ms: int) -> int:
        """Return the remaining session time by the local clock, or a default before joining."""
        if self.confirmed_ms is None:
            return SESSION_TIMEOUT_MS
        timeout_ms = self.group_settings.session_timeout_ms or SESSION_TIMEOUT_MS
        return self.confirmed_ms + timeout_ms - now_ms

    def _request(self, most_ms: int) -> GroupHeartbeatRequest:
        is_joining = self.state is MemberState.JOINING
        is_leaving = self.state is MemberState.LEAVING
        return GroupHeartbeatRequest(
            self.group_id,
            self.member_id,
            self._leave_epoch if is_leaving else self.epoch,
            self._client_id,
            0 if is_joining or is_leaving else min(self.wait_ms, most_ms),
            list(self.topics) if is_joining or self._sends_topics else None,
            self._settings if is_joining else None,
            self._partition_sets() if is_joining or self._has_changes else None,
            hanging=self.hanging,
            paused=self.slowed,
            failing=self.run_error or self.failing,
            outputs=self._outputs,
            calls=self._calls,
            release=self.application_release,
            postpones=self.postpones,
            host=self.host,
            pid=self.pid,
            last_rate=self._last_rate if is_joining else None,
        )

    def _partition_sets(self) -> list[PartitionSet]:
        self._reported = self.epoch, self.owned
        sets: dict[bytes, PartitionSet] = {}
        for (uuid, partition), owned in sorted(self._owned.items()):
            sets.setdefault(uuid, PartitionSet(owned.topic, uuid, [])).partitions.append(partition)
        return list(sets.values())

    def _start_joining(self) -> None:
        self.state = MemberState.JOINING
        self.member_id = self._new_id()
        self.epoch = JOINING
        self._owned.clear()
        self._revoking.clear()
        self._sent.clear()
        self._leave_epoch = LEAVING
        self._leave_heartbeat = 0
        self._grant_retry_ms = None
        self._not_before_ms = 0
        self._has_changes = self._sends_topics = True

    def _finish_leaving(self) -> None:
        events_log.info("group %s: member %s has left", self.group_id, self.member_id)
        self.state = MemberState.OUT
        self._owned.clear()
        self._revoking.clear()
        self._sent.clear()
        self._has_changes = False
