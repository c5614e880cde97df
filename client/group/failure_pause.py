"""Pause a consumer whose records all fail, as they do while its database is down.

This is a circuit breaker. It is guarded by the consumer's lock and does no I/O.

    state     delivers            a failure          changes when
    running   everything          counts             `after` nacks come in a row (to paused)
    paused    one probe at times  uses no attempt    an ack comes (to running), or `max_ms` passes
    expired   everything          counts             an ack comes (to running)

Without `counts_retries`, the nacks must be of different records. A quiet topic has too few of them,
so a record's last attempt starts a pause too, unless there is a sign that the record is at fault.
"""

import logging
import sys

from ringlog.client.group.failure_reasons import Reason, sendable
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.record import Record

log = logging.getLogger("ringlog.client")

MAX_PAUSE_MS = 300_000
MIN_PROBE_MS = 50
MAX_PROBE_MS = 5_000
MAX_REMEMBERED = 10_000
_DATA_ERRORS = (ValueError, TypeError, LookupError, AttributeError, ArithmeticError, AssertionError)
PAUSE_HINT = (
    "check what the handler depends on; the consumer tries one record at a time without using up "
    "attempts, and resumes at the first ack or after max_pause_ms"
)


def is_data_error(reason: Reason) -> bool:
    """Return True for an exception that bad data or a bug raises, and an outage seldom does."""
    return isinstance(reason, _DATA_ERRORS) and not isinstance(reason, OSError)


class FailurePause:
    """The pause state of one consumer. Times are monotonic."""

    def __init__(
        self, after: int | None = None, max_ms: int = MAX_PAUSE_MS, *, counts_retries: bool = True
    ) -> None:
        """Pause after `after` failures in a row, or never if it is None."""
        self.after = after
        self.why = ""
        """The description of the current pause. Empty if there is none."""
        self.since_ms = 0
        self.allowance = sys.maxsize
        """The number of records that may be delivered now."""
        self._max_ms = max_ms
        self._failures = self._interval_ms = 0
        self._counts_retries = counts_retries
        self._series = 0
        """Grows with each ack that follows a failure."""
        self._failed: dict[tuple[str, int, int], tuple[int, int]] = {}
        """The series of each record's first and latest failure, unless `counts_retries`."""
        self._probe_ms: int | None = None
        self._has_opened = False

    def on_failure(
        self,
        record: Record,
        reason: str,
        settings: GroupSettings,
        now_ms: int,
        *,
        is_bad_data: bool = False,
    ) -> bool:
        """Count a nack, and return True if it starts a pause."""
        if self.after is None or self._failures >= self.after:
            return False
        is_counted, has_seen_success = (True, True) if self._counts_retries else self._note(record)
        self._failures += is_counted
        is_last_retry = 1 < (settings.max_attempts or 0) <= record.attempt
        if self._failures == self.after:
            self.why = f"paused after {self.after} consecutive failures"
        elif is_last_retry and not (has_seen_success or is_bad_data):
            self._failures = self.after
            self.why = f"paused after {record.attempt} failures of one record, and no success"
        else:
            return False
        self.why += f", the last: {sendable(reason)}" if reason else ""
        self.since_ms, self.allowance, self._probe_ms = now_ms, 0, None
        self._interval_ms = max(MIN_PROBE_MS, settings.retry_backoff_ms or 0)
        log.warning("this consumer has %s; %s", self.why, PAUSE_HINT)
        return True

    def _note(self, record: Record) -> tuple[bool, bool]:
        """Return whether a failed record is new to this series, and whether it failed before it."""
        place = (record.topic, record.partition, record.offset)
        first, latest = self._failed.pop(place, (self._series, -1))
        self._failed[place] = (first, self._series)
        if len(self._failed) > MAX_REMEMBERED:
            del self._failed[next(iter(self._failed))]
        return latest != self._series, first != self._series

    def on_success(self) -> None:
        """Note an ack, which ends the series of failures and any pause."""
        self._series += self._failures > 0
        self._failures = 0
        if self.why:
            log.info("a record succeeded, so this consumer resumes")
            self._resume()

    def on_delivered(self) -> None:
        """Note that records were delivered, which during a pause uses up the probe."""
        if self.why:
            self.allowance = 0

    def retry_delay_ms(self, settings: GroupSettings, now_ms: int) -> int:
        """Return the backoff for a failure during the pause.

        It grows with the pause, so that the next probes try other records.
        """
        delay_ms = max(now_ms - self.since_ms, settings.retry_backoff_ms or 0)
        return min(delay_ms, settings.retry_backoff_max_ms or 0)

    def step(self, now_ms: int) -> bool:
        """Allow a probe or end the pause if it is time. Return True if delivery has reopened."""
        if self.why and now_ms >= self.since_ms + self._max_ms:
            text = "no record succeeded within max_pause_ms (%d), so failures use up attempts again"
            log.warning(text, self._max_ms)
            self._resume()
        elif not self.allowance and self._probe_ms is None:
            self._probe_ms = now_ms + min(self._interval_ms, MAX_PROBE_MS)
            self._interval_ms = min(2 * self._interval_ms, MAX_PROBE_MS)
        elif self._probe_ms is not None and now_ms >= self._probe_ms:
            self.allowance, self._probe_ms, self._has_opened = 1, None, True
        has_opened, self._has_opened = self._has_opened, False
        return has_opened

    @property
    def due_ms(self) -> int | None:
        """The time at which `step` must next be called, or None."""
        end_ms = self.since_ms + self._max_ms
        return min(end_ms, self._probe_ms or end_ms) if self.why else None

    def _resume(self) -> None:
        self.why, self.allowance, self._probe_ms, self._has_opened = "", sys.maxsize, None, True
