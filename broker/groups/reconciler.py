"""From what members own to what they should own: the volatile half of membership.

Owns the target, what each member is told by it, and since when a member owes a revocation. Must
not know how ownership changes (`broker.groups.state.membership`), ledgers, the log or a clock. A
new
coordinator starts with an empty one.

A member is told what it owns *and* is to keep; what it is not told it gives back (`returned`),
and then whoever is to have it gets it. A target starts from the one before, the first one from
ownership: a revocation that a member was told of stands, for it has stopped there already, and
what was meant for a member that is out is as good as free. In mode `shared` nobody owns anything:
a member is told all it subscribes to.

The caller, after each event and after applying what it led to:

    a member, a subscription, a topic or a setting changed, or it has just begun:  note_change
    at next_deadline_ms():  on_deadline; then members of overdue() are put out
    last, always:           append and apply what reconcile() returns; then take_news()

Invariants:
    REC1 What is granted is free and in the target; so it is revoked before it is granted.
    REC2 A member is told what it owns and the target leaves it, no more and no less.
    REC3 Equal members, ownership and target before give the same target.
    REC4 Without changes, once all revocations are answered, ownership equals the target.
    REC5 Until the first target nothing is told and nothing granted.
    REC6 A member whose handlers hang keeps what it says that they are busy with, and nothing else
        that another member can have.
    REC7 A target of another mode is replaced without a pause: by that of mode `shared` whoever
        joins would be told to hold what it does not own.

Source: KIP-848 (reconciliation, rebalance timeout).
"""

from collections.abc import Collection

from ringlog.broker.groups.state.assignors import ASSIGNORS, PartitionKey, Target, Topics
from ringlog.broker.groups.state.commands import (
    MembershipCommand,
    PartitionsGranted,
    PartitionsReleased,
)
from ringlog.broker.groups.state.membership import Membership, by_topic, reported
from ringlog.broker.groups.state.settings import Settings
from ringlog.client.protocol.groups import Grant, Hanging

RETARGET_MS = 50
"""Targets are made at most this often: members that start together are taken together."""

ROWS_PER_MS = 5
"""A large group pauses longer, a millisecond for so many members and partitions. A target looks at
all of them: once that outlasts the pause, each join would find the next one due."""

_Version = tuple[int, int, tuple[str, ...]]
"""Of an assignment: epoch, targets that changed it, and in mode `shared` the subscription."""

_Debt = tuple[str, PartitionKey]
"""A member, and a partition that it was told to give back."""


