"""Sequence numbering for the gossip with one other broker.

`Outbox` sends this broker's replica states in rounds. A round is a snapshot of all states followed
by incremental changes.

- States that change during the snapshot are sent again after it.
- A message counts as sent only when the link accepts it. Otherwise it is rebuilt from the current
  states, so a slow receiver costs no more memory than the states themselves.
- A digest is sent only when nothing else is pending, so that it describes what was sent.

`Inbox` applies the other broker's messages in order. It ignores earlier rounds and sequence
numbers, and otherwise changes state as follows:

    | state      | new round  | expected number       | gap  | digest matches | digest differs |
    |------------|------------|-----------------------|------|----------------|----------------|
    | initial    | collecting | lost                  | lost | lost           | lost           |
    | collecting | collecting | collecting or in sync | lost | lost           | lost           |
    | in sync    | collecting | in sync               | lost | in sync        | lost           |
    | lost       | collecting | applied, still lost   | lost | lost           | lost           |

"Lost" means that a message was missed and a new round is needed. A snapshot only becomes visible
when it is complete, and `Inbox.version` never runs ahead of the visible states.
"""

import enum
from collections.abc import Callable, Iterable

from ringlog.broker.peers.messages import (
    MAX_NAMES,
    MAX_STATES_PER_MESSAGE,
    Announce,
    Digest,
    Hello,
    Message,
    Refusal,
    RefusedMessage,
    Resend,
    Wish,
)
from ringlog.broker.peers.replica_states import Key, ReplicaStateSet, ReplicaStateTable

MAX_STATES = 1 << 20
"""Maximum number of replica states accepted from one broker."""


class Inbox:
    """The receiving side of the gossip with one other broker."""

    __slots__ = (
        "_broker_id",
        "_collected",
        "_next",
        "_table",
        "confirmed",
        "lost",
        "resend_requested",
        "round",
        "version",
    )  # fmt: skip

    def __init__(self, broker_id: int, table: ReplicaStateTable) -> None:
        self._broker_id = broker_id
        self._table = table
        self._collected: ReplicaStateSet | None = None
        self.confirmed = False
        """True if the states have been known to be in sync since this flag was last cleared."""
        self.version = -1
        self.begin_incarnation()

    def begin_incarnation(self) -> None:
        """Reset for a new incarnation of the broker, keeping its states until the next snapshot."""
        self.round = 0
        self._next = 0
        self._collected = None
        self.lost = True
        self.resend_requested = False
        """True if a new round has been requested since a message was missed."""
        self.confirmed = False

    def on_announce(self, message: Announce) -> bool:
        """Apply an announcement. Return True if the states, `version` or `confirmed` changed.

        Raises:
            RefusedMessage: The broker would have more than `MAX_STATES` states.
        """
        if message.round < self.round:
            return False
        if message.round > self.round:
            self._begin_round(message.round)
        if message.number != self._next:
            self.lost = self.lost or message.number > self._next
            return False
        self._check_limit(message)
        self._next += 1
        if self._collected is not None:
            return self._collect(self._collected, message)
        changed = self._update_version(message.version)
        for state in message.rows:
            changed |= self._table.put(self._broker_id, state)
        for key in message.removed:
            changed |= self._table.drop(self._broker_id, key)
        return changed

    def on_digest(self, message: Digest) -> bool:
        """Compare a digest with the states. Return True if `version` or `confirmed` changed."""
        if message.round < self.round:
            return False
        if message.round == self.round and message.number < self._next:
            return False
        states = self._table.of(self._broker_id)
        agrees = (
            (message.round, message.number) == (self.round, self._next)
            and self._collected is None
            and not self.lost
            and (message.rows, message.digest) == (len(states), states.digest)
        )
        if not agrees:
            self.lost = True
            return False
        return self._update_version(message.version) | self._confirm()

    def _begin_round(self, number: int) -> None:
        self.round = number
        self._next = 0
        self._collected = ReplicaStateSet()
        self.lost = False
        self.resend_requested = False

    def _collect(self, collected: ReplicaStateSet, message: Announce) -> bool:
        for state in message.rows:
            collected.put(state)
        if not message.last:
            return False
        self._collected = None
        changed = self._table.replace(self._broker_id, collected)
        return self._update_version(message.version) | self._confirm() | changed

    def _check_limit(self, message: Announce) -> None:
        shown = self._table.of(self._broker_id)
        states = shown if self._collected is None else self._collected
        if len(states) + len(message.rows) > MAX_STATES:
            self.lost = True
            raise RefusedMessage(
                Refusal.TOO_MANY_ROWS,
                f"a broker can announce at most {MAX_STATES} replica states",
            )

    def _update_version(self, version: int) -> bool:
        changed = version != self.version
        self.version = version
        return changed

    def _confirm(self) -> bool:
        changed = not self.confirmed
        self.confirmed = True
        return changed


MESSAGES_PER_FLUSH = 16

MAX_TOPIC_REQUESTS = 1000
"""Maximum number of topic names queued for automatic creation requests."""


