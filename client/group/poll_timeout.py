"""The time of what one `poll` returned: a list that the application works through.

Owns when a record of such a list has taken too long, and when the list is given up. Must not know
marks, records, or what becomes of them.

Nobody says which record of a list is being worked on: a verdict, or a call that comes too late for
one, tells that the application goes on. In between one record is in turn, and nobody has begun with
those behind it: however long that one takes, they have not failed. Those before one that has its
verdict were passed over: they have had their turn, and it is not them that the list is stuck at.

    state      left when
    IN TURN    the application goes on: time begins anew. The record's time without that: STUCK
    STUCK      the application goes on: IN TURN. `longest_ms` without that: the list is given up

Invariants:
    LI1 Between two signs that the application goes on at most one record of a list fails by time,
        beside those that were passed over.
    LI2 What is left of a list that is given up comes again, and no attempt counts.
    LI3 Time that is asked for a record counts when that is in turn: it is no sign, and moves no
        other's.
    LI4 Where it may be a record that was taken back, or whose partition is lost, which takes so
        long, the one in turn comes again, and no attempt counts.
"""

import enum


class Overdue(enum.Enum):
    """What has taken too long."""

    NOTHING = enum.auto()
    RECORD = enum.auto()
    """The one in turn."""
    LIST = enum.auto()
    """The application with all of it."""


class Listing:
    """See the module."""

    __slots__ = (
        "goes_on",
        "has_gaps",
        "is_returned",
        "is_single",
        "is_stuck",
        "reached",
        "since_ms",
    )

    def __init__(self, since_ms: int, *, is_returned: bool = True) -> None:
        """The first record's time begins at `since_ms`."""
        self.since_ms = since_ms
        self.is_returned = is_returned
        """Whether the application has it: another thread may commit while it is made."""
        self.is_single = False
        """Whether it has one record."""
        self.has_gaps = False
        """Whether records of it were taken back: the application may work on those all the same."""
        self.goes_on = False
        """Set at each sign of it."""
        self.is_stuck = False
        self.reached = (0, 0)
        """The farthest verdict of the application: serial of a block, and place in it."""

    def note_verdict(self, serial: int, place: int) -> None:
        """The application has given one."""
        self.goes_on = True
        self.reached = max(self.reached, (serial, place))

    def overdue(self, now_ms: int, time_ms: int, longest_ms: int, until_ms: int = 0) -> Overdue:
        """What has taken too long by now; a record is told once.

        Args:
            now_ms: the time.
            time_ms: what the record in turn has, from when it is that.
            longest_ms: what the application has with the others, once one took too long.
            until_ms: nothing has before that.
        """
        if self.goes_on:
            # A list with one verdict has the time of all its records, whatever fails among them.
            self.since_ms, self.goes_on, self.is_stuck = max(self.since_ms, now_ms), False, False
        elif now_ms < until_ms:
            return Overdue.NOTHING
        elif self.is_stuck:
            return Overdue.LIST if self.since_ms + longest_ms <= now_ms else Overdue.NOTHING
        elif self.since_ms + time_ms <= now_ms:
            self.since_ms, self.is_stuck = now_ms, True
            return Overdue.RECORD
        return Overdue.NOTHING
