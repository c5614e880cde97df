"""What one other broker has still to be told, and in which order.

Owns the numbering on the sending side. Must not know sockets, or when to send.

Invariants:
    PO1 A round is told whole, its last message marked; rows that change meanwhile are told again
        behind it. So the receiver ends with what is so now.
    PO2 A message counts as told only when the link took it; otherwise the same place is told
        again, with what is so by then.
    PO3 A digest is told only when nothing else is left, so that it speaks of what was told.
    PO4 What waits takes memory in proportion to this broker's rows, however slow the other is.

What one other broker has announced to this one, in order and without gaps.

Owns the numbering on the receiving side. Must not know connections, or when to ask again.

    | state      | round begins | next number     | other number | digest agrees | it differs |
    |------------|--------------|-----------------|--------------|---------------|------------|
    | nothing    | collecting   | lost            | lost         | lost          | lost       |
    | collecting | collecting   | more, or in step| lost         | lost          | lost       |
    | in step    | collecting   | rows change     | lost         | in step       | lost       |
    | lost       | collecting   | as before       | lost         | lost          | lost       |

Numbers below the next, and rounds below the present, are old news and change nothing.

Invariants:
    PI1 The table shows the rows of a complete round and the changes after it, in order; never a
        part of a round.
    PI2 Whoever has missed a message is `lost` until the next round begins.
    PI3 `version` never stands for rows that the table does not show yet.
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
"""Rows of one broker; more are refused."""


class Inbox:
    """One other broker, as heard."""

    __slots__ = (
        "_broker_id", "_collected", "_holdings", "_next", "asked", "confirmed", "lost", "round",
        "version",
    )  # fmt: skip

    def __init__(self, broker_id: int, holdings: Holdings) -> None:
        self._broker_id = broker_id
        self._holdings = holdings
        self._collected: RowSet | None = None
        self.confirmed = False
        """Whether the table was complete and right at some time since this was last cleared."""
        self.version = -1
        self.begin_run()

    def begin_run(self) -> None:
        """Another run of the broker speaks. What the last one held stays until a round is whole."""
        self.round = 0
        self._next = 0
        self._collected = None
        self.lost = True
        self.asked = False
        """Whether a full announcement was asked for since something was missed."""
        self.confirmed = False

    def on_announce(self, message: Announce) -> bool:
        """Take rows; gives whether what the table or `version` shows has changed.

        Raises:
            RefusedMessage: it would be more rows than are kept.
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
        """Compare; gives whether what is shown has changed: `version`, or `confirmed`."""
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
                Refusal.TOO_MANY_ROWS, f"at most {MAX_KEPT_ROWS} rows of a broker are kept"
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
"""Names that may wait; further ones are not taken."""


class Flow(enum.Enum):
    """How a flush ended."""

    IDLE = enum.auto()
    MORE = enum.auto()
    BLOCKED = enum.auto()


class Outbox:
    """One other broker, as it is told. Begins with nothing to tell: see `begin_round`."""

    __slots__ = (
        "_changed", "_hello", "_hello_due", "_number", "_resend_round", "_round", "_rows",
        "_told_version", "_walk", "_walked", "_wishes", "digest_due",
    )  # fmt: skip

    def __init__(self, hello: Hello, rows: RowSet) -> None:
        """Tell of `rows`, which others change and report with `note`."""
        self._hello = hello
        self._rows = rows
        self._round = 0
        self._number = 0
        self._walk: list[Key] | None = None
        """Keys of the round under way, or None."""
        self._walked = 0
        self._changed: dict[Key, None] = {}
        self._hello_due = False
        self._told_version = -1
        self._wishes: dict[str, None] = {}
        self.digest_due = False
        self._resend_round: int | None = None

    @property
    def round(self) -> int:
        """Number of the present round; 0 before the first."""
        return self._round

    @property
    def in_round(self) -> bool:
        """Whether a round is not yet told to its end."""
        return self._walk is not None

    def begin_round(self, number: int) -> None:
        """Tell everything from the start, in a round of a number above all before."""
        assert number > self._round
        self._round = number
        self._number = 0
        self._walk = list(self._rows.rows)
        self._walked = 0
        self._changed.clear()
        self._hello_due = True
        self.digest_due = False

    def note(self, key: Key) -> None:
        """A row was set or dropped."""
        self._changed[key] = None

    def ask(self, heard_round: int) -> None:
        """Ask for everything, having heard of no round above `heard_round`.

        Says Hello before: where each of two has missed the other's, neither would be answered.
        """
        self._hello_due = True
        self._resend_round = heard_round

    def wish(self, names: Iterable[str]) -> bool:
        """Ask for topics; False: too many wait already, none of these was taken."""
        wishes = self._wishes | dict.fromkeys(names)
        if len(wishes) > MAX_WISHES:
            return False
        self._wishes = wishes
        return True

    def flush(self, send: Callable[[Message], bool], version: int) -> Flow:
        """Tell what there is, until `send` says False or `MESSAGES_PER_FLUSH` are sent."""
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
        return Announce(self._round, self._number, version, False, rows, removed)  # noqa: FBT003  a field
