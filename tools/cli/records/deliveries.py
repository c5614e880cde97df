"""Counts the results of `ringlog produce` in input order, so that it can say where to resume.

Ctrl-C can arrive between any two steps. Each delivery therefore carries its position in the input:
counting one twice must not move the place to resume past a record that was never sent.
"""

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from typing import NamedTuple

from ringlog.client import Delivery
from ringlog.client.errors import BatchTooLarge, DeliveryUnknown, InvalidTimestamp, RinglogError
from ringlog.tools.cli.records.bad_rows import BadRows, InputRow

WINDOW = 200_000
"""Maximum number of deliveries tracked at once."""

ROWS_BYTES = 32 << 20
"""Maximum memory for the rows that are kept in case they must be set aside."""

ROW_ERRORS = (BatchTooLarge, InvalidTimestamp)
"""For these, the producer splits a refused batch and fails only the records at fault."""

_ROW_OVERHEAD_BYTES = 500
_NOT_AWAITED = DeliveryUnknown("stopped waiting for the acknowledgement")


class Refused(NamedTuple):
    """Stands for the delivery of a bad row, so that the row is set aside in its turn."""

    error: RinglogError

    def done(self) -> bool:
        """Return True."""
        return True

    def exception(self) -> RinglogError:
        """Return what is wrong with the row."""
        return self.error


class DeliveryTracker:
    """Tracks the deliveries of one run."""

    def __init__(
        self, *, is_confirmed: bool = True, skipped: int = 0, bad_rows: BadRows | None = None
    ) -> None:
        self.skipped = skipped
        """Number of records at the start of the input that `--skip` left out."""
        self.is_confirmed = is_confirmed
        """False with `--acks 0`, where "stored" means only that the leader accepted a record."""
        self.bad_rows = bad_rows
        self.sent = 0
        self.stored = 0
        """Number of consecutive records after the skipped ones that are stored or set aside."""
        self.stored_after_failure = 0
        """Number of stored records after the first failure. Final once `finish` has returned."""
        self.failed: RinglogError | OSError | None = None
        """The error of the first record that failed."""
        self.unknown = False
        """True if a record that is not counted as stored may have been stored anyway."""
        self._pending: deque[tuple[Delivery | Refused, int, InputRow | None]] = deque()
        self._positions = count(1)
        self._rows_bytes = 0

    @property
    def set_aside(self) -> int:
        """Number of rows that this run has written to `bad_rows`."""
        return self.bad_rows.count if self.bad_rows else 0

    def add(self, delivery: Delivery | Refused, row: InputRow | None = None) -> None:
        """Track a delivery. With its `row`, one that fails by its own fault is set aside."""
        self.add_next((delivery,), row)

    def add_next(self, sending: Iterable[Delivery | Refused], row: InputRow | None) -> None:
        """Like `add`, for an iterator that sends one record. Ctrl-C cannot come between the two.

        It also counts the completed deliveries, so that failures show up early.
        """
        waiting = self._pending
        waiting.extend(zip(sending, self._positions, (row,)))  # noqa: B905 a keyword is slow
        self.sent += 1
        if row is not None:
            self._rows_bytes += len(row.data) + _ROW_OVERHEAD_BYTES
        while waiting and (
            waiting[0][0].done() or len(waiting) >= WINDOW or self._rows_bytes > ROWS_BYTES
        ):
            self._count_oldest(waiting[0][0].exception())

    def oldest_pending(self) -> Delivery | Refused | None:
        """Return the oldest tracked delivery if it is still pending, else None. Thread-safe."""
        with suppress(IndexError):  # the queue is empty
            oldest = self._pending[0][0]
            return None if oldest.done() else oldest
        return None

    def finish(self) -> None:
        """Wait for all pending deliveries. Safe to call again after an interrupt."""
        while self._pending:
            self._count_oldest(self._pending[0][0].exception())

    def abandon(self) -> None:
        """Count the remaining deliveries without waiting. Pending ones have an unknown outcome."""
        while self._pending:
            delivery = self._pending[0][0]
            self._count_oldest(delivery.exception() if delivery.done() else _NOT_AWAITED)

    def _count_oldest(self, error: RinglogError | OSError | None) -> None:
        delivery, position, row = self._pending[0]
        if row is not None:
            self._rows_bytes -= len(row.data) + _ROW_OVERHEAD_BYTES
            if isinstance(delivery, Refused):
                error = self._try_to_set_aside(row, delivery.error)
            elif isinstance(error, ROW_ERRORS):
                error = self._try_to_set_aside(row, error)
        if error is not None:
            self.unknown = self.unknown or isinstance(error, DeliveryUnknown)
            self.failed = self.failed or error
        elif self.failed is None:
            self.stored = position
        else:
            self.stored_after_failure += 1
        self._pending.popleft()

    def _try_to_set_aside(
        self, row: InputRow, error: RinglogError
    ) -> RinglogError | OSError | None:
        if self.bad_rows is None or self.failed is not None:
            return error  # a resumed run reads this row again
        try:
            self.bad_rows.add(row, error)
        except OSError as failure:
            return failure
        return None
