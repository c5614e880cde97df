"""Decide what a member prefetches for its handlers, so that the dispatcher has a fair choice.

Usually the polling thread prefetches only when the queue is empty. It does more in these cases:

- While partitions take turns, it keeps records of each in the queue.
- It takes each retry as soon as that is fetched, unless the queue will soon be empty anyway.
- If only waiting records are queued, it takes others, because those have most of the calls.
- While there is a wide gap, it *reads ahead*, to get past a long run of failing records.

In `shared` mode, a read-ahead would take the whole backlog from the other members. They would have
only waiting records left, and slow down too. So unless a member is alone, it asks the coordinator
for a small *sample* of the records ahead.

The caller holds the consumer's lock.
"""

from collections.abc import Callable, Iterator
from typing import Protocol

from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.partition_state import FetchState
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.failures.pacing import Pacing
from ringlog.client.group.joining.membership import Member

READ_AHEAD_RECORDS = 10_000
READ_AHEAD_BYTES = 10 << 20
MAX_QUEUED_RECORDS = 11_000
"""Retries may fill the room between the read-ahead and this limit."""
MAX_BLOCKS = 1_000
"""Most retries are a block of their own, and every step visits all blocks."""
TURN_RECORDS = 2_000
"""With more queued records, a partition waits for another to run out, unless its topic has none."""
MIN_SHARE = 64
"""The fewest records to take from a partition, because its batch may be unpacked for each take."""
MIN_SAMPLE = 16
SAMPLE_PER_HANDLER = 4
LEASE_TIME_MS = 200
"""The time that a member allows for its leases to arrive, before it chooses among them."""


class Choices(Protocol):
    """The part of `Dispatcher` that prefetching uses."""

    call_records: int

    @property
    def takes_turns(self) -> bool:
        """Whether topics and partitions take turns."""

    @property
    def chooses_each_call(self) -> bool:
        """Whether the order of delivery does not decide the next call."""

    def sort(self) -> None:
        """Sort all prefetched records."""


