"""Decide how long a failed record waits for its retry. `policy` decides whether it gets one.

- A *quick* delay is the group's backoff. The coordinator applies it, with jitter.
- A *slow* delay, after an outage error, spreads the attempts over `max_pause_ms`.
- A retry that uses no attempt waits briefly, or for as long as the record has waited so far.
- Under key order, the delays of a key's bad records add up. `Hurrying` shortens them while waiting
  after that very error has lately been in vain, but never for a record that is new.

Guarded by the consumer's lock.
"""

from bisect import bisect_right
from collections import deque
from dataclasses import dataclass
from operator import itemgetter

from ringlog.client.group.failures.causes import OUTAGES, Cause, signature_of
from ringlog.client.group.failures.failed_call import GROUP_BACKOFF, FailedCall
from ringlog.client.group.offset_ranges import holds
from ringlog.client.protocol.groups import GroupSettings

DEFAULT_BACKOFF_MS = 500
DEFAULT_BACKOFF_MAX_MS = 30_000
SLOW_FACTORS = (10, 80, 480)
"""The delays of slow retries, as multiples of `retry_backoff_ms`. The last one repeats."""
RESET_RETRY_PARTS = 5
"""The retry after a record's first outage error waits for one such part of `retry_backoff_ms`."""
LEFT_LOOP_ROW = 3
LEFT_LOOP_FACTOR = 60
SHORT_RUN = 10
"""Up to so many dead letters in a row are likely to be bad records."""
FUTILE_RECORDS = 3
"""So many records in a row must have waited in vain after the same error."""
FRESH_MS = 300_000
"""After this time, one more record must. A shorter time makes a key with many errors crawl."""
SERVER_ERRORS = range(500, 600)
MAX_RETRIED = 20_000
"""For each partition. A record that is forgotten only counts as new."""
MAX_SIGNATURES = 1_000
END_GRAIN_MS = 250
MAX_ENDS = 2_400


def _may_hurry(call: FailedCall, settings: GroupSettings) -> bool:
    """Return False if no key waits, or the program or a server has asked for the delay."""
    is_asked = call.delay_ms != GROUP_BACKOFF or call.response.is_throttled
    if is_asked or call.cause in {Cause.POSTPONED, Cause.REJECTED} or not call.holds_key:
        return False
    # Without dead letters, the retries would never end.
    return settings.dead_letter_topic != "" and settings.retry_backoff_ms == DEFAULT_BACKOFF_MS


def whole_backoff_ms(settings: GroupSettings) -> int:
    """Return the sum of the quick delays of a record that uses all its attempts."""
    retries = (settings.max_attempts or 1) - 1
    growing = [quick_delay_ms(attempt + 1, settings) for attempt in range(min(retries, 40))]
    return sum(growing) + (retries - len(growing)) * (settings.retry_backoff_max_ms or 0)


def quick_delay_ms(attempt: int, settings: GroupSettings) -> int:
    """Return the group's backoff after an attempt, without the coordinator's jitter."""
    doubled_ms = (settings.retry_backoff_ms or 0) << min(attempt - 1, 40)
    return min(doubled_ms, settings.retry_backoff_max_ms or 0)


def growing_delay_ms(waited_ms: int, settings: GroupSettings) -> int:
    """Return a delay that grows with the outage, so that the next probes try other records."""
    delay_ms = max(waited_ms, settings.retry_backoff_ms or 0)
    return min(delay_ms, settings.retry_backoff_max_ms or 0)


def slow_delay_ms(
    call: FailedCall, outage_errors: int, left_ms: int, settings: GroupSettings
) -> int:
    """Return a delay such that the remaining attempts take `left_ms`, or what a server asks for."""
    attempt = call.records[0].attempt
    step = min(attempt, outage_errors)  # earlier attempts may have had other errors
    remaining = range(step, step + max(1, (settings.max_attempts or 0) - attempt))
    factors = [SLOW_FACTORS[min(one, len(SLOW_FACTORS)) - 1] for one in remaining]
    share_ms = left_ms * factors[0] // sum(factors)
    delay_ms = min(share_ms, (settings.retry_backoff_ms or 0) * factors[0])
    if (limit_ms := settings.retry_backoff_max_ms or 0) < DEFAULT_BACKOFF_MAX_MS:
        delay_ms = min(delay_ms, limit_ms)  # the group has asked for short delays
    delay_ms = max(delay_ms, min(call.response.retry_after_ms, left_ms))
    return delay_ms if delay_ms > quick_delay_ms(attempt, settings) else GROUP_BACKOFF


def reset_delay_ms(settings: GroupSettings) -> int:
    """Return the delay after what may be one lost connection."""
    return (settings.retry_backoff_ms or 0) // RESET_RETRY_PARTS


def last_chance_ms(settings: GroupSettings) -> int:
    """Return the delay before a last attempt is repeated: that of the first slow retry."""
    return growing_delay_ms(SLOW_FACTORS[0] * (settings.retry_backoff_ms or 0), settings)


def left_loop_delay_ms(row: int, settings: GroupSettings) -> int:
    """Return the delay after a second stop. `row` counts such records since the last success.

    The exception is unknown. In an outage, quick retries would use up the attempts of every record
    in seconds. For scattered bad records, slow ones would hold up a key for minutes each.
    """
    if row < LEFT_LOOP_ROW:
        return GROUP_BACKOFF
    return growing_delay_ms(LEFT_LOOP_FACTOR * (settings.retry_backoff_ms or 0), settings)


