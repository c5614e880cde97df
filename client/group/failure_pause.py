"""Pause a consumer whose records all fail, as they do while its database is down.

This is a circuit breaker. It is guarded by the consumer's lock and does no I/O.

    state     delivers            a failure          changes when
    running   everything          counts             `after` nacks come in a row (to paused)
    paused    one probe at times  uses no attempt    an ack comes (to running), or `max_ms` passes
    expired   everything          counts             an ack comes (to running)

Without `counts_retries`, the nacks must be of different records. A quiet topic has too few of them,
so a record's last attempt starts a pause too, unless there is a sign that the record is at fault.

With `pause_on`, the exception decides (`failure_causes`):

- Bad data never pauses, and always uses an attempt.
- A connection error or a timeout is an outage only while nothing else succeeds. It pauses when it
  hits `after` different records in a row, or a record's retry. Once another record has succeeded
  since a record first failed, that record's own dependency is taken to be down, and it starts no
  pause. During a pause it uses no attempts either, because the success may have been that of a
  handler which was finishing as the outage began.
- The classes in `pause_on` pause at once. They use no attempts for `max_ms`, whatever succeeds.
- Other failures pause if they are of `after` different records.
- With one attempt, a call must not be repeated, so only the classes in `pause_on` use none.

On a quiet topic, no ack may come between one outage and the next. So a new record's outage error
can start a pause in any state, if there has been no such error for `max_ms`.
"""

import logging
import sys

from ringlog.client.group.failure_causes import Cause, ErrorClasses
from ringlog.client.group.failure_reasons import sendable
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.record import Record

log = logging.getLogger("ringlog.client")

MAX_PAUSE_MS = 300_000
MIN_PROBE_MS = 50
MAX_PROBE_MS = 5_000
MAX_REMEMBERED = 10_000
PAUSE_HINT = (
    "check what the handler depends on; the consumer tries one record at a time without using up "
    "attempts, and resumes at the first ack or after max_pause_ms"
)


