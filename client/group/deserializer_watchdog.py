"""A deserializer that does not end: what becomes of its record, and of what its member holds.

Owns when that is said and done, on the IO thread: the one that polls is the one that hangs. The
limits are those of a handler (`client.group.processing_limits`). Must not know requests.

    it has been busy for                    its record               its member keeps
    less than `max_processing_ms`           has its time             all
    more: it is late                        has its time             that partition, and leases
    `max_attempts` times as long: lost      goes to the dead letters nothing

Invariants:
    OV1 No other member gets the record before it is lost: that one would hang in it, too. Without
        dead letters it never is.
    OV2 No other record counts an attempt for it: the time of those that the application has stands
        still, for who would settle them is the one that waits.
    OV3 When the deserializer returns after all, its member takes its share again.
"""

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager

from ringlog.client.errors import RinglogError
from ringlog.client.fetch.deserializing import HINT, TAKE_MS, Call, Deserializing
from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.group.ack_timeout import put_off
from ringlog.client.group.member import GroupCore
from ringlog.client.group.processing_limits import limits_of
from ringlog.client.protocol.groups import REJECT, Hanging, PartitionSet
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")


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
            lost_ms = call.since_ms + limits.lost_ms
            is_lost = now_ms >= lost_ms and limits.kind == REJECT
            if is_lost:
                self._reject(call, call.why(limits.lost_ms))
                self._give_leases_away()
            self._say(Hanging(call.why(limits.late_ms), HINT, [] if is_lost else self._kept(call)))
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
        if found is not None and self._said is None:
            log.warning("group %s: %s: %s", member.group_id, found.why, found.hint)
        self._said = found
        member.hangs(found)
        self._wake()

    def _kept(self, call: Call) -> list[PartitionSet]:
        topic, number = call.record.topic, call.record.partition
        holding = self._core.holdings.get(TopicPartition(topic, number))
        return [] if holding is None else [PartitionSet(topic, holding.key.topic_uuid, [number])]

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

    def _give_leases_away(self) -> None:
        """Partitions are taken from a member that hangs; leases are not."""
        core = self._core
        if not core.is_shared:
            return
        if core.held.listing is not None:
            core.give_back_list(core.held.listing, self._ahead)
        core.held.give_away(self._ahead.drop(core.holdings.keys()))
        for holding in core.holdings.values():
            for block in holding.handed.blocks:
                if not block.extended:  # else a handler of `run` may be at work on it
                    holding.handed.give_back(block)
            if holding.reading is not None:
                holding.reading.give_away()
