"""Shorten the backoff of a key's bad records, which would otherwise add up under key order.

A record is hurried only while waiting after that very error has lately been in vain, and never if
it is new. Its attempts stay the same.
"""

from bisect import bisect_right
from collections import deque
from operator import itemgetter

from ringlog.client.group.failures.causes import Cause, signature_of
from ringlog.client.group.failures.failed_call import (
    DEFAULT_BACKOFF_MS,
    GROUP_BACKOFF,
    FailedCall,
    FailingRecord,
    backoff_ms,
)
from ringlog.client.protocol.groups import GroupSettings

SHORT_RUN = 10
"""Up to so many dead letters in a row are likely to be bad records."""
FUTILE_RECORDS = 3
"""So many records in a row must have waited in vain after the same error."""
FRESH_MS = 300_000
"""After this time, one more record must. A shorter time makes a key with many errors crawl."""
SERVER_ERRORS = range(500, 600)
MAX_SIGNATURES = 1_000
END_GRAIN_MS = 250
MAX_ENDS = 2_400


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


class Hurrying:
    """What the retries of one consumer have achieved, by the signature of the error."""

    def __init__(self) -> None:
        self._in_vain: dict[int, tuple[int, int]] = {}
        """How many records in a row have waited in vain, and when the latest gave up."""

    def most_ms(self, call: FailedCall, settings: GroupSettings, now_ms: int) -> int | None:
        """Return the longest delay that a record still deserves, or None if it gets all of it."""
        if not _may_hurry(call, settings):
            return None
        if call.response.status in SERVER_ERRORS and call.given_up < SHORT_RUN:
            return None  # mostly only time cures it, so only a key that always fails is hurried
        count, last_ms = self._in_vain.get(signature_of(call.error), (0, 0))
        if count < FUTILE_RECORDS or now_ms >= last_ms + FRESH_MS:
            return None
        return max(0, _whole_backoff_ms(settings) - call.age_ms)

    def on_retry(self, call: FailedCall, failing: FailingRecord, settings: GroupSettings) -> None:
        """Note that a record is retried after a delay."""
        if _may_hurry(call, settings):
            failing.waited_for = signature_of(call.error)

    def on_dead_letter(
        self, call: FailedCall, waited_ms: int, settings: GroupSettings, now_ms: int
    ) -> bool:
        """Note that a record is given up. Return True if it has waited in vain."""
        has_waited = 4 * waited_ms >= 3 * _whole_backoff_ms(settings)  # with jitter
        if not (has_waited and _may_hurry(call, settings)):
            return False
        signature = signature_of(call.error)
        count, _ = self._in_vain.pop(signature, (0, 0))
        if len(self._in_vain) >= MAX_SIGNATURES:
            del self._in_vain[next(iter(self._in_vain))]
        self._in_vain[signature] = count + 1, now_ms
        return True

    def on_cured(self, failing: FailingRecord) -> None:
        """Note that a retry has succeeded, which ends the evidence against its error."""
        if failing.waited_for is not None:
            self._in_vain.pop(failing.waited_for, None)


def _may_hurry(call: FailedCall, settings: GroupSettings) -> bool:
    """Return False if no key waits, or the program or a server has asked for the delay."""
    is_asked = call.delay_ms != GROUP_BACKOFF or call.response.retry_after_ms > 0
    if is_asked or call.cause in {Cause.POSTPONED, Cause.REJECTED} or call.key is None:
        return False
    # Without dead letters, the retries would never end.
    return settings.dead_letter_topic != "" and settings.retry_backoff_ms == DEFAULT_BACKOFF_MS


def _whole_backoff_ms(settings: GroupSettings) -> int:
    """Return the sum of the delays of a record that uses all its attempts."""
    retries = (settings.max_attempts or 1) - 1
    growing = [backoff_ms(attempt + 1, settings) for attempt in range(min(retries, 40))]
    return sum(growing) + (retries - len(growing)) * (settings.retry_backoff_max_ms or 0)