class FailurePause:
    """The pause state of one consumer. Times are monotonic."""

    def __init__(
        self,
        after: int | None = None,
        max_ms: int = MAX_PAUSE_MS,
        *,
        counts_retries: bool = True,
        pause_on: ErrorClasses | None = None,
    ) -> None:
        """Pause after `after` failures in a row, or never if it is None."""
        self.after = after
        self.pause_on = pause_on
        self.why = ""
        """The description of the current pause. Empty if there is none."""
        self.since_ms = 0
        self.allowance = sys.maxsize
        """The number of records that may be delivered now."""
        self._max_ms = max_ms
        self._failures = self._interval_ms = 0
        self._counts_retries = counts_retries
        self._series = 0
        """Grows with each collection of acks."""
        self._failed: dict[tuple[str, int, int], tuple[int, int]] = {}
        """The series of each record's first and latest failure, unless `counts_retries`."""
        self._outages: dict[tuple[str, int, int], int] = {}
        """When each record first failed with one of the classes in `pause_on`."""
        self._last_outage_ms: int | None = None
        self._probe_ms: int | None = None
        self._has_opened = False

    def on_failure(
        self,
        record: Record,
        reason: str,
        settings: GroupSettings,
        now_ms: int,
        *,
        cause: Cause,
        has_delay: bool,
    ) -> int | None:
        """Note a nack, which may start a pause. If it uses no attempt, return its backoff."""
        if cause is Cause.DECISION or (cause is Cause.BAD_DATA and self.pause_on is not None):
            if self.why:  # this probe has shown nothing, so the next need not wait
                self._probe_ms = now_ms
            return None
        assert self.after is not None
        if cause in {Cause.OUTAGE, Cause.UNREACHABLE} and not has_delay:
            if self._is_new_outage(record, now_ms):
                self._begin_outage(reason, settings, now_ms)
            self._last_outage_ms = now_ms
        if not self.why and (has_delay or self._failures >= self.after):
            return None  # a postponed record is no sign of an outage, or the pause has expired
        if cause is Cause.OUTAGE:
            return self._on_outage(record, reason, settings, now_ms)
        if cause is Cause.UNREACHABLE:
            self._on_unreachable(record, reason, settings, now_ms)
        elif not self.why and (why := self._count(record, settings, cause)):
            self._start(why + (reason and f", the last: {sendable(reason)}"), settings, now_ms)
        if not self.why or (settings.max_attempts == 1 and self.pause_on is not None):
            return None
        return _backoff_ms(now_ms - self.since_ms, settings)

    def _is_new_outage(self, record: Record, now_ms: int) -> bool:
        place = (record.topic, record.partition, record.offset)
        if place in self._outages or place in self._failed:
            return False
        return self._last_outage_ms is None or now_ms - self._last_outage_ms >= self._max_ms

    def _begin_outage(self, reason: str, settings: GroupSettings, now_ms: int) -> None:
        """Give a new outage the whole of `max_ms`, even if an earlier pause has used it up."""
        if self.why:
            self.start_for_outage(reason, settings, now_ms)
        else:
            self._failures = 0

    def _on_unreachable(
        self, record: Record, reason: str, settings: GroupSettings, now_ms: int
    ) -> None:
        is_new_to_series, has_seen_success = self._note(record)
        if has_seen_success:
            if self.why:  # it was likely to fail, so the next probe need not wait
                self._probe_ms = now_ms
        elif not self.why:
            self._failures += 1
            # In `shared` mode, the earlier attempts may have been another member's.
            is_last_retry = 1 < (settings.max_attempts or 0) <= record.attempt
            if self._failures == self.after or not is_new_to_series or is_last_retry:
                self.start_for_outage(reason, settings, now_ms)

    def _on_outage(
        self, record: Record, reason: str, settings: GroupSettings, now_ms: int
    ) -> int | None:
        place = (record.topic, record.partition, record.offset)
        # A record that fails again after a pause has ended must not stop the others once more.
        if not self.why and place not in self._outages:
            self.start_for_outage(reason, settings, now_ms)
        waited_ms = now_ms - self._outages.setdefault(place, now_ms)
        if len(self._outages) > MAX_REMEMBERED:
            del self._outages[next(iter(self._outages))]
        if waited_ms >= self._max_ms:
            return None
        return _backoff_ms(max(waited_ms, now_ms - self.since_ms if self.why else 0), settings)

    def _count(self, record: Record, settings: GroupSettings, cause: Cause) -> str:
        """Count a failure. Return why it starts a pause, or an empty string."""
        counts_retries = self._counts_retries and self.pause_on is None
        is_counted, has_seen_success = (True, True) if counts_retries else self._note(record)
        self._failures += is_counted
        if self._failures == self.after:
            return f"paused after {self.after} consecutive failures"
        is_last_retry = 1 < (settings.max_attempts or 0) <= record.attempt
        is_at_fault = has_seen_success or cause is Cause.BAD_DATA
        if is_last_retry and not is_at_fault and self.pause_on is None:
            return f"paused after {record.attempt} failures of one record, and no success"
        return ""

    def start_for_outage(self, reason: str, settings: GroupSettings, now_ms: int) -> None:
        """Start a pause, whatever `after` is."""
        self._start(f"paused after an outage error: {sendable(reason)}", settings, now_ms)

    def _start(self, why: str, settings: GroupSettings, now_ms: int) -> None:
        self.why = why
        self.since_ms = now_ms
        self.allowance = 0
        self._failures = self.after or 0
        self._probe_ms = None
        self._interval_ms = max(MIN_PROBE_MS, settings.retry_backoff_ms or 0)
        log.warning("this consumer has %s; %s", why, PAUSE_HINT)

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
        self._series += 1
        self._failures = 0
        if self.why:
            log.info("a record succeeded, so this consumer resumes")
            self._resume()

    def on_delivered(self) -> None:
        """Note that records were delivered, which during a pause uses up the probe."""
        if self.why:
            self.allowance = 0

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


def _backoff_ms(waited_ms: int, settings: GroupSettings) -> int:
    """Return a backoff that grows with the outage, so that the next probes try other records."""
    delay_ms = max(waited_ms, settings.retry_backoff_ms or 0)
    return min(delay_ms, settings.retry_backoff_max_ms or 0)
