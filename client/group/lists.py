"""What `poll` does in a group: a list is taken out, and its time begins.

Owns that, and what `ack_policy` after says of the loop before; it is a base class of both
consumers and nothing of its own. Must not know when a list has taken too long
(`client.group.listing`).

Invariants:
    LT1 No time runs for a list while it is made.
    LT2 What the member has lost or has to give up while deserializers made the list is not in it.
    LT3 With `ack_policy` after, the record that a loop was left at has failed before the next loop
        or `run` takes another: else those that have to wait for it would overtake it.
"""

from typing import Any

from ringlog.client.engine import monotonic_ms
from ringlog.client.group.agent import GroupAgent
from ringlog.client.group.calls import GroupCalls
from ringlog.client.group.core import GroupCore
from ringlog.client.group.listing import Listing
from ringlog.client.group.loops import LEFT, Loop, follow
from ringlog.client.record import Record
from ringlog.client.waits import Waits

FAR_MS = 2**62
"""When the time of a list begins that is not whole yet."""


class ListCalls(GroupCalls):
    """See the module."""

    def _begin_loop(self, loop: Loop[Any]) -> None:
        """An iteration takes its first step, or `run` begins (LT3)."""
        if self._acks_after:
            self._give()
            with self._agent.changed:
                left = list(filter(self._marks.is_open_alone, follow(self._loops, loop)))
            for record in left:
                self.nack(record, reason=LEFT)
            self._ack_last_list()

    def _poll_in_group(self, max_records: int, wait_ms: int) -> Waits[list[Record]]:
        group, listing = self._in_group("poll"), Listing(FAR_MS, is_returned=False)
        group.core.stock.list_size = max_records
        self._give()
        self._ack_last_list()
        try:
            return (yield from self._take_list(group, listing, max_records, wait_ms))
        except (Exception, KeyboardInterrupt, SystemExit):
            with self._agent.changed:
                group.core.give_back_list(listing, self._ahead)
            raise

    def _ack_last_list(self) -> None:
        """`ack_policy` after: before more is taken out, which may be the same records again."""
        for record in self._unsettled:
            self.ack(record)
        self._unsettled = ()

    def _take_list(
        self, group: GroupAgent, listing: Listing, max_records: int, wait_ms: int
    ) -> Waits[list[Record]]:
        held = self._marks

        def note(begins: bool) -> None:  # noqa: FBT001 as the poller calls it
            held.listing = listing if begins else None
            listing.since_ms = FAR_MS if begins else monotonic_ms()

        until_ms = monotonic_ms() + wait_ms
        while records := (yield from self._poller.poll(max_records, until_ms, note)):
            if self._poller.was_slow:
                with self._agent.changed:
                    records = _still_held(group.core, records)
            if records:
                break
        if records:
            with self._agent.changed:
                held.put_in(listing, records)
            listing.since_ms = monotonic_ms()
            listing.is_single = len(records) == 1
            held.current = records[-1]
            if self._acks_after:
                self._unsettled = tuple(records)  # the list is the application's
            if held.acks_lists:
                # One verdict for all of them, when each has had its time.
                listing.since_ms += (len(records) - 1) * group.core.ack_timeout_ms
        listing.is_returned = True
        return records


def _still_held(core: GroupCore, records: list[Record]) -> list[Record]:
    """LT2; the others go back."""
    wanted = set() if core.is_still(monotonic_ms()) else core.assignment - core.unwanted
    core.give_back([one for one in records if (one.topic, one.partition) not in wanted])
    return list(filter(core.held.is_open, records))
