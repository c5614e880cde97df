"""Choose the record for each call of a group's member, in every group mode.

The rules, in this order:

1. A key's records start in their order, and one at a time.
2. While other records are ready, waiting records get at most their `Quarter`.
3. Urgent topics go first. If they share a quota with others, see `SharedQuota`.
4. Retries go before new records. Topics take turns, and so do the partitions of each topic.

During a gap, three sources take turns instead: a waiting record that is due, a partition's newest
record, and any record. A source keeps its turn until a call fails.

A choice visits only the first records of a few lines (see `client.fetch.sorted_records`). Sorting
would multiply the cost of quick calls, and they soon empty the queue anyway. So unless something
has failed, or there is a priority or a rate, they get their records in the order of delivery.

A loop of the application always gets its records in that order, because it may commit offsets. It
asks how many it may take, and whether retries may be among them.

The dispatcher does no I/O. The caller holds the consumer's lock.
"""

import enum
from collections import Counter
from collections.abc import Callable, Collection, Sequence

from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.prefetch import PrefetchQueue, RunningRecord
from ringlog.client.fetch.sorted_records import Entry, Kind, Line
from ringlog.client.fetch.value_records import ValueRecords
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.acks.in_flight_blocks import Span
from ringlog.client.group.dispatch.prefetching import Prefetching
from ringlog.client.group.dispatch.quarter import Quarter
from ringlog.client.group.dispatch.shared_quota import SharedQuota
from ringlog.client.group.failures.causes import OUTAGES
from ringlog.client.group.failures.failed_call import FailedCall
from ringlog.client.group.failures.failed_call import Source as FailureSource
from ringlog.client.group.failures.pacing import Pacing
from ringlog.client.group.failures.policy import FailurePolicy
from ringlog.client.group.failures.slowing import MAX_GAP_MS
from ringlog.client.group.joining.membership import Member
from ringlog.client.protocol.groups import DEFAULT_MAX_ATTEMPTS, GroupSettings
from ringlog.client.record import Record

REVIEW_MS = 100
QUICK_CALLS = 200
"""Handlers that together start so many calls within `REVIEW_MS` take no turns."""
STRIDE = 7_919
"""A prime, so that "any record" soon leaves a run of failing records."""
MIN_WAITING_READ = 8
"""So many of a partition's waiting records may always be read for their retries."""
LOOP_WAITING_READ = 100
"""The same for a loop, which takes them only when it can deliver them."""

Start = Callable[[Record], bool]
"""Starts a record's time limits. Returns False if the record is no longer in flight."""


class Source(enum.Enum):
    """Where a call's record comes from. The first three take turns during a gap."""

    WAITING = 0
    NEWEST = 1
    ANY = 2
    OLDEST = 3


