"""Take back records that the application has not finished, and have them delivered again in order.

Taking a record back uses no attempt. A seek, a pause, a revocation and an aborted transaction all
do so, and so does a failure for the records that `retry_order` puts behind it.

A loop pops prefetched records without the lock, so only the polling thread may remove those. Other
threads note what must go, and set `has_events`, which stops the loop. The polling thread then calls
`apply`. The caller holds the consumer's lock.
"""

from collections.abc import Iterable, Sequence
from typing import Protocol

from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.acks.in_flight_blocks import Block
from ringlog.client.group.acks.poll_timeout import PollBatch
from ringlog.client.group.acks.polled_records import skip_in_polled_lists
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.group.changed_partitions import ChangedPartitions
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

Place = tuple[Block, int]
"""One delivery of a record: its block and its offset."""


class Deliveries(Protocol):
    """The part of `GroupCore` that take-backs use."""

    changes: ChangedPartitions
    in_flight: InFlightRecords
    needs_wakeup: bool
    partitions: dict[TopicPartition, AssignedPartition]
    prefetched: PrefetchQueue

    def note_event(self) -> None:
        """Have the polling thread handle its events before another record starts."""


class TakeBacks:
    """The take-backs of one member."""

    def __init__(self, core: Deliveries, fetcher: Fetcher) -> None:
        """`fetcher` is the one for first deliveries."""
        self._core = core
        self._fetcher = fetcher
        self._in_flight = core.in_flight
        self._partitions = core.partitions
        self._whole_partitions: set[TopicPartition] = set()
        """The partitions of which `apply` takes back all prefetched records."""
        self._failed_keys: dict[TopicPartition, set[object]] = {}
        """The failed keys of each partition in which prefetched records must wait for them."""

    def apply(self, prefetched: PrefetchQueue) -> None:
        """Take back the prefetched records that must not be delivered, on the polling thread."""
        failed_keys = self._failed_keys
        self._failed_keys = {}
        for partition in failed_keys.keys() - self._whole_partitions:
            if (assigned := self._partitions.get(partition)) is None:
                self._whole_partitions.add(partition)
            else:
                keys = failed_keys[partition]
                self.take_back(assigned.redeliveries.take_waiting(keys, prefetched))
        if self._whole_partitions:
            self.take_back(prefetched.drop(self._whole_partitions))
            self._whole_partitions.clear()

    def take_back(self, records: Iterable[Record]) -> None:
        """Take back records that the application never received, to deliver them again in order."""
        self._redeliver(self._in_flight.take_back(records))

    def take_back_batch(self, poll_batch: PollBatch, prefetched: PrefetchQueue) -> None:
        """Take back the records that an interrupted `poll` had collected."""
        if back := self._in_flight.take_back_batch(poll_batch):
            self._redeliver([*back, *self._in_flight.take_back(prefetched.drop(self._partitions))])
            self._in_flight.request_step()

    def deliver_again(self, back: list[Place], prefetched: PrefetchQueue) -> None:
        """Deliver records that were taken back before any later ones of their partitions."""
        self._redeliver([*back, *self._make_way(back, prefetched)])

    def requeue(self, records: Sequence[Record]) -> None:
        """Have in-flight records decoded and delivered again, before later ones."""
        if not records:
            return
        prefetched = self._core.prefetched
        partitions = {TopicPartition(record.topic, record.partition) for record in records}
        back = self._in_flight.take_back([*records, *prefetched.drop(partitions)])
        self.deliver_again(sorted(back, key=lambda place: place[1]), prefetched)
        for partition in {block.partition for block, _ in back}:
            self._partitions[partition].range_reader.sort()
        self._core.needs_wakeup = True

    def release(self, places: list[Place], reason: str, prefetched: PrefetchQueue) -> None:
        """Like `deliver_again` for in-flight records, but only if the coordinator agrees."""
        for block, offset in places:
            block.take(offset)
            deliveries = self._partitions[block.partition].deliveries
            deliveries.note_keys(block, offset - block.base, offset - block.base + 1)
            deliveries.return_range(offset, offset + 1, block.attempt, reason)
        self._in_flight.request_step(sends_acks=True)
        self._redeliver(self._make_way(places, prefetched))
        for partition in {block.partition for block, _ in places}:
            self.note_failures_in(self._partitions[partition])

    def _make_way(self, places: list[Place], prefetched: PrefetchQueue) -> list[Place]:
        """Hold back first deliveries for these records, and take back the prefetched ones."""
        partitions = {block.partition for block, _ in places}
        for partition in partitions:
            self._partitions[partition].redeliveries.note_returning()
            self._partitions[partition].suspend()
            self._core.changes.touch(partition)
            self._in_flight.request_step()
        return self._in_flight.take_back(prefetched.drop(partitions))

    def _redeliver(self, back: list[tuple[Block, int]]) -> None:
        for partition in {block.partition for block, _ in back}:
            assigned = self._partitions[partition]
            own = [(block, offset) for block, offset in back if block.partition == partition]
            if assigned.fetch_state is not None:
                self._fetcher.scheduler.refund(
                    assigned.fetch_state, sum(not block.from_range_reader for block, _ in own)
                )
            first = assigned.redeliver(own)
            if first is not None and partition in self._failed_keys:
                # If the failed record finishes first, prefetched records would overtake these.
                self._whole_partitions.add(partition)
            self.rewind(assigned, first)

    def rewind(self, assigned: AssignedPartition, first: int | None) -> None:
        """Move the fetch position back to the offset `first`, unless that is None."""
        if first is not None and assigned.fetch_state is not None:
            # Records below the committed offset may be deleted, which only a new fetch detects.
            go = self._fetcher.seek if first < assigned.committed else self._fetcher.rewind
            go(assigned.fetch_state, first)
            self._core.needs_wakeup = True

    def start_seek(self, partition: TopicPartition, dropped: Iterable[Record]) -> None:
        """Start a seek in a partition, taking back its prefetched records, `dropped`."""
        back = self._in_flight.take_back(dropped)
        self._redeliver([(block, offset) for block, offset in back if block.from_range_reader])
        if partition in self._partitions:
            self._partitions[partition].start_seek(
                {offset for block, offset in back if not block.from_range_reader}
            )

    def take_back_prefetched(self) -> None:
        """Have the polling thread take back all prefetched records before another one starts."""
        self._whole_partitions.update(self._partitions)
        self._core.note_event()

    def take_back_busy_keys(self, isolating: AssignedPartition | None) -> None:
        """Keep an isolation batch, and so all partitions, from waiting for a busy key's backlog."""
        for place in self._core.prefetched.deferred.loads:
            assigned = self._partitions.get(TopicPartition(*place))
            # The batch's own partition still reads its retries, which would come straight back.
            if assigned is not None and assigned is not isolating:
                self._whole_partitions.add(assigned.partition)
                self._core.note_event()

    def note_failures(self, partitions: Iterable[TopicPartition]) -> None:
        """Take back the records that `retry_order` makes wait for the latest failures."""
        for partition in partitions:
            if self._partitions[partition].deliveries.failures:
                self.note_failures_in(self._partitions[partition])

    def note_failures_in(self, assigned: AssignedPartition) -> None:
        """Like `note_failures`, for one partition."""
        redeliveries = assigned.redeliveries
        if redeliveries.retry_order == "continue" or assigned.fetch_state is None:
            return
        failures = redeliveries.note_failures()
        if redeliveries.retry_order == "key" and redeliveries.is_free:
            return
        keys = redeliveries.keys_of(failures)
        if redeliveries.holds_back_all or redeliveries.prefetched_behind(
            keys, self._core.prefetched
        ):
            self._failed_keys.setdefault(assigned.partition, set()).update(keys)
            self._core.note_event()
        overtaking = redeliveries.take_overtaking(failures)
        skip_in_polled_lists(overtaking)
        self._redeliver(overtaking)
        assigned.invalidate_selection()
        if redeliveries.is_blocked:
            assigned.close_gate()

    def take_back_if_overtaking(self, record: Record) -> bool:
        """Take back a handled record that must follow the retry of an older one, and say so."""
        assigned = self._partitions.get(TopicPartition(record.topic, record.partition))
        if assigned is None or assigned.fetch_state is None:
            return False
        self.note_failures_in(assigned)
        block = self._in_flight.block_of(record)
        if block is None or not assigned.redeliveries.must_wait(block, record.offset):
            return False
        self.take_back([record])
        return True