def stopped_delay_ms(attempt: int, max_attempts: int) -> int:
    """Return the delay of the record at which the application stopped: none, as after a crash."""
    return 0 if attempt < max_attempts else GROUP_BACKOFF


class KnownOffsets:
    """Since when a consumer has known of a partition's offsets.

    A timestamp would not do, because a producer chooses it. The end is noted only at failures, so
    an age is never too high, and a record that has waited behind a failure has its true one.
    """

    def __init__(self) -> None:
        self._ends: deque[tuple[int, int]] = deque(maxlen=MAX_ENDS)

    def note(self, end: int, now_ms: int) -> None:
        """Note the partition's current end."""
        ends = self._ends
        if not ends or (end > ends[-1][0] and now_ms >= ends[-1][1] + END_GRAIN_MS):
            ends.append((end, now_ms))

    def age_ms(self, offset: int, now_ms: int) -> int:
        """Return for how long the offset has been known."""
        place = bisect_right(self._ends, offset, key=itemgetter(0))
        return now_ms - self._ends[place][1] if place < len(self._ends) else 0


@dataclass(slots=True)
class _Retried:
    """A record that has failed, and is neither acked nor a dead letter."""

    first_ms: int
    series: int
    """The policy's series at the first failure."""
    waited_for: int | None = None
    """The signature of the latest error after which it has made its key wait."""


class Hurrying:
    """What the retries of one consumer have achieved, by the signature of the error."""

    def __init__(self, max_pause_ms: int) -> None:
        self._max_pause_ms = max_pause_ms
        self._retried: dict[tuple[str, int], dict[int, _Retried]] = {}
        self._in_vain: dict[int, tuple[int, int]] = {}
        """How many records in a row have waited in vain, and when the latest gave up."""
        self.tested_row = 0
        """The length of the row of dead letters at the latest that had its whole backoff."""

    def most_ms(
        self, call: FailedCall, row: int, settings: GroupSettings, now_ms: int
    ) -> int | None:
        """Return the longest delay that a record still deserves, or None if it gets all of it."""
        if not _may_hurry(call, settings):
            return None
        if call.cause in OUTAGES:  # one record is evidence enough, because it took minutes
            return max(0, self._max_pause_ms - call.age_ms) if call.given_up else None
        if call.response.status in SERVER_ERRORS and call.given_up < SHORT_RUN:
            return None  # mostly only time cures it, so only a key that always fails is hurried
        # A row may be a short outage with a familiar error, so it is tested whenever it doubles.
        if row >= max(SHORT_RUN, 2 * self.tested_row) or not self.is_futile(call, now_ms):
            return None
        return max(0, whole_backoff_ms(settings) - call.age_ms)

    def is_futile(self, call: FailedCall, now_ms: int) -> bool:
        """Return True if waiting after this error is unlikely to help."""
        if not call.holds_key or call.cause in OUTAGES:
            return False
        count, last_ms = self._in_vain.get(signature_of(call.error), (0, 0))
        return count >= FUTILE_RECORDS and now_ms < last_ms + FRESH_MS

    def on_failure(self, call: FailedCall, series: int, now_ms: int) -> int:
        """Note the failure of one record, and return the series in which it first failed."""
        retried = self._retried_in(call)
        if len(retried) >= MAX_RETRIED:
            del retried[next(iter(retried))]
        return retried.setdefault(call.records[0].offset, _Retried(now_ms, series)).series

    def on_retry(
        self, call: FailedCall, delay_ms: int, row: int, settings: GroupSettings, now_ms: int
    ) -> int:
        """Note that the record of `on_failure` is retried, and return its delay."""
        record = call.records[0]
        most_ms = self.most_ms(call, row, settings, now_ms)
        if most_ms != 0 and _may_hurry(call, settings):
            self._retried_in(call)[record.offset].waited_for = signature_of(call.error)
        if most_ms is None:
            return delay_ms
        return min(most_ms, max(delay_ms, quick_delay_ms(record.attempt, settings)))

    def on_dead_letter(self, call: FailedCall, settings: GroupSettings, now_ms: int) -> bool:
        """Note that the record of `on_failure` is given up. Return True if it waited in vain."""
        waited_ms = now_ms - self._retried_in(call).pop(call.records[0].offset).first_ms
        has_waited = 4 * waited_ms >= 3 * whole_backoff_ms(settings)  # with jitter
        if not (has_waited and _may_hurry(call, settings)):
            return False
        signature = signature_of(call.error)
        count, _ = self._in_vain.pop(signature, (0, 0))
        if len(self._in_vain) >= MAX_SIGNATURES:
            del self._in_vain[next(iter(self._in_vain))]
        self._in_vain[signature] = count + 1, now_ms
        return True

    def on_stored(self, partition: tuple[str, int], acked: list[int], committed: int) -> None:
        """Note the flat ranges of stored acks. A cure ends the evidence against its own error."""
        if not (retried := self._retried.get(partition)):
            return
        for offset in [at for at in retried if at < committed or holds(acked, at)]:
            signature = retried.pop(offset).waited_for
            if signature is not None and holds(acked, offset):
                self._in_vain.pop(signature, None)

    def _retried_in(self, call: FailedCall) -> dict[int, _Retried]:
        record = call.records[0]
        return self._retried.setdefault((record.topic, record.partition), {})