class Dispatcher:
    """Holds the prefetched records of one member, and says which goes next."""

    def __init__(
        self,
        member: Member,
        prefetched: PrefetchQueue,
        in_flight: InFlightRecords,
        pacing: Pacing,
        policy: FailurePolicy,
        *,
        fetcher: Fetcher,
        ranges: Fetcher,
    ) -> None:
        """`fetcher` has the first deliveries, and `ranges` has the retries and the leases."""
        self.prefetching = Prefetching(
            self, member, prefetched, in_flight, pacing, fetcher=fetcher, ranges=ranges
        )
        self.quota = SharedQuota(policy, member.priority)
        self.call_records = 1
        """The most records of one call."""
        self.loop_take_ms = 0
        """When a loop of the application last took records. Its thread sets this."""
        self._member = member
        self._prefetched = prefetched
        self._sorted = prefetched.sorted
        self._in_flight = in_flight
        self._pacing = pacing
        self._gap = policy.gap
        self._fetcher = fetcher
        self._quarter = Quarter()
        self._settings: GroupSettings | None = None
        self._is_slow = False
        self._reviewed_ms: int | None = None
        self._calls_since_review = 0
        self._any_picks = 0
        self._has_left_order = False
        """Whether a call of this run has had a record that was chosen during a gap."""
        self._owes_new_record = False
        self._waiting_when_sorted = self._waiting_at_failure = 0
        """Earlier values of `InFlightRecords.waiting_delivered`."""
        self._charged_batch_ms: int | None = None
        prefetched.kind_of = self._kind_of
        prefetched.sorted.priority = member.priority

    # -- A run -------------------------------------------------------------------------------

    def on_run_started(self) -> None:
        """Note that `run` or `run_batches` has begun."""
        self._pacing.start_handlers()

    def on_run_ended(self) -> None:
        """Leave the queue in the order of delivery, which a loop that follows relies on."""
        self._prefetched.unsort()
        self._pacing.stop_handlers(has_left_order=self._has_left_order)
        self._has_left_order = self._is_slow = False
        self._reviewed_ms = None
        self.call_records = 1

    def review_speed(self, now_ms: int, *, is_quick: bool) -> None:
        """Decide before each call whether calls are slow enough to take turns."""
        if self._reviewed_ms is None:
            # The first call may be long, and another topic's records must be ready at its end.
            self._is_slow = len(self._member.topics) > 1
            self._reviewed_ms = now_ms
        self._calls_since_review += 1
        is_slow = not is_quick and self._calls_since_review < QUICK_CALLS
        if is_slow and now_ms < self._reviewed_ms + REVIEW_MS:
            return
        was_slow = self._is_slow
        self._is_slow = is_slow
        self._reviewed_ms = now_ms
        self._calls_since_review = 0
        # While records fail, the next gap would only have the whole read-ahead sorted again.
        has_failures = self._gap.widened_ms and now_ms < self._gap.widened_ms + MAX_GAP_MS
        stays_sorted = has_failures or self._sorted.waiting_counts or self._sorted.deferred.loads
        if was_slow and is_quick and not (stays_sorted or self.chooses_each_call):
            self._prefetched.unsort()

    @property
    def takes_turns(self) -> bool:
        """Whether topics and partitions take turns."""
        return self._is_slow or (bool(self._member.priority) and len(self._member.topics) > 1)

    @property
    def chooses_each_call(self) -> bool:
        """Whether the order of delivery does not decide the next call."""
        return self.takes_turns or self._pacing.is_delaying

    def sort(self) -> None:
        """Sort all prefetched records."""
        self._follow_settings()
        self._waiting_when_sorted = self._in_flight.waiting_delivered
        self._prefetched.sort()

    def _follow_settings(self) -> None:
        if (settings := self._member.group_settings) is not self._settings:
            self._settings = settings
            keeps_key_order = not self._member.is_shared and settings.retry_order != "continue"
            self._prefetched.set_order(
                in_sequence=self._member.is_in_sequence, waiting_holds_key=keeps_key_order
            )

    def _kind_of(self, record: Record) -> Kind:
        if self._in_flight.waiting_delivered and self._in_flight.has_waited(record):
            return Kind.WAITING
        return Kind.RETRY if record.attempt > 1 else Kind.NEW

    @property
    def _has_unsorted_retries(self) -> bool:
        """Whether records must be sorted now, although calls are quick."""
        if self._in_flight.waiting_delivered != self._waiting_when_sorted:
            return True
        # After a read-ahead, it can take long for the sorted records to run out.
        return bool(self._sorted.other_counts) and self._prefetched.has_unsorted

    def review_ms(self, now_ms: int) -> int:
        """Return a later time at which a call may become possible without any event, or 0."""
        opens_ms = self.prefetching.opens_ms(now_ms)
        return opens_ms if opens_ms > now_ms else self.quota.review_ms(now_ms)

    # -- Handlers of single records ----------------------------------------------------------

    def next_call(self, now_ms: int, start: Start, free_handlers: int = 1) -> RunningRecord | None:
        """Start the next call, or return None if no record can start now."""
        if self._pacing.is_active and now_ms < self.prefetching.opens_ms(now_ms):
            return None
        prefetched = self._prefetched
        chooses = self.chooses_each_call
        if chooses or self._has_unsorted_retries:
            self.sort()
        else:
            self._follow_settings()
        call = self._start_call(now_ms, start, free_handlers)
        if self._sorted.deferred.needs_review and (chooses or not prefetched):
            prefetched.review()
        return call

    def next_series(self, most: int) -> list[Record]:
        """Return up to `most` records for the quick calls that follow the only running one.

        They stay queued, in the order of delivery. There are none beside another handler or a
        sorted record, whose key they might have.
        """
        prefetched = self._prefetched
        if self.chooses_each_call or self._sorted.entries or prefetched.running != 1:
            return []
        records = prefetched.first_records(most)
        in_flight, _ = self._in_flight.spans_of(records)
        return records if len(in_flight) == len(records) else []

    def _start_call(self, now_ms: int, start: Start, free_handlers: int) -> RunningRecord | None:
        prefetched = self._prefetched
        if not self._sorted.entries:
            return prefetched.begin_unsorted(start, now_ms)
        source, held = self._source(), self.quota.held_topics(now_ms)
        kinds = self._kinds(source, now_ms)
        while True:
            if (entry := self._first_free(kinds, source, held, start)) is None:
                if (call := prefetched.begin_unsorted(start, now_ms)) is not None:
                    return call
                entry = self._first_free((Kind.WAITING,), source, held, start)
                if not held:
                    prefetched.defer_sorted(with_waiting=entry is None)
            if entry is None or self._awaits_better(entry, kinds):
                return None
            if not self._pacing.may_start(now_ms, min(free_handlers, 1 + len(prefetched))):
                return None
            if start(entry.record):
                call = prefetched.begin_sorted(entry, now_ms)
                self._on_chosen(entry, source)
                if entry.kind is not Kind.WAITING:
                    self.quota.on_first_call(entry.record.topic, 1)
                self.on_started(now_ms)
                return call
            self._sorted.remove(entry)

    def _first_free(
        self, kinds: Sequence[Kind], source: Source, held: Collection[str], start: Start
    ) -> Entry | None:
        """Like `_first`, but pass the records whose key is in a call."""
        while (entry := self._first(kinds, source, held)) is not None:
            if not self._prefetched.waits_for_call(entry, start):
                break
        return entry

    def on_started(self, now_ms: int) -> None:
        """Note that a call starts, or that a loop has taken its next record."""
        self._pacing.on_started(now_ms)
        self._quarter.on_started()

    # -- The choice --------------------------------------------------------------------------

    def _source(self) -> Source:
        return Source(self._gap.turn % Source.OLDEST.value) if self._gap.ms else Source.OLDEST

    def _kinds(self, source: Source, now_ms: int) -> list[Kind]:
        """Return the kinds of records that the next call may have, the preferred first."""
        kinds = [Kind.NEW, Kind.RETRY] if self._owes_new_record else [Kind.RETRY, Kind.NEW]
        if self._prefetched.waiting_calls < self._quarter_room(source, now_ms):
            is_their_turn = source in {Source.OLDEST, Source.WAITING}
            kinds.insert(1 if is_their_turn else 2, Kind.WAITING)
        return kinds

    def _quarter_room(self, source: Source, now_ms: int) -> int:
        # First calls that fail are charged permits too, and may use the whole quarter. The turn
        # that waiting records have during a gap then keeps them from starving.
        counts_permits = bool(self._member.group_settings.rate) and source is not Source.WAITING
        return self._quarter.room(self._member.handlers, now_ms, counts_permits=counts_permits)

    def _first(self, kinds: Sequence[Kind], source: Source, held: Collection[str]) -> Entry | None:
        """Return the ready record that goes first, and leave it in its line."""
        for lines in (self._sorted.urgent, self._sorted.ordinary):
            for kind in kinds:
                if lines[kind].topics and (line := lines[kind].next_line(held)) is not None:
                    return self._pick(line, source) if kind is Kind.NEW else line[0]
        return None

    def _pick(self, line: Line, source: Source) -> Entry:
        if source is Source.ANY:
            return line[(self._any_picks + 1) * STRIDE % len(line)]
        return line[-1] if source is Source.NEWEST else line[0]

    def _awaits_better(self, entry: Entry, kinds: Sequence[Kind]) -> bool:
        """Return True if the polling thread is about to prefetch a record that goes first."""
        if entry.kind not in kinds:
            awaits = self.prefetching.missing_partition() is not None
        else:
            is_urgent = entry.record.topic in self._member.priority
            awaits = not is_urgent and self.prefetching.awaits_urgent_records
        if awaits:
            # That thread wakes a worker after its take. It must also do so if it finds nothing to
            # take after all, for example because the partition has been paused meanwhile.
            self._pacing.note_change()
            self._sorted.has_new_counts = True
        return awaits

    def _on_chosen(self, entry: Entry, source: Source) -> None:
        # If all three sources passed the turn on, each could meet the same partition every time.
        if entry.kind is not Kind.NEW or source in {Source.OLDEST, Source.NEWEST}:
            self._sorted.turns_of(entry).pass_turn(entry.record)
        self._any_picks += source is Source.ANY and entry.kind is Kind.NEW
        self._has_left_order |= source is not Source.OLDEST
        # Retries soon end with the default settings. Beyond those, they could starve the others.
        self._owes_new_record = entry.record.attempt > DEFAULT_MAX_ATTEMPTS

    # -- Batch handlers ----------------------------------------------------------------------

    def holds_back_all(self, now_ms: int) -> bool:
        """Return True if each prefetched record must leave a quota to an urgent record."""
        if not (held := self.quota.held_topics(now_ms)):
            return False
        self.sort()
        return self._first(tuple(Kind), Source.OLDEST, held) is None

    def next_values(self, most: int) -> tuple[ValueRecords, list[Span]] | None:
        """Remove the queued values if they are the next batch, and return them with their spans."""
        values = self._prefetched.values
        if values is None or len(values) != min(most, len(self._prefetched)):
            return None
        if self.takes_turns or self._pacing.is_active or self._sorted.entries:
            return None
        spans = []
        for first in values.firsts:
            if (block := self._in_flight.block_of(first)) is None or not block.is_untouched:
                return None
            spans.append(Span(block, 0, block.size))
        self._prefetched.remove_values()
        return values, spans

    def next_batch(self, most: int, now_ms: int) -> list[Record] | None:
        """Remove the records for the next batch, or return None if it must wait for a prefetch.

        While single records fail, a batch has one record. Otherwise later turns fill it up.
        Waiting records have batches of their own, because they would make the others fail.
        """
        probes = self._pacing.calls_single_records
        if probes or self.takes_turns or self._sorted.entries or self._has_unsorted_retries:
            self.sort()
        source = self._source() if probes else Source.OLDEST
        held, kinds = self.quota.held_topics(now_ms), self._kinds(source, now_ms)
        entry = self._first(kinds, source, held) or self._first((Kind.WAITING,), source, held)
        if entry is None:
            return self._prefetched.take_next(most)
        if self._awaits_better(entry, kinds):
            return None
        is_waiting = entry.kind is Kind.WAITING
        kinds = [kind for kind in Kind if (kind is Kind.WAITING) == is_waiting][::-1]
        records = []
        last_in_line = {}
        while entry is not None:
            self._sorted.remove(entry)
            records.append(entry.record)
            last_in_line[entry.record.topic, entry.record.partition, entry.kind] = entry
            entry = None if probes or len(records) >= most else self._first(kinds, source, held)
        for entry in last_in_line.values():
            self._on_chosen(entry, source)
        if self._member.priority and not is_waiting:
            for topic, count in Counter(record.topic for record in records).items():
                self.quota.on_first_call(topic, count)
        return sorted(records, key=self._in_flight.delivery_order)

    # -- Loops of the application ------------------------------------------------------------

    @property
    def paces_loop(self) -> bool:
        """Whether each take of a poll or an iteration counts as a call. This needs no lock."""
        return not self._pacing.has_handlers and self._pacing.is_delaying

    def records_for_loop(self, most: int, now_ms: int, *, has_records: bool) -> int:
        """Return how many records a loop may take. During a gap or under a rate, that is one."""
        if self._pacing.delays_loop:
            self._pacing.refresh(now_ms)  # an ack of the last record may have ended the gap
        if not self._pacing.delays_loop:
            return most
        return int(has_records and self._pacing.may_start(now_ms))

    def holds_back_retries(self, now_ms: int) -> bool:
        """Return True if a loop of the application must take first deliveries before retries."""
        if self._pacing.has_handlers or self._quarter_room(self._source(), now_ms):
            return False
        return bool(self._prefetched) or self._fetcher.has_records

    # -- Retries that are not prefetched yet -------------------------------------------------

    def waiting_to_read(self, partition: tuple[str, int]) -> int:
        """Return how many of a partition's waiting records may be on their way to the queue.

        Each is a block in flight, and every step visits all blocks. So when thousands are due,
        most of them stay with the partition's other retries until there is room.
        """
        if not self._pacing.has_handlers:
            return LOOP_WAITING_READ
        least = max(MIN_WAITING_READ, self._member.handlers, self.call_records)
        return least + self._waiting_recovered - self._sorted.waiting_counts[partition]

    def waiting_to_lease(self, now_ms: int) -> int:
        """Return how many waiting records the coordinator may lease before other records."""
        room = self._quarter_room(self._source(), now_ms)
        return room and room + self._waiting_recovered - self._waiting_in_hand

    @property
    def _waiting_in_hand(self) -> int:
        return self._prefetched.waiting_calls + self._sorted.waiting_counts.total()

    @property
    def _waiting_recovered(self) -> int:
        """The waiting records that have had a call since the last wait. More may follow them."""
        delivered = self._in_flight.waiting_delivered - self._waiting_at_failure
        return max(0, delivered - self._waiting_in_hand)

    # -- Failures ----------------------------------------------------------------------------

    def on_failure(self, call: FailedCall, now_ms: int, *, will_wait: bool) -> None:
        """Note a failed call, after the failure policy has judged it."""
        record = call.records[0]
        has_waited = self._in_flight.has_waited(record)
        began_ms = call.began_ms
        if began_ms is None:
            is_loop = not self._pacing.has_handlers and self.loop_take_ms
            began_ms = self.loop_take_ms if is_loop else now_ms
        if has_waited:
            self._quarter.charge_time(self._member.handlers, began_ms, now_ms, gap_ms=self._gap.ms)
        if will_wait:
            self._waiting_at_failure = self._in_flight.waiting_delivered
            # A crash charges attempts to many records at once, and their tenant may be down. If all
            # those retries went first, each would double the gap.
            is_retry = record.attempt > 1 and not has_waited
            self._owes_new_record |= is_retry and call.cause in OUTAGES
            # A batch has one permit for all that it names, and its other records have needed that.
            is_named = call.source is FailureSource.BAD_RECORDS
            if not is_named or (has_waited and began_ms != self._charged_batch_ms):
                self._charged_batch_ms = began_ms
                self._quarter.charge_permit()
        if call.response.is_rate_limit:
            self.quota.on_refused(record, 0 if has_waited else len(call.records), now_ms)