class Prefetching:
    """The prefetching of one member."""

    def __init__(
        self,
        choices: Choices,
        member: Member,
        prefetched: PrefetchQueue,
        in_flight: InFlightRecords,
        pacing: Pacing,
        *,
        fetcher: Fetcher,
        ranges: Fetcher,
    ) -> None:
        """`fetcher` has the first deliveries, and `ranges` has the retries and the leases."""
        self.is_postponed: Callable[[], bool] = lambda: False
        """Returns True while a deserializer lets no record be taken."""
        self.needs_sample = False
        """Whether the next request for leases must ask for a sample."""
        self._choices = choices
        self._member = member
        self._prefetched = prefetched
        self._in_flight = in_flight
        self._pacing = pacing
        self._fetcher = fetcher
        self._ranges = ranges
        self._leasing_since_ms: int | None = None

    # -- Partitions that the dispatcher lacks ------------------------------------------------

    def missing_partition(self) -> FetchState | None:
        """Return a partition whose buffered records the polling thread must take now, if any."""
        prefetched = self._prefetched
        if not (prefetched and self._pacing.has_handlers and self._has_buffered_bytes):
            return None
        if prefetched.is_full or self.is_postponed():
            return None
        if not (self._choices.chooses_each_call or prefetched.sorted.queued):
            return None
        missing: list[FetchState] = []
        if not self._member.is_shared and self._ranges.has_records and self._has_room_for_retries:
            missing += _with_records(self._ranges)
        if self._choices.takes_turns:
            self._choices.sort()
        has_others = prefetched.has_unsorted or prefetched.sorted.other_counts
        if self._choices.takes_turns or not has_others:
            missing += self._without_records()
        return min(missing, key=self._rank, default=None)

    def _without_records(self) -> Iterator[FetchState]:
        prefetched, priority = self._prefetched, self._member.priority
        counts = prefetched.sorted.other_counts
        is_long = len(prefetched) >= TURN_RECORDS or prefetched.estimated_bytes >= READ_AHEAD_BYTES
        queued_topics = {topic for topic, _ in counts} if is_long else ()
        for state in _with_records(self._ranges if self._member.is_shared else self._fetcher):
            topic = state.partition.topic
            least = self._choices.call_records if topic in priority and not is_long else 1
            if counts[state.partition] < least and topic not in queued_topics:
                yield state

    def _rank(self, state: FetchState) -> tuple[bool, int]:
        return state.partition.topic not in self._member.priority, state.delivered

    @property
    def _has_buffered_bytes(self) -> bool:
        return bool(self._fetcher.buffered_bytes or self._ranges.buffered_bytes)

    @property
    def _has_room_for_retries(self) -> bool:
        prefetched = self._prefetched
        has_bytes_left = prefetched.sorted.queued_bytes < 2 * prefetched.max_deferred_bytes
        has_blocks_left = self._in_flight.block_count < MAX_BLOCKS
        return has_bytes_left and has_blocks_left and len(prefetched) < MAX_QUEUED_RECORDS

    def share_of(self, usual: int) -> int:
        """Return how many records to take from a missing partition, if a take has `usual`."""
        if not self._choices.takes_turns:
            return usual
        partitions = max(1, len(self._fetcher.states), len(self._ranges.states))
        return max(MIN_SHARE, usual // partitions)

    def take_news(self) -> bool:
        """Return True once if a partition may be missing, so the polling thread must look."""
        records = self._prefetched.sorted
        has_new_counts = records.has_new_counts
        records.has_new_counts = False
        return has_new_counts and self._has_buffered_bytes

    @property
    def awaits_urgent_records(self) -> bool:
        """Whether the polling thread is about to prefetch urgent records."""
        if not self._member.priority or (state := self.missing_partition()) is None:
            return False
        return state.partition.topic in self._member.priority

    # -- The read-ahead ----------------------------------------------------------------------

    def wanted_records(self) -> int:
        """With fewer queued records than this, the polling thread prefetches any that it has."""
        most_bytes = min(READ_AHEAD_BYTES, self._prefetched.max_deferred_bytes)
        if self._pacing.reads_ahead and self._prefetched.estimated_bytes < most_bytes:
            return READ_AHEAD_RECORDS
        return 1

    def leases_ahead(self, now_ms: int) -> int:
        """Return how many records a member in `shared` mode must have to choose among now.

        No other member can start those records. So unless the member is alone, it leases them only
        just before a call, and returns them afterwards like any other excess.
        """
        pacing, member = self._pacing, self._member
        if pacing.reads_ahead and member.is_alone:
            self.needs_sample = False
            return READ_AHEAD_RECORDS
        is_about_to_call = (
            self._prefetched.running < member.handlers and now_ms >= pacing.opens_ms - LEASE_TIME_MS
        )
        if not (pacing.reads_ahead and is_about_to_call):
            self._leasing_since_ms = None
            self.needs_sample = False
            return 0
        if self._leasing_since_ms is None:
            self._leasing_since_ms = now_ms
            self.needs_sample = True
        return max(MIN_SAMPLE, SAMPLE_PER_HANDLER * member.handlers)

    def take_sample_request(self) -> bool:
        """Return True if the request that is being sent must ask for a sample."""
        needs_sample = self.needs_sample
        self.needs_sample = False
        # During isolation, a member gets no second lease before its call, so each must be a sample.
        return needs_sample or (self._in_flight.is_isolating and self._pacing.reads_ahead)

    def opens_ms(self, now_ms: int) -> int:
        """Return the end of the gap, or the time at which the read-ahead is leased, if later."""
        member, opens_ms = self._member, self._pacing.opens_ms
        if not member.is_shared or member.is_alone or not self.leases_ahead(now_ms):
            return opens_ms
        return max(opens_ms, (self._leasing_since_ms or 0) + LEASE_TIME_MS)

    @property
    def next_leases_ms(self) -> int:
        """When `leases_ahead` changes by itself, or 0."""
        is_due = self._pacing.reads_ahead and self._member.is_shared
        return self._pacing.opens_ms - LEASE_TIME_MS if is_due else 0


def _with_records(fetcher: Fetcher) -> Iterator[FetchState]:
    return (state for state in fetcher.marked.values() if state.chunks and not state.is_blocked)
