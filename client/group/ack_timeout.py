"""What was handed out and has taken too long.

Owns when a record fails by its time, and when it does not because the application is *starved*: it
waits for more before it settles, and crash isolation keeps that back until it has. Must not know
requests, or how isolation ends.

Invariants:
    TM1 No record fails by its time while the application is starved, or was within that time:
        all time begins anew, and `starved` asks for an end of isolation.
    TM2 Where that is refused, what is late next fails, with all of its list: each record would
        hold up the group for two more such times.
"""

import logging
from collections.abc import Iterable, Sequence

from ringlog.client.group.in_flight_blocks import ACKED, NOT_SEEN, OPEN, Block, Handed
from ringlog.client.group.poll_timeout import Listing, Overdue
from ringlog.client.protocol.groups import ACK_TIMEOUT, GIVEN_BACK
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

_NEVER_ACKS = (
    "%s: record %d got no verdict within %d ms, nor did any other that this consumer handed out: "
    "call ack(record) for each, or set ack_policy='after'; who collects records over several polls "
    "has to settle them sooner, or raise ack_timeout_ms"
)
_STARVED = (
    "%s: record %d got no verdict within %d ms, and behind a crash nothing more comes before it "
    "has one. %s; a program that collects records should settle them also when poll() returns none"
)
_GOES_ON = "The group is asked to stop looking for a record that kills its process"
_FAILS = "It fails: there were too many crashes without progress"


class Timing:
    """See the module. One per consumer, guarded by its lock."""

    def __init__(self) -> None:
        self.heard_ms = 0
        """When the application was last found to have given a verdict."""
        self.goes_on = False
        """Whether a verdict came too late: the application is through with what took so long."""
        self.is_isolating = False
        """Whether records are kept back until those that are out have their verdicts."""
        self.starved: TopicPartition | None = None
        """That of the record which was spared, until the coordinator has answered."""
        self.is_refused = False
        """Whether its answer was no."""
        self._spares_until_ms = 0
        """What is late before then was out while the application was starved."""
        self._is_heard = self._has_verdict = False

    def hear(self) -> None:
        """The application has given a verdict."""
        self._is_heard = self._has_verdict = True

    def look(
        self,
        busy: Sequence[Handed],
        now_ms: int,
        timeout_ms: int,
        longest_ms: int,
        *,
        is_asked: bool,
    ) -> None:
        """Let fail what took too long.

        Args:
            busy: the partitions of which something is out.
            now_ms: the time.
            timeout_ms: what a record has from its hand-out, in a list from when it is in turn.
            longest_ms: what the application has with a list, once a record of it took too long.
            is_asked: whether the application waits for more.
        """
        blocks = [(handed, block) for handed in busy for block in handed.blocks]
        is_starved = self.is_isolating and is_asked
        if is_starved and self.starved is None:
            self._spares_until_ms = now_ms + timeout_ms
        # Also once isolation has ended, as by another member: the wait has used up the time.
        if is_starved or now_ms < self._spares_until_ms:
            self._spare(blocks, now_ms, timeout_ms)
        lists: dict[Listing, list[tuple[Handed, Block]]] = {}
        for handed, block in blocks:
            for place, allowance in block.overrun(now_ms):
                handed.fail(block, place, place + 1, allowance.kind, _late(allowance.time_ms))
            for start, end in block.expired(now_ms, timeout_ms):
                self._expire(handed, block, start, end, timeout_ms)
            if block.listing is not None:
                lists.setdefault(block.listing, []).append((handed, block))
        if self._is_heard or self.goes_on:
            self.heard_ms, self._is_heard = now_ms, False
        for listing, listed in lists.items():
            listing.goes_on |= self.goes_on
            self._look_at_list(listing, listed, now_ms, timeout_ms, longest_ms)
        self.goes_on = False

    def _spare(self, blocks: list[tuple[Handed, Block]], now_ms: int, timeout_ms: int) -> None:
        """TM1, TM2."""
        overdue = [one for one in blocks if one[1].is_late(now_ms, timeout_ms)]
        if not overdue:
            return
        _, late = overdue[0]
        offset, then = late.base + late.marks.find(OPEN), _FAILS if self.is_refused else _GOES_ON
        log.warning(_STARVED, late.partition, offset, timeout_ms, then)
        self._has_verdict = True  # that says more than the word to who never acks
        if self.is_refused:
            self.is_refused = False
            for handed, block in overdue:
                if block.listing is not None:  # the others run out by themselves
                    for start, end in block.passed_over(block.serial, block.size):
                        self._expire(handed, block, start, end, timeout_ms)
            return
        self.starved = late.partition
        for _, block in blocks:
            block.begin_anew(now_ms)

    def _look_at_list(
        self,
        listing: Listing,
        blocks: list[tuple[Handed, Block]],
        now_ms: int,
        timeout_ms: int,
        longest_ms: int,
    ) -> None:
        handed, block = min(blocks, key=lambda one: one[1].serial)
        place = block.marks.find(OPEN)
        if ACKED in block.marks:
            # It came since they were collected: the time of the one before is not this one's.
            listing.goes_on = True
        own = block.extended.get(place)
        time_ms, until_ms = (timeout_ms, 0) if own is None else (own.time_ms, own.late_ms)
        overdue = listing.overdue(now_ms, time_ms, longest_ms, until_ms)
        if overdue is Overdue.LIST:
            for handed, block in blocks:
                handed.give_back(block)
        elif overdue is Overdue.RECORD and place >= 0:  # else it was acked just now
            if listing.has_gaps:
                handed.fail(block, place, place + 1, GIVEN_BACK, NOT_SEEN)  # LI4
            else:
                self._expire(handed, block, place, place + 1, time_ms)
            listing.is_stuck = (block.serial, place) > listing.reached
            # Others have their whole time, though this one asked for less.
            for handed, block in blocks if time_ms >= timeout_ms else ():
                for start, end in block.passed_over(*listing.reached):
                    self._expire(handed, block, start, end, timeout_ms)

    def _expire(self, handed: Handed, block: Block, start: int, end: int, timeout_ms: int) -> None:
        if not self._has_verdict:
            self._has_verdict = True
            log.warning(_NEVER_ACKS, handed.partition, block.base + start, timeout_ms)
        handed.fail(block, start, end, ACK_TIMEOUT, _late(timeout_ms))


def put_off(partitions: Iterable[Handed], time_ms: int) -> None:
    """So much time does not count, but for records that have a time of their own."""
    blocks = [block for handed in partitions for block in handed.blocks]
    for block in blocks:
        block.seen = [(count, at_ms + time_ms) for count, at_ms in block.seen]
    for listing in {block.listing for block in blocks if block.listing is not None}:
        listing.since_ms += time_ms


def promised_ms(partitions: Iterable[Handed], timeout_ms: int) -> int:
    """Until then at least one record has time: asked for, or of a list with one verdict."""
    until_ms = 0
    for handed in partitions:
        for block in handed.blocks:
            given = [allowance.late_ms for allowance in block.extended.values()]
            if block.listing is not None and not block.listing.is_stuck:
                given.append(block.listing.since_ms + timeout_ms)
            until_ms = max(until_ms, *given, 0)
    return until_ms


def _late(time_ms: int) -> str:
    return f"no verdict within {time_ms} ms"
