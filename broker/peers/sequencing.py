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
    MAX_ROWS,
    Announce,
    Digest,
    Hello,
    Message,
    Refusal,
    RefusedMessage,
    Resend,
    Wish,
)
from ringlog.broker.peers.replica_states import Holdings, Key, RowSet

MAX_KEPT_ROWS = 1 << 20
"""Maximum number of replica states accepted from one broker."""


class Inbox:
    """The receiving side of the gossip with one other broker."""

    __slots__ = (
        "_broker_id", "_collected", "_holdings", "_next", "asked", "confirmed", "lost", "round",
        "version",
    )  # fmt: skip

    def __init__(self, broker_id: int, holdings: Holdings) -> None:
        self._broker_id = broker_id
        self._holdings = holdings
        self._collected: RowSet | None = None
        self.confirmed = False
        """True if the states have been known to be in sync since this flag was last cleared."""
        self.version = -1
        self.begin_run()

    def begin_run(self) -> None:
        """Reset for a new incarnation of the broker, keeping its states until the next snapshot."""
        self.round = 0
        self._next = 0
        self._collected = None
        self.lost = True
        self.asked = False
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
        self._check_room(message)
        self._next += 1
        if self._collected is not None:
            return self._collect(self._collected, message)
        changed = self._see(message.version)
        for row in message.rows:
            changed |= self._holdings.put(self._broker_id, row)
        for key in message.removed:
            changed |= self._holdings.drop(self._broker_id, key)
        return changed

    def on_digest(self, message: Digest) -> bool:
        """Compare a digest with the states. Return True if `version` or `confirmed` changed."""
        if message.round < self.round:
            return False
        if message.round == self.round and message.number < self._next:
            return False
        rows = self._holdings.of(self._broker_id)
        agrees = (
            (message.round, message.number) == (self.round, self._next)
            and self._collected is None
            and not self.lost
            and (message.rows, message.digest) == (len(rows), rows.digest)
        )
        if not agrees:
            self.lost = True
            return False
        return self._see(message.version) | self._confirm()

    def _begin_round(self, number: int) -> None:
        self.round = number
        self._next = 0
        self._collected = RowSet()
        self.lost = False
        self.asked = False

    def _collect(self, collected: RowSet, message: Announce) -> bool:
        for row in message.rows:
            collected.put(row)
        if not message.last:
            return False
        self._collected = None
        changed = self._holdings.replace(self._broker_id, collected)
        return self._see(message.version) | self._confirm() | changed

    def _check_room(self, message: Announce) -> None:
        shown = self._holdings.of(self._broker_id)
        rows = shown if self._collected is None else self._collected
        if len(rows) + len(message.rows) > MAX_KEPT_ROWS:
            self.lost = True
            raise RefusedMessage(
                Refusal.TOO_MANY_ROWS,
                f"a broker can announce at most {MAX_KEPT_ROWS} replica states",
            )

    def _see(self, version: int) -> bool:
        changed = version != self.version
        self.version = version
        return changed

    def _confirm(self) -> bool:
        changed = not self.confirmed
        self.confirmed = True
        return changed


MESSAGES_PER_FLUSH = 16

MAX_WISHES = 1000
"""Maximum number of topic names queued for automatic creation requests."""


class Flow(enum.Enum):
    """The result of a flush: everything was sent, more is pending, or the link is full."""

    IDLE = enum.auto()
    MORE = enum.auto()
    BLOCKED = enum.auto()


