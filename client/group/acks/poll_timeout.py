"""The ack timeout of a poll batch, which is the list of records that one `poll` returns.

The consumer cannot see which record the application is working on, so it assumes that they are
processed in order. Any acknowledgement, even a late one, is a sign of progress and restarts the
timeout. Only the first unacknowledged record can time out, and the later ones have not failed
however long it takes. Records before an acknowledged one were skipped, and they time out too.

When a record times out, the batch is *stuck* until the next sign of progress. If none comes within
`max_processing_ms`, the rest of the batch returns to the group without an attempt.

- Between two signs of progress at most one record times out, apart from skipped ones.
- Time given by `extend` applies once that record is the first unacknowledged one. It is not a sign
  of progress and does not affect other records.
- If a record of the batch was taken back or its partition was lost, the application may be busy
  with that one. The record that times out is then redelivered without counting an attempt.
"""

import enum
from collections.abc import Callable
from typing import Any

NEVER_MS = 2**62
"""The timeout start of a poll batch that is still being built."""


class Overdue(enum.Enum):
    """The part of a poll batch that has timed out."""

    NOTHING = enum.auto()
    RECORD = enum.auto()
    """The first unacknowledged record."""
    BATCH = enum.auto()
    """The whole rest of the batch."""


def _nobody() -> None:
    return None


class PollBatch:
    """The timeout state of the records returned by one `poll`."""

    __slots__ = (
        "has_gaps",
        "has_progress",
        "is_returned",
        "is_single",
        "is_stuck",
        "reached",
        "records",
        "returned_ms",
        "runner",
        "since_ms",
    )

    def __init__(self, since_ms: int, *, is_returned: bool = True) -> None:
        """Start the first record's timeout at `since_ms`."""
        self.since_ms = since_ms
        self.is_returned = is_returned
        """Whether `poll` has returned the batch. Another thread may commit while it is built."""
        self.runner: Callable[[], object] = _nobody
        """A weak reference to the thread or task that polled."""
        self.records: Callable[[], Any] = _nobody
        """A weak reference to the `PolledRecords`."""
        self.returned_ms = since_ms
        self.is_single = False
        """Whether the batch has exactly one record."""
        self.has_gaps = False
        """Whether records were taken back, which the application may be processing anyway."""
        self.has_progress = False
        """Whether there has been a sign of progress since the last check."""
        self.is_stuck = False
        self.reached = (0, 0)
        """The furthest acknowledged record, as (block serial, index in the block)."""

    def note_progress(self) -> None:
        """Note a sign that the application is alive, other than the ack of one of the records."""
        self.has_progress = True

    def note_taken_back(self) -> None:
        """Note that a record was taken back, although the application still has it in its list."""
        self.has_gaps = True

    def note_timed_out(self, serial: int, place: int) -> None:
        """Note the timeout of a record. The batch is not stuck if the application is past it."""
        self.is_stuck = (serial, place) > self.reached

    def stop_clock(self) -> None:
        """Let nothing time out while `poll` is still collecting records."""
        self.since_ms = NEVER_MS

    def start_clock(self, now_ms: int) -> None:
        """Start the first record's timeout."""
        self.since_ms = now_ms

    def restart(self, now_ms: int) -> None:
        """Start the timeout again, unless the batch has been given more time than that."""
        self.since_ms = max(self.since_ms, now_ms)

    def postpone(self, time_ms: int) -> None:
        """Allow the batch more time."""
        self.since_ms += time_ms

    def on_filled(self, count: int, now_ms: int) -> None:
        """Note that `poll` has its `count` records, and is about to return them."""
        self.since_ms = self.returned_ms = now_ms
        self.is_single = count == 1

    def note_ack(self, serial: int, place: int) -> None:
        """Note that the application acknowledged index `place` of block `serial`."""
        self.has_progress = True
        self.reached = max(self.reached, (serial, place))

    def overdue(self, now_ms: int, time_ms: int, longest_ms: int, until_ms: int = 0) -> Overdue:
        """Return what has timed out. A record's timeout is returned only once.

        Args:
            now_ms: The current time.
            time_ms: The time allowed for the first unacknowledged record.
            longest_ms: The time allowed for the rest of the batch once it is stuck.
            until_ms: Nothing times out before this time.
        """
        if self.has_progress:
            # Never move the start back: a batch that is acked as a whole keeps the combined time of
            # its records, even if some of them fail.
            self.since_ms, self.has_progress, self.is_stuck = (
                max(self.since_ms, now_ms),
                False,
                False,
            )
        elif now_ms < until_ms:
            return Overdue.NOTHING
        elif self.is_stuck:
            return Overdue.BATCH if self.since_ms + longest_ms <= now_ms else Overdue.NOTHING
        elif self.since_ms + time_ms <= now_ms:
            self.since_ms, self.is_stuck = now_ms, True
            return Overdue.RECORD
        return Overdue.NOTHING
