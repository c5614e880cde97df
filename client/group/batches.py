"""Choose the batches of `run_batches`, and decide what the failure of one means.

A batch is the front of the prefetch queue. If it fails, its records return there, still in flight
and in order, and the search in `client.group.aborts` halves the next batches. Only a record that
fails alone, or that the handler names, uses an attempt.

Splitting is of no use during an outage, so these failures pause the consumer instead:

- A connection error or a timeout. If one of the records had such an error before the last success,
  it may be the cause, and the batch is split. The outage may also have returned, so the first such
  failure of a record alone pauses once more.
- The failure of several new records in a row, each alone, unless the error points to bad data.

A paused consumer probes with one record at a time, which is always the oldest of its key. Nothing
is nacked, so an outage changes the order of no key. The caller holds the consumer's lock.
"""

import logging
import operator
from collections.abc import Mapping, Sequence

from ringlog.client.decisions import BadRecords, RejectRecord, RetryLater, decision_in
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.failure_causes import Cause, cause_of
from ringlog.client.group.failure_pause import MAX_REMEMBERED
from ringlog.client.group.failure_reasons import Reason, text_of, traceback_of
from ringlog.client.group.in_flight_blocks import Span
from ringlog.client.group.leases import INACTIVE_AFTER_MS
from ringlog.client.group.member import GroupCore
from ringlog.client.group.processing_limits import ProcessingLimits
from ringlog.client.protocol.groups import NACK, REJECT, RELEASED
from ringlog.client.record import Record

log = logging.getLogger("ringlog.client")

PAUSE_AFTER_FAILURES = 3
"""Applies unless the consumer has `pause_after_failures`."""
PROBE_STRIDE = 7_919
"""A prime, so that probes reach every candidate, and soon leave a run of bad records."""
_YEAR_MS = 365 * 86_400_000


def is_unchanged(items: Sequence[object], before: Sequence[object]) -> bool:
    """Return True if a list still has the same objects at the same indexes."""
    return len(items) == len(before) and all(map(operator.is_, items, before))


