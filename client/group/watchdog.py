"""React to a handler or deserializer that takes too long.

Both are subject to the limits in `client.group.processing_limits` and share the functions here.
`HandlerScheduler` watches handlers from the polling thread. Deserializers run on the polling
thread, so `DeserializerWatchdog` watches them from the I/O thread.

- While a deserializer is late, the member keeps that record's partition and its leases, because
  another member would hang on the record too. Once the record is dead-lettered, it keeps nothing.
  With dead letters disabled, that never happens.
- The ack timeouts of other records are suspended, because the thread that would acknowledge them is
  the one that is blocked.
- If the deserializer eventually returns, the member takes its share of partitions again.
"""

import logging
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager

from ringlog.client.errors import RinglogError
from ringlog.client.fetch.deserializing import (
    DESERIALIZE_SLICE_MS,
    HINT,
    DeserializerCall,
    DeserializerMonitor,
)
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.ack_timeout import postpone_timeouts
from ringlog.client.group.joining.membership import Member
from ringlog.client.group.member import GroupCore
from ringlog.client.group.processing_limits import limits_of
from ringlog.client.protocol.groups import REJECT, Hanging, PartitionSet
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")


def report_hanging(member: Member, found: Hanging | None, *, is_first: bool) -> None:
    """Send `found` with the next heartbeat (None: recovered). Only the first report is logged."""
    if found is not None and is_first:
        log.warning("group %s: %s: %s", member.group_id, found.why, found.hint)
    member.set_hanging(found)


def partitions_to_keep(core: GroupCore, records: Iterable[Record]) -> list[PartitionSet]:
    """Return the assigned partitions of `records`, on which another member would hang too."""
    busy_with = {TopicPartition(record.topic, record.partition) for record in records}
    return [
        PartitionSet(one.topic, core.partitions[one].key.topic_uuid, [one.partition])
        for one in sorted(busy_with & core.partitions.keys())
    ]


def return_leases(core: GroupCore, prefetched: PrefetchQueue, *, also_delivered: bool) -> None:
    """In `shared` mode, return the leases of prefetched records to the group.

    The coordinator takes partitions from a hung member, but not leases. `also_delivered` includes
    records that were delivered but that no handler is working on.
    """
    if not core.is_shared:
        return
    if also_delivered and core.in_flight.poll_batch is not None:
        core.take_backs.take_back_batch(core.in_flight.poll_batch, prefetched)
    core.in_flight.return_to_group(prefetched.drop(core.partitions.keys()))
    for assigned in core.partitions.values():
        for block in assigned.deliveries.blocks if also_delivered else ():
            if not block.extended:  # otherwise a handler of `run` may be working on it
                assigned.deliveries.return_block(block)
        assigned.range_reader.return_to_group()


class DeserializerWatchdog:
    """Watches the running deserializer from the I/O thread."""

    def __init__(
        self,
        core: GroupCore,
        ahead: PrefetchQueue,
        deserializing: DeserializerMonitor,
        lock: AbstractContextManager[object],
        wake: Callable[[], None],
    ) -> None:
        """Watch `deserializing`. `wake` wakes the I/O thread after a state change."""
        self._core = core
        self._prefetched = ahead
        self._deserializing = deserializing
        self._lock = lock
        self._wake = wake
        self._reported: Hanging | None = None
        self._suspended_until_ms = 0

    def tick(self, now_ms: int) -> int | None:
        """Check the running deserializer, and return the time of the next check.

        No timer is needed while none is running, because heartbeats cause frequent enough calls.
        """
        with self._lock:
            limits = limits_of(self._core.member.group_settings)
            call = self._deserializing.call
            if call is not None:
                self._stop_clocks(
                    max(call.since_ms + DESERIALIZE_SLICE_MS, self._suspended_until_ms), now_ms
                )
            if call is None or now_ms < call.since_ms + limits.late_ms:
                self._report(None)
                return None if call is None else call.since_ms + limits.late_ms
            if limits.is_lost(call.since_ms, now_ms):
                self._reject(call, call.describe(limits.lost_ms))
                return_leases(self._core, self._prefetched, also_delivered=True)
                keeps = []
            else:
                keeps = partitions_to_keep(self._core, [call.record])
            self._report(Hanging(call.describe(limits.late_ms), HINT, keeps))
            lost_ms = call.since_ms + limits.lost_ms
            return lost_ms if now_ms < lost_ms else None

    def on_client_ended(self, error: RinglogError) -> None:
        """Do nothing, because the watchdog holds no resources."""

    def _stop_clocks(self, since_ms: int, now_ms: int) -> None:
        """Exclude the time since `since_ms` from the ack timeouts.

        This runs once per tick while any record is in flight.
        """
        if now_ms > since_ms:
            postpone_timeouts(self._core.in_flight.partitions.values(), now_ms - since_ms)
            self._suspended_until_ms = now_ms

    def _report(self, found: Hanging | None) -> None:
        member = self._core.member
        if found == (self._reported if found is None else member.hanging):
            return
        report_hanging(member, found, is_first=self._reported is None)
        self._reported = found
        self._wake()

    def _reject(self, call: DeserializerCall, why: str) -> None:
        """Dead-letter the hung call's record, if it is still the next one in its partition."""
        in_flight, records = self._core.in_flight, call.mark_in_flight(call.record)
        if not records:
            return
        *before, record = records
        if (block := in_flight.block_of(record)) is not None:
            # Avoid `InFlightRecords.fail`, which would mark the earlier records of the poll batch
            # as skipped by the application.
            place = block.index_of(record)
            in_flight.partitions[block.partition].fail(block, place, place + 1, REJECT, why)
        self._core.take_backs.take_back(before)
        in_flight.request_step(sends_acks=True)
        self._wake()
