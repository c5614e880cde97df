"""What a member does when a handler or a deserializer takes too long.

Both have the limits in `client.group.processing_limits` and use the functions here. `Crew.look`
watches handlers from the thread that polls. `Overseer` watches deserializers from the IO thread,
because they run on the thread that polls. While a deserializer is late, the member keeps that
record's partition and its leases. Once the record is lost, it keeps nothing.

Invariants:
    OV1 No other member gets the record before it is lost: that one would hang in it, too. Without
        dead letters it never is.
    OV2 No other record counts an attempt for it: the time of those that the application has stands
        still, for who would settle them is the one that waits.
    OV3 When the deserializer returns after all, its member takes its share again.
"""

import logging
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager

from ringlog.client.errors import RinglogError
from ringlog.client.fetch.deserializing import HINT, TAKE_MS, Call, Deserializing
from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.group.ack_timeout import put_off
from ringlog.client.group.member import GroupCore
from ringlog.client.group.membership import Member
from ringlog.client.group.processing_limits import limits_of
from ringlog.client.protocol.groups import REJECT, Hanging, PartitionSet
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")


def report_hanging(member: Member, found: Hanging | None, *, is_first: bool) -> None:
    """Send `found` with the next heartbeat (None: recovered). Only the first report is logged."""
    if found is not None and is_first:
        log.warning("group %s: %s: %s", member.group_id, found.why, found.hint)
    member.hangs(found)


def partitions_to_keep(core: GroupCore, records: Iterable[Record]) -> list[PartitionSet]:
    """The assigned partitions of `records`. Another member would hang on the same records."""
    busy_with = {TopicPartition(record.topic, record.partition) for record in records}
    return [
        PartitionSet(one.topic, core.holdings[one].key.topic_uuid, [one.partition])
        for one in sorted(busy_with & core.holdings.keys())
    ]


def give_leases_away(core: GroupCore, ahead: Ahead, *, also_delivered: bool) -> None:
    """In mode `shared`, pass prefetched records on to other members.

    The coordinator takes partitions from a member that hangs, but not leases. `also_delivered`
    includes records that were delivered and that no handler is working on.
    """
    if not core.is_shared:
        return
    if also_delivered and core.held.listing is not None:
        core.give_back_list(core.held.listing, ahead)
    core.held.give_away(ahead.drop(core.holdings.keys()))
    for holding in core.holdings.values():
        for block in holding.handed.blocks if also_delivered else ():
            if not block.extended:  # else a handler of `run` may be at work on it
                holding.handed.give_back(block)
        if holding.reading is not None:
            holding.reading.give_away()


class Overseer:
    """See the module; an `Agent` of `client.network.io_thread`."""

    def __init__(
        self,
        core: GroupCore,
        ahead: Ahead,
        deserializing: Deserializing,
        lock: AbstractContextManager[object],
        wake: Callable[[], None],
    ) -> None:
        """Look after `deserializing`; `wake` has the group take a turn."""
        self._core = core
        self._ahead = ahead
        self._deserializing = deserializing
        self._lock = lock
        self._wake = wake
        self._said: Hanging | None = None
        self._stood_until_ms = 0

    def turn(self, now_ms: int) -> int | None:
        """Go round a deserializer that hangs (`Agent.turn`); heartbeats bring enough turns."""
        with self._lock:
            limits = limits_of(self._core.member.in_force)
            call = self._deserializing.call
            if call is not None:
                self._stop_clocks(max(call.since_ms + TAKE_MS, self._stood_until_ms), now_ms)
            if call is None or now_ms < call.since_ms + limits.late_ms:
                self._say(None)
                return None if call is None else call.since_ms + limits.late_ms
            if limits.is_lost(call.since_ms, now_ms):
                self._reject(call, call.why(limits.lost_ms))
                give_leases_away(self._core, self._ahead, also_delivered=True)
                keeps = []
            else:
                keeps = partitions_to_keep(self._core, [call.record])
            self._say(Hanging(call.why(limits.late_ms), HINT, keeps))
            lost_ms = call.since_ms + limits.lost_ms
            return lost_ms if now_ms < lost_ms else None

    def on_client_ended(self, error: RinglogError) -> None:
        """Nothing to do (`Agent.on_client_ended`)."""

    def _stop_clocks(self, since_ms: int, now_ms: int) -> None:
        """OV2. While a record is open there is a turn each `core.TICK_MS`."""
        if now_ms > since_ms:
            put_off(self._core.held.partitions.values(), now_ms - since_ms)
            self._stood_until_ms = now_ms

    def _say(self, found: Hanging | None) -> None:
        member = self._core.member
        if found == (self._said if found is None else member.hanging):
            return
        report_hanging(member, found, is_first=self._said is None)
        self._said = found
        self._wake()

    def _reject(self, call: Call, why: str) -> None:
        """Nothing where that was done, or the record is not the next of its partition any more."""
        held, records = self._core.held, call.hand_up_to(call.record)
        if not records:
            return
        *before, record = records
        if (block := held.block_of(record)) is not None:
            # Not `Held.fail`: to a list that would say that the application has passed the others.
            place = block.place_of(record)
            held.partitions[block.partition].fail(block, place, place + 1, REJECT, why)
        self._core.give_back(before)
        held.hurried = True
        self._wake()