class FlushResult(enum.Enum):
    """The result of a flush: everything was sent, more is pending, or the link is full."""

    IDLE = enum.auto()
    MORE = enum.auto()
    BLOCKED = enum.auto()


class Outbox:
    """The sending side of the gossip with one other broker. Call `begin_round` to start."""

    __slots__ = (
        "_changed",
        "_hello",
        "_hello_due",
        "_number",
        "_resend_round",
        "_round",
        "_sent_version",
        "_snapshot_keys",
        "_snapshot_position",
        "_states",
        "_topic_requests",
        "digest_due",
    )  # fmt: skip

    def __init__(self, hello: Hello, states: ReplicaStateSet) -> None:
        """`states` belongs to the caller, which reports each change with `mark_changed`."""
        self._hello = hello
        self._states = states
        self._round = 0
        self._number = 0
        self._snapshot_keys: list[Key] | None = None
        """The keys of the snapshot being sent, or None."""
        self._snapshot_position = 0
        self._changed: dict[Key, None] = {}
        self._hello_due = False
        self._sent_version = -1
        self._topic_requests: dict[str, None] = {}
        self.digest_due = False
        self._resend_round: int | None = None

    @property
    def round(self) -> int:
        """The number of the current round, or 0 before the first."""
        return self._round

    @property
    def in_round(self) -> bool:
        """True while the current round's snapshot is still being sent."""
        return self._snapshot_keys is not None

    def begin_round(self, number: int) -> None:
        """Start a new round with a full snapshot. `number` must exceed all earlier rounds."""
        assert number > self._round
        self._round = number
        self._number = 0
        self._snapshot_keys = list(self._states.states)
        self._snapshot_position = 0
        self._changed.clear()
        self._hello_due = True
        self.digest_due = False

    def mark_changed(self, key: Key) -> None:
        """Record that a state was set or removed, so that the change is sent."""
        self._changed[key] = None

    def request_resend(self, heard_round: int) -> None:
        """Queue a Resend request. `heard_round` is the highest round received so far.

        A Hello is sent first. Otherwise two brokers that had missed each other's Hello would reject
        each other's requests forever.
        """
        self._hello_due = True
        self._resend_round = heard_round

    def request_topics(self, names: Iterable[str]) -> bool:
        """Queue a request to create topics. Queue nothing and return False if too many wait."""
        requests = self._topic_requests | dict.fromkeys(names)
        if len(requests) > MAX_TOPIC_REQUESTS:
            return False
        self._topic_requests = requests
        return True

    def flush(self, send: Callable[[Message], bool], version: int) -> FlushResult:
        """Send pending messages until `send` returns False or `MESSAGES_PER_FLUSH` are sent."""
        for _ in range(MESSAGES_PER_FLUSH):
            message = self._next(version)
            if message is None:
                return FlushResult.IDLE
            if not send(message):
                return FlushResult.BLOCKED
            self._on_sent(message)
        return FlushResult.MORE

    def _next(self, version: int) -> Message | None:
        if self._hello_due:
            return self._hello
        if self._resend_round is not None:
            return Resend(self._resend_round)
        if self._snapshot_keys is not None:
            return self._chunk(self._snapshot_keys, version)
        if self._changed or version != self._sent_version:
            return self._change(version)
        if self._topic_requests:
            return Wish(list(self._topic_requests)[:MAX_NAMES])
        if self.digest_due:
            states = self._states
            return Digest(self._round, self._number, version, len(states), states.digest)
        return None

    def _on_sent(self, message: Message) -> None:
        match message:
            case Hello():
                self._hello_due = False
            case Resend():
                self._resend_round = None
            case Announce():
                self._on_announce_sent(message)
            case Wish(names):
                for name in names:
                    del self._topic_requests[name]
            case Digest():
                self.digest_due = False

    def _on_announce_sent(self, message: Announce) -> None:
        self._number += 1
        self._sent_version = message.version
        if self._snapshot_keys is None:
            for state in message.rows:
                del self._changed[state.key]
            for key in message.removed:
                del self._changed[key]
            return
        self._snapshot_position += MAX_STATES_PER_MESSAGE
        if message.last:
            self._snapshot_keys = None

    def _chunk(self, snapshot_keys: list[Key], version: int) -> Announce:
        keys = snapshot_keys[
            self._snapshot_position : self._snapshot_position + MAX_STATES_PER_MESSAGE
        ]
        states = [state for key in keys if (state := self._states.states.get(key)) is not None]
        last = self._snapshot_position + MAX_STATES_PER_MESSAGE >= len(snapshot_keys)
        return Announce(self._round, self._number, version, last, states, [])

    def _change(self, version: int) -> Announce:
        states, removed = [], []
        for _, key in zip(range(MAX_STATES_PER_MESSAGE), self._changed, strict=False):
            state = self._states.states.get(key)
            if state is None:
                removed.append(key)
            else:
                states.append(state)
        return Announce(self._round, self._number, version, False, states, removed)  # noqa: FBT003  a struct field