class Outbox:
    """The sending side of the gossip with one other broker. Call `begin_round` to start."""

    __slots__ = (
        "_changed", "_hello", "_hello_due", "_number", "_resend_round", "_round", "_rows",
        "_told_version", "_walk", "_walked", "_wishes", "digest_due",
    )  # fmt: skip

    def __init__(self, hello: Hello, rows: RowSet) -> None:
        """`states` belongs to the caller, which reports each change with `mark_changed`."""
        self._hello = hello
        self._rows = rows
        self._round = 0
        self._number = 0
        self._walk: list[Key] | None = None
        """The keys of the snapshot being sent, or None."""
        self._walked = 0
        self._changed: dict[Key, None] = {}
        self._hello_due = False
        self._told_version = -1
        self._wishes: dict[str, None] = {}
        self.digest_due = False
        self._resend_round: int | None = None

    @property
    def round(self) -> int:
        """The number of the current round, or 0 before the first."""
        return self._round

    @property
    def in_round(self) -> bool:
        """True while the current round's snapshot is still being sent."""
        return self._walk is not None

    def begin_round(self, number: int) -> None:
        """Start a new round with a full snapshot. `number` must exceed all earlier rounds."""
        assert number > self._round
        self._round = number
        self._number = 0
        self._walk = list(self._rows.rows)
        self._walked = 0
        self._changed.clear()
        self._hello_due = True
        self.digest_due = False

    def note(self, key: Key) -> None:
        """Record that a state was set or removed, so that the change is sent."""
        self._changed[key] = None

    def ask(self, heard_round: int) -> None:
        """Queue a Resend request. `heard_round` is the highest round received so far.

        A Hello is sent first. Otherwise two brokers that had missed each other's Hello would reject
        each other's requests forever.
        """
        self._hello_due = True
        self._resend_round = heard_round

    def wish(self, names: Iterable[str]) -> bool:
        """Queue a request to create topics. Queue nothing and return False if too many wait."""
        wishes = self._wishes | dict.fromkeys(names)
        if len(wishes) > MAX_WISHES:
            return False
        self._wishes = wishes
        return True

    def flush(self, send: Callable[[Message], bool], version: int) -> Flow:
        """Send pending messages until `send` returns False or `MESSAGES_PER_FLUSH` are sent."""
        for _ in range(MESSAGES_PER_FLUSH):
            message = self._next(version)
            if message is None:
                return Flow.IDLE
            if not send(message):
                return Flow.BLOCKED
            self._note_told(message)
        return Flow.MORE

    def _next(self, version: int) -> Message | None:
        if self._hello_due:
            return self._hello
        if self._resend_round is not None:
            return Resend(self._resend_round)
        if self._walk is not None:
            return self._chunk(self._walk, version)
        if self._changed or version != self._told_version:
            return self._change(version)
        if self._wishes:
            return Wish(list(self._wishes)[:MAX_NAMES])
        if self.digest_due:
            rows = self._rows
            return Digest(self._round, self._number, version, len(rows), rows.digest)
        return None

    def _note_told(self, message: Message) -> None:
        match message:
            case Hello():
                self._hello_due = False
            case Resend():
                self._resend_round = None
            case Announce():
                self._note_announced(message)
            case Wish(names):
                for name in names:
                    del self._wishes[name]
            case Digest():
                self.digest_due = False

    def _note_announced(self, message: Announce) -> None:
        self._number += 1
        self._told_version = message.version
        if self._walk is None:
            for row in message.rows:
                del self._changed[row.key]
            for key in message.removed:
                del self._changed[key]
            return
        self._walked += MAX_ROWS
        if message.last:
            self._walk = None

    def _chunk(self, walk: list[Key], version: int) -> Announce:
        keys = walk[self._walked : self._walked + MAX_ROWS]
        rows = [row for key in keys if (row := self._rows.rows.get(key)) is not None]
        last = self._walked + MAX_ROWS >= len(walk)
        return Announce(self._round, self._number, version, last, rows, [])

    def _change(self, version: int) -> Announce:
        rows, removed = [], []
        for _, key in zip(range(MAX_ROWS), self._changed, strict=False):
            row = self._rows.rows.get(key)
            if row is None:
                removed.append(key)
            else:
                rows.append(row)
        return Announce(self._round, self._number, version, False, rows, removed)  # noqa: FBT003  a struct field
