"""Counts the results of `ringlog produce` in input order, so that it can say where to resume.

Ctrl-C can arrive after any call. A delivery therefore leaves the queue just before it counts as
stored: counting one twice would move the place to resume past a record that was never sent.
"""

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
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
        self._pending: deque[Delivery | Refused] = deque()
        self._rows: deque[InputRow] = deque()
        """With `bad_rows`, the row of each pending delivery, and maybe that of the next."""
        self._rows_bytes = 0

    @property
    def set_aside(self) -> int:
        """Number of rows that this run has written to `bad_rows`."""
        return self.bad_rows.count if self.bad_rows else 0

    def keep(self, row: InputRow) -> None:
        """Hold the row of the next delivery, in case it must be set aside."""
        self._rows.append(row)
        self._rows_bytes += len(row.data) + _ROW_OVERHEAD_BYTES

    def add(self, delivery: Delivery | Refused) -> None:
        """Track one delivery."""
        self.add_all((delivery,))

    def add_all(self, deliveries: Iterable[Delivery | Refused]) -> None:
        """Track deliveries as they are made, and count the completed ones. Stop at a failure."""
        waiting = self._pending
        for _ in map(waiting.append, deliveries):  # Ctrl-C cannot come between making and adding
            self.sent += 1
            while waiting and (
                waiting[0].done() or len(waiting) >= WINDOW or self._rows_bytes > ROWS_BYTES
            ):
                self._count_oldest(waiting[0].exception())
            if self.failed is not None:
                return

    def oldest_pending(self) -> Delivery | Refused | None:
        """Return the oldest tracked delivery if it is still pending, else None. Thread-safe."""
        with suppress(IndexError):  # the queue is empty
            oldest = self._pending[0]
            return None if oldest.done() else oldest
        return None

    def finish(self) -> None:
        """Wait for all pending deliveries. Safe to call again after an interrupt."""
        while self._pending:
            self._count_oldest(self._pending[0].exception())

    def abandon(self) -> None:
        """Count the remaining deliveries without waiting. Pending ones have an unknown outcome."""
        while self._pending:
            delivery = self._pending[0]
            self._count_oldest(delivery.exception() if delivery.done() else _NOT_AWAITED)

    def _count_oldest(self, error: RinglogError | OSError | None) -> None:
        if error is not None:
            error = self._after_setting_aside(error)
        if error is not None:
            self.unknown = self.unknown or isinstance(error, DeliveryUnknown)
            self.failed = self.failed or error
        if self._rows:
            self._rows_bytes -= len(self._rows[0].data) + _ROW_OVERHEAD_BYTES
            del self._rows[0]
        del self._pending[0]  # not `popleft`, because Python handles signals after a call
        if self.failed is None:
            self.stored += 1
        elif error is None:
            self.stored_after_failure += 1

    def _after_setting_aside(self, error: RinglogError | OSError) -> RinglogError | OSError | None:
        """Set the oldest row aside if it is at fault. Return the error that remains."""
        if self.bad_rows is None or self.failed is not None:
            return error  # a resumed run reads this row again
        if isinstance(oldest := self._pending[0], Refused):
            error = oldest.error
        elif not isinstance(error, ROW_ERRORS):
            return error
        try:
            self.bad_rows.add(self._rows[0], error)
        except OSError as failure:
            return failure
        return None
