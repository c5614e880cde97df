"""Log a consumer's failures and dead letters, so that error trackers report them.

An entry is noted under the consumer's lock, where the failure's outcome is known. The thread that
caused it takes it before releasing the lock, and writes it afterwards. That way a tracker sees the
handler's own scope, and a slow log handler, such as one that sends mail, delays no heartbeat.
"""

import logging
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from ringlog.client.group.failure_reasons import sendable
from ringlog.client.group.failures.causes import OUTAGES, Cause, signature_of
from ringlog.client.group.failures.failed_call import FailedCall, Source, is_last_attempt
from ringlog.client.group.failures.hints import SLOWED_HINT
from ringlog.client.group.failures.policy import Action, Outcome
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.record import Record
from ringlog.client.runtime.log_throttle import LogThrottle

log = logging.getLogger("ringlog.client")

RECORD_ATTRIBUTE = "ringlog_record"
"""The attribute of a `logging.LogRecord` that has the result of `record_fields`."""

WINDOW_MS = 60_000
ENTRIES_PER_KIND = 5
"""In one window, so many dead letters of a topic and an exception class get an entry each."""


class Entry(NamedTuple):
    """A log entry for one record. It names the record in arguments, which trackers ignore."""

    level: int
    text: str
    arguments: tuple[object, ...]
    error: BaseException | None = None
    about: dict[str, object] | None = None
    """The result of `record_fields`."""


class FailureLog:
    """Decides which failures of one consumer are logged. It needs the consumer's lock."""

    def __init__(self) -> None:
        self.given_up = 0
        """How many dead letters have been noted, with or without an entry."""
        self.rejected = 0
        """How many of them the application has rejected."""
        self.given_up_in_outages = 0
        """How many of them had an outage error."""
        self._entries: list[Entry] = []
        self._throttle = LogThrottle()
        self._counts: Counter[tuple[str, str]] = Counter()
        """The dead letters of this window, by topic and kind."""
        self._window_end_ms: int | None = None

    def note(
        self, call: FailedCall, outcome: Outcome, settings: GroupSettings, now_ms: int
    ) -> None:
        """Note any failure."""
        record = call.records[0]
        is_final = call.cause is Cause.REJECTED or is_last_attempt(record, settings)
        if outcome.action is Action.SPLIT:
            if self._throttle.count(type(call.error), now_ms):
                text = "a batch of %d records failed, and is tried again: %r"
                self._entries.append(Entry(logging.INFO, text, (len(call.records), call.error)))
        elif outcome.action is Action.ATTEMPT and is_final and settings.max_attempts:
            self._note_dead_letter(call, settings)
        else:
            self.note_retry(call, now_ms)

    def note_retry(self, call: FailedCall, now_ms: int) -> None:
        """Note a failure that makes no dead letter. Each error is logged once a minute."""
        record = call.records[0]
        is_meant = call.cause is Cause.POSTPONED or (call.source is Source.NACK and not call.error)
        times = self._throttle.count((record.topic, call.source, signature_of(call.error)), now_ms)
        if not times:
            return
        others = f" (and {times - 1} more times since the last entry)" if times > 1 else ""
        arguments = (*_place(record), record.attempt, others)
        about = record_fields(record)
        if call.source in {Source.HANDLER, Source.BATCH, Source.BAD_RECORDS} and not is_meant:
            text = "%s-%d: the handler raised an exception at offset %d, attempt %d%s"
            self._entries.append(Entry(logging.WARNING, text, arguments, call.error, about))
            return
        text = "%s-%d: the record failed at offset %d, attempt %d%s: %s"
        level, error = (logging.INFO, None) if is_meant else (logging.WARNING, call.error)
        self._entries.append(Entry(level, text, (*arguments, _reason(call)), error, about))

    def _note_dead_letter(self, call: FailedCall, settings: GroupSettings) -> None:
        record = call.records[0]
        self.given_up += 1
        self.rejected += call.is_rejection
        self.given_up_in_outages += call.cause in OUTAGES
        key = record.topic, "no exception" if call.error is None else type(call.error).__name__
        self._counts[key] += 1
        if self._counts[key] > ENTRIES_PER_KIND:
            return
        fate = "will become a dead letter"
        if settings.dead_letter_topic == "":
            fate = "will be dropped instead of becoming a dead letter"
        if call.source is Source.DESERIALIZER:  # its reason names the record
            entry = Entry(logging.ERROR, f"%s; the record {fate}", (call.reason,), call.error)
        elif call.cause is Cause.REJECTED:
            text = f"%s-%d: offset %d {fate}, because it was rejected: %s"
            entry = Entry(logging.WARNING, text, (*_place(record), _reason(call)))
        else:
            text = f"%s-%d: offset %d {fate}, because its last attempt failed (attempt %d): %s"
            arguments = (*_place(record), record.attempt, _reason(call))
            entry = Entry(logging.ERROR, text, arguments, call.error)
        self._entries.append(entry._replace(about=record_fields(record)))

    def note_stall(self, why: str, now_ms: int) -> None:
        """Note that the consumer has slowed down."""
        if self._throttle.count(None, now_ms):
            self._entries.append(
                Entry(logging.WARNING, "this consumer has %s; %s", (why, SLOWED_HINT))
            )

    def take(self) -> list[Entry]:
        """Return the new entries, which the caller must `write`."""
        entries, self._entries = self._entries, []
        return entries

    def step(self, now_ms: int) -> None:
        """Write the entries that no call of the application has caused, and end a window."""
        if self._entries:
            write(self.take())
        if not self._counts:
            return
        if self._window_end_ms is None:
            self._window_end_ms = now_ms + WINDOW_MS
        elif now_ms >= self._window_end_ms:
            self.summarize()

    def summarize(self) -> None:
        """End the window, and log how many of its dead letters have had no entry."""
        write(self.take())
        for (topic, kind), count in self._counts.items():
            if count > ENTRIES_PER_KIND:
                text = "%s: further dead letters that were not logged one by one: %d (%s)"
                log.warning(text, topic, count - ENTRIES_PER_KIND, kind)
        self._counts.clear()
        self._window_end_ms = None


def write(entries: Iterable[Entry]) -> None:
    """Pass entries to the logger."""
    for entry in entries:
        extra = {RECORD_ATTRIBUTE: entry.about} if entry.about else None
        log.log(entry.level, entry.text, *entry.arguments, exc_info=entry.error, extra=extra)


def record_fields(record: Record) -> dict[str, object]:
    """Return what a structured log says of a record."""
    return {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "attempt": record.attempt,
    }


def _place(record: Record) -> tuple[str, int, int]:
    return record.topic, record.partition, record.offset


def _reason(call: FailedCall) -> str:
    return sendable(call.reason) or "no reason was given"