class Reconciler:
    """Drives one group to its target."""

    __slots__ = (
        "_changed",
        "_confirmed",
        "_dead",
        "_debts",
        "_due_ms",
        "_membership",
        "_names",
        "_open",
        "_overdue_ms",
        "_settings",
        "_target",
        "_targeted_ms",
        "_told",
        "_topics",
        "_turns",
        "hanging",
    )

    def __init__(self, membership: Membership) -> None:
        self.hanging: dict[str, Hanging] = {}
        """Members that can begin with nothing new, as they say."""
        self._membership = membership
        self._settings = Settings()
        self._target: Target | None = None
        self._topics: Topics = {}
        self._names: dict[bytes, str] = {}
        self._open: set[PartitionKey] = set()
        self._dead: list[PartitionKey] = []
        self._targeted_ms: int | None = None
        self._due_ms: int | None = None
        self._debts: dict[_Debt, int] = {}
        """Since when it has not."""
        self._overdue_ms: int | None = None
        self._turns: dict[str, int] = {}
        self._changed: set[str] = set()
        self._told: dict[str, _Version] = {}
        self._confirmed: dict[str, _Version] = {}

    # -- A new target ----------------------------------------------------------------------

    def note_change(self, now_ms: int) -> None:
        """Members, subscriptions, topics or settings changed: a new target is due."""
        if self._due_ms is None:
            last_ms = self._targeted_ms
            rows = len(self._membership.members) + len(self._target or ())
            pause_ms = max(RETARGET_MS, rows // ROWS_PER_MS)
            self._due_ms = now_ms if last_ms is None else max(now_ms, last_ms + pause_ms)

    def forget(self, member_id: str) -> None:
        """A member is out: one that comes back under its id has been told nothing."""
        self.hanging.pop(member_id, None)
        for noted in (self._turns, self._told, self._confirmed):
            noted.pop(member_id, None)

    def note_hanging(self, member_id: str, hanging: Hanging | None) -> bool:
        """What a member says of its handlers; whether that is news, and so a change."""
        if self.hanging.get(member_id) == hanging:
            return False
        if hanging is None:
            del self.hanging[member_id]
        else:
            self.hanging[member_id] = hanging
        return True

    def next_deadline_ms(self) -> int | None:
        """When `on_deadline` and `overdue` are due; None: not before a `note_change`."""
        times = [time for time in (self._due_ms, self._overdue_ms) if time is not None]
        return min(times, default=None)

    def on_deadline(self, topics: Topics, settings: Settings, now_ms: int) -> None:
        """Make a new target, if it is time.

        `topics`: at least all that exist of what the members subscribe to. A topic that is not
        there counts as deleted: a view that is not complete yet must not be passed.
        """
        if self._overdue_ms is not None and now_ms >= self._overdue_ms:
            self._set_debts(
                {debt: since_ms for debt, since_ms in self._debts.items() if self._owes(debt)}
            )
        is_of_other_mode = settings.group_mode != self._settings.group_mode  # REC7
        if self._due_ms is None or (now_ms < self._due_ms and not is_of_other_mode):
            return
        members = self._membership.members
        before = {member_id: self._shown(member_id) for member_id in members}
        self._due_ms = None
        self._targeted_ms = now_ms
        self._settings = settings
        self._topics = dict(topics)
        self._names = {shape.topic_uuid: name for name, shape in topics.items()}
        self._target = {} if self._is_shared else self._next_target()
        self._dead = [key for key in self._membership.owners if not self._exists(key)]
        self._open = self._target.keys() - self._membership.owners.keys()
        for noted in (self._turns, self._told, self._confirmed):
            for member_id in noted.keys() - members.keys():
                del noted[member_id]
        for member_id in members:
            if before[member_id] != self._shown(member_id):
                self._turns[member_id] = self._turns.get(member_id, 0) + 1
                self._changed.add(member_id)
        self._set_debts(self._next_debts(now_ms))

    def _next_target(self) -> Target:
        members, owners = self._membership.members, self._membership.owners
        before = self._target or {}
        promised = {
            key: member_id
            for key, member_id in before.items()
            if self._exists(key) and self._names[key[0]] in self._topics_of(member_id)
        }
        kept = {key: member_id for key, member_id in owners.items() if key not in before}
        current = kept | promised
        subscriptions = {member_id: member.topics for member_id, member in members.items()}
        able = {one: names for one, names in subscriptions.items() if one not in self.hanging}
        assign = ASSIGNORS[self._settings.assignor]
        target = assign(able or subscriptions, self._topics, current)
        for member_id, row in self.hanging.items():
            busy_with = (key for key in reported(row.keeps) if owners.get(key) == member_id)
            target.update((key, member_id) for key in busy_with if self._exists(key))
        return target

    def _next_debts(self, now_ms: int) -> dict[_Debt, int]:
        debts = {}
        for member_id, member in self._membership.members.items():
            shown = self._shown(member_id)
            for key in member.owned:
                if key not in shown and self._exists(key):
                    debts[member_id, key] = self._debts.get((member_id, key), now_ms)
        return debts

    def _set_debts(self, debts: dict[_Debt, int]) -> None:
        self._debts = debts
        self._overdue_ms = min(debts.values()) + self._limit_ms if debts else None

    # -- Towards it ------------------------------------------------------------------------

    def reconcile(self) -> list[MembershipCommand]:
        """What ownership can come nearer to the target by now; the caller applies it at once."""
        if self._target is None:
            return []
        members, owners = self._membership.members, self._membership.owners
        self._open = {key for key in self._open if key not in owners}
        gone: dict[str, list[PartitionKey]] = {}
        for key in self._dead:
            if key in owners:
                gone.setdefault(owners[key], []).append(key)
        commands: list[MembershipCommand] = [
            PartitionsReleased(member_id, by_topic(gone[member_id])) for member_id in sorted(gone)
        ]
        grants: dict[str, list[PartitionKey]] = {}
        for key in self._open.union(self._membership.free):
            member_id = self._target.get(key)
            if member_id is not None and self._names[key[0]] in self._topics_of(member_id):
                grants.setdefault(member_id, []).append(key)
        for member_id in sorted(grants):
            epoch = members[member_id].epoch + 1
            commands.append(PartitionsGranted(member_id, epoch, by_topic(grants[member_id])))
        self._changed.update(grants)
        return commands

    def overdue(self, now_ms: int) -> list[str]:
        """Members that kept for too long what they were to give back: handlers had their time."""
        if self._overdue_ms is None or now_ms < self._overdue_ms:
            return []
        late = (debt for debt, since in self._debts.items() if since + self._limit_ms <= now_ms)
        return sorted({debt[0] for debt in late if self._owes(debt)})

    # -- What members are told -------------------------------------------------------------

    def assignment(self, member_id: str) -> list[Grant] | None:
        """All that a member is to hold, sorted, without ledgers; None: not known yet."""
        if self._target is None:
            return None
        member = self._membership.members[member_id]
        return sorted(
            (
                Grant(self._names[key[0]], *key, member.owned.get(key, member.epoch))
                for key in self._shown(member_id)
            ),
            key=lambda grant: (grant.topic, grant.partition),
        )

    def take_news(self) -> set[str]:
        """Members whose assignment has changed since this was last asked."""
        changed, self._changed = self._changed, set()
        return {member_id for member_id in changed if member_id in self._membership}

    def is_news(self, member_id: str) -> bool:
        """Whether the assignment differs from what the member was last told: answer at once."""
        return self._target is not None and self._told.get(member_id) != self._version(member_id)

    def note_told(self, member_id: str) -> None:
        """An answer with the assignment left. It may be lost, see `is_confirmed`."""
        self._told[member_id] = self._version(member_id)

    def note_heard(
        self, member_id: str, epoch: int, owned: Collection[PartitionKey] | None
    ) -> None:
        """A heartbeat came, with what the member holds, or None: as it said before.

        One of an older epoch confirms nothing: it may have been under way for long.
        """
        member = self._membership.members[member_id]
        if self._is_shared and owned is not None:
            # It may have given back what it has come to want again meanwhile.
            self._confirmed.pop(member_id, None)
        if epoch != member.epoch or self.is_confirmed(member_id):
            return
        if self._shown(member_id) == set(member.owned if owned is None else owned):
            self._confirmed[member_id] = self._version(member_id)

    def is_confirmed(self, member_id: str) -> bool:
        """Whether the member holds what it is to hold; else tell it in every answer."""
        return self._confirmed.get(member_id) == self._version(member_id)

    @property
    def state(self) -> str:
        """`empty`, `stable` or `reconciling`."""
        if not self._membership.members:
            return "empty"
        settled = self._due_ms is None and self._target == self._membership.owners
        return "stable" if settled else "reconciling"

    # -- Details ---------------------------------------------------------------------------

    @property
    def _is_shared(self) -> bool:
        return self._settings.group_mode == "shared"

    @property
    def _limit_ms(self) -> int:
        """Time for a revocation: the longest a handler may take, and a session on top."""
        return self._settings.max_processing_ms + self._settings.session_timeout_ms

    def _version(self, member_id: str) -> _Version:
        member = self._membership.members[member_id]
        return member.epoch, self._turns.get(member_id, 0), member.topics if self._is_shared else ()

    def _exists(self, key: PartitionKey) -> bool:
        name = self._names.get(key[0])
        return name is not None and key[1] < self._topics[name].partitions

    def _topics_of(self, member_id: str) -> tuple[str, ...]:
        member = self._membership.members.get(member_id)
        return () if member is None else member.topics

    def _owes(self, debt: _Debt) -> bool:
        return self._membership.owners.get(debt[1]) == debt[0]

    def _shown(self, member_id: str) -> set[PartitionKey]:
        member = self._membership.members[member_id]
        if self._is_shared:
            shapes = [self._topics[name] for name in member.topics if name in self._topics]
            return {(shape.topic_uuid, n) for shape in shapes for n in range(shape.partitions)}
        target = self._target
        if target is None:
            return set()
        return {key for key in member.owned if target.get(key) == member_id}