class Batches:
    """The state of one `run_batches` call, which handles one batch at a time."""

    def __init__(
        self, core: GroupCore, prefetched: PrefetchQueue, max_records: int, max_wait_ms: int
    ) -> None:
        self.max_records = max_records
        self.records: list[Record] = []
        """The batch that began last."""
        self.given: list[Record] = []
        """The handler's copy of it, which the handler may change."""
        self.blamed: list[Record] = []
        """Its records that have used an attempt."""
        self._core = core
        self._prefetched = prefetched
        self._max_wait_ms = max_wait_ms
        self._spans: list[Span] = []
        self._filling_since_ms: int | None = None
        self._returned = 0
        """How many queued records come from failed batches. They do not wait for more."""
        self._is_probe = False
        self._probes = 0
        self._has_paused = False
        """Whether a pause has begun since the last success."""
        self._lone_failures = 0
        self._last_success_was_probe = False
        self._unreachable: dict[tuple[str, int, int], bool] = {}
        """The records that had connection errors, oldest first, and whether each had one alone."""
        self._sort_queue()  # the handlers of an earlier `run` may have deferred some records

    # -- Starting a batch --------------------------------------------------------------------

    def due_ms(self, now_ms: int) -> int | None:
        """Return when the next batch may begin, or None if that depends on an event."""
        core = self._core
        if not self._prefetched:
            self._filling_since_ms = None
            self._returned = 0
            return None
        if self._filling_since_ms is None:
            self._filling_since_ms = now_ms
        if not core.may_begin(now_ms) or not core.pause.allowance:
            return None
        is_full = len(self._prefetched) >= min(self.max_records, core.pause.allowance)
        # During poison isolation, no more records come until these are acknowledged.
        if is_full or self._returned or core.in_flight.timeouts.is_isolating:
            return self._filling_since_ms
        if core.is_shared:  # leases that wait for longer go back to the group
            return self._filling_since_ms + min(self._max_wait_ms, INACTIVE_AFTER_MS // 2)
        return self._filling_since_ms + self._max_wait_ms

    def begin(self, now_ms: int, limits: ProcessingLimits) -> bool:
        """Take the next batch and start its time limits. Return False if none is due."""
        while (due_ms := self.due_ms(now_ms)) is not None and due_ms <= now_ms:
            self._is_probe = bool(self._core.pause.why)
            taken = self._take_probe() if self._is_probe else self._take_batch()
            self._returned = max(0, self._returned - len(taken))
            self.records, self._spans = self._core.in_flight.spans_of(taken)
            if not self.records:
                continue
            if len(self.records) > 1:
                # If the handler hangs, no record is known to be the cause, and another member would
                # hang too. So they stay in flight until it returns or this member ends.
                limits = limits._replace(lost_ms=_YEAR_MS, kind=RELEASED)
            self._core.in_flight.begin_spans(self._spans, now_ms, limits)
            self._core.pause.on_delivered()
            self._filling_since_ms = None
            self.given = self.records.copy()
            self.blamed = []
            return True
        return False

    def _take_batch(self) -> list[Record]:
        records = self._prefetched.take_next(self.max_records)
        if self._core.aborts.limits:
            count = self._core.aborts.count_allowed(records)
            self._prefetched.put_back(records[count:])
            del records[count:]
        return records

    def _take_probe(self) -> list[Record]:
        candidates = self._prefetched.oldest_by_key(in_sequence=self._core.is_in_sequence)
        self._probes += 1
        return [self._prefetched.take_at(candidates[self._probes * PROBE_STRIDE % len(candidates)])]

    def _sort_queue(self) -> None:
        """Restore the order of delivery, which `InFlightRecords.spans_of` relies on."""
        records = self._prefetched.take(len(self._prefetched.waiting))
        self._prefetched.put_back(sorted(records, key=self._core.in_flight.delivery_order))

    # -- Its outcome -------------------------------------------------------------------------

    def on_success(self) -> None:
        """Ack the records that the handler has not answered itself."""
        self._core.in_flight.ack_spans(self._spans)
        self._core.pause.on_success()
        if self._core.aborts.limits:
            self._core.aborts.clear(self.records)
        self._last_success_was_probe = self._is_probe
        self._has_paused = False
        self._lone_failures = 0

    def on_failure(self, error: Reason, now_ms: int) -> None:
        """Fail the records that are known to be at fault, and queue the others again."""
        core = self._core
        records, spans = core.in_flight.spans_of(self.records)
        core.in_flight.stop_spans(spans)
        culprits = self._culprits(records, error, now_ms) if records else {}
        others = [one for one in records if id(one) not in culprits]
        # This comes first, because a nack takes back the queued records that must wait for it.
        self._prefetched.put_back(others)
        self._returned += len(others)
        if self._is_probe:
            self._sort_queue()
        core.suspend_inactive(self._prefetched)
        self.blamed = [one for one in records if id(one) in culprits]
        for record in self.blamed:
            self._fail(record, culprits[id(record)], now_ms)

    def _culprits(self, records: list[Record], error: Reason, now_ms: int) -> Mapping[int, Reason]:
        """Return the reason for each record at fault, by `id`. Otherwise pause, or search on."""
        if isinstance(error, BadRecords):
            if named := self._named_by(error):
                return named
        elif isinstance(error, RetryLater):
            # It may be meant for one record, so none becomes a dead letter unless it fails alone.
            if not any(map(self._is_last_attempt, records)):
                return dict.fromkeys(map(id, records), error)
        elif self._is_outage(records, cause_of(error, self._core.pause.pause_on or ())):
            if not self._has_paused:
                self._has_paused = True
                self._core.start_pause(text_of(error), now_ms)
            return {}
        if len(self.records) == 1:
            return {id(records[0]): error}
        self._core.aborts.halve(records, len(self.records))
        return {}

    def _named_by(self, error: BadRecords) -> dict[int, Reason]:
        if max(error.reasons) >= len(self.records):
            text = "BadRecords names index %d in a batch of %d, so the batch is split instead"
            log.warning(text, max(error.reasons), len(self.records))
            return {}
        if len(self.records) > 1 and not is_unchanged(self.given, self.records):
            return {}  # the indexes may be from before or after the change
        return {id(self.records[index]): reason for index, reason in error.reasons.items()}

    def _is_outage(self, records: list[Record], cause: Cause) -> bool:
        pause = self._core.pause
        if cause in {Cause.BAD_DATA, Cause.DECISION}:
            return False
        if self._has_paused:
            return bool(pause.why)  # after `max_pause_ms`, failures count until the next success
        if cause is not Cause.UNKNOWN and self._note_unreachable(records):
            return True
        if len(self.records) > 1 or records[0].attempt > 1:
            return False
        self._lone_failures += 1
        return self._lone_failures >= (pause.after or PAUSE_AFTER_FAILURES)

    def _note_unreachable(self, records: list[Record]) -> bool:
        """Note a connection error. Return True if it is no sign that a record is the cause."""
        places = [(one.topic, one.partition, one.offset) for one in records]
        is_alone = len(self.records) == 1
        is_new = self._unreachable.keys().isdisjoint(places)
        if is_alone and self._unreachable.pop(places[0], None) is False:
            # With no other key to probe, a pause could not end before `max_pause_ms`. That is worth
            # it only if no part of the split batch has succeeded.
            is_new = self._last_success_was_probe or self._prefetched.has_other_key(
                records[0], in_sequence=self._core.is_in_sequence
            )
        if is_new or is_alone:
            self._unreachable.update(dict.fromkeys(places, is_alone))
        if len(self._unreachable) > 2 * (kept := MAX_REMEMBERED + self.max_records):
            self._unreachable = dict(list(self._unreachable.items())[-kept:])
        return is_new

    def _is_last_attempt(self, record: Record) -> bool:
        settings = self._core.member.group_settings
        return settings.dead_letter_topic != "" and record.attempt >= (settings.max_attempts or 0)

    def _fail(self, record: Record, reason: Reason, now_ms: int) -> None:
        decision = decision_in(reason)
        kind = REJECT if isinstance(decision, RejectRecord) else NACK
        delay_ms = decision.delay_ms if isinstance(decision, RetryLater) else None
        is_last = kind == REJECT or self._is_last_attempt(record)
        self._core.fail(
            record,
            kind,
            -1 if delay_ms is None else delay_ms,
            text_of(reason),
            now_ms,
            traceback_of(reason) if is_last else "",
            cause=Cause.DECISION,  # this class has decided that it is no outage
        )
