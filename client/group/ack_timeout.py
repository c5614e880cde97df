"""Fail in-flight records that are not acknowledged within the ack timeout.

An application is *starved* when it waits for more records before it acknowledges, while
poison-record isolation withholds more records until it has acknowledged. This deadlock is handled
specially:

- No record times out while the application is starved, or within one ack timeout afterwards.
  Instead, all timeouts restart and the member asks the coordinator to end isolation.
- If the coordinator refuses, the next overdue record fails together with the rest of its poll
  batch. Otherwise each record would stall the group for two more timeouts.
"""

import logging
from collections.abc import Iterable, Sequence

from ringlog.client.group.in_flight_blocks import ACKED, NOT_SEEN, OPEN, Block, Handed
from ringlog.client.group.poll_timeout import Listing, Overdue
from ringlog.client.protocol.groups import ACK_TIMEOUT, GIVEN_BACK
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

_NEVER_ACKS = (
    "%s: record %d was not acknowledged within %d ms, and this consumer has "
    "acknowledged nothing so far: call ack(record) for each record, or set "
    "ack_policy='after'; if you collect records over several polls, acknowledge them "
    "sooner or raise ack_timeout_ms"
)
_STARVED = (
    "%s: record %d was not acknowledged within %d ms, and after a consumer crash no "
    "more records are delivered until it is. %s; a program that collects records "
    "should also acknowledge them when poll() returns nothing"
)
_GOES_ON = "Asking the group to stop searching for a poison record"
_FAILS = "The record fails because the group has had too many crashes without progress"


class Timing:
    """The ack timeout state of one consumer. Guarded by the consumer's lock."""

    def __init__(self) -> None:
        self.heard_ms = 0
        """The time at which an acknowledgement from the application was last noticed."""
        self.goes_on = False
        """Whether an acknowledgement arrived too late, which shows that the slow work has finished.
        """
        self.is_isolating = False
        """Whether isolation is withholding records until those in flight are acknowledged."""
        self.starved: TopicPartition | None = None
        """The partition for which the end of isolation is requested, until the response arrives."""
        self.is_refused = False
        """Whether the coordinator refused to end isolation."""
        self._spares_until_ms = 0
        """A record that times out before this time was in flight while the application starved."""
        self._is_heard = self._has_verdict = False

    def hear(self) -> None:
        """Note that the application has acknowledged a record."""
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
        """Fail the records whose time has run out.

        Args:
            busy: The partitions that have records in flight.
            now_ms: The current time.
            timeout_ms: The ack timeout. It starts when the application receives the record or, in a
                poll batch, when the previous record is acknowledged.
            longest_ms: The time allowed for the rest of a poll batch after one record times out.
            is_asked: Whether the application is waiting for more records.
        """
        blocks = [(handed, block) for handed in busy for block in handed.blocks]
        is_starved = self.is_isolating and is_asked
        if is_starved and self.starved is None:
            self._spares_until_ms = now_ms + timeout_ms
        # This also applies after isolation has ended, for example at another member's request,
        # because the wait has already used up the timeout.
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
        """Restart the timeouts of a starved application, unless the coordinator has refused."""
        overdue = [one for one in blocks if one[1].is_late(now_ms, timeout_ms)]
        if not overdue:
            return
        _, late = overdue[0]
        offset, then = late.base + late.marks.find(OPEN), _FAILS if self.is_refused else _GOES_ON
        log.warning(_STARVED, late.partition, offset, timeout_ms, then)
        self._has_verdict = True  # suppress the less specific "never acks" warning
        if self.is_refused:
            self.is_refused = False
            for handed, block in overdue:
                if block.listing is not None:  # records outside a poll batch expire anyway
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
            # An ack arrived after the acks were collected. Do not charge the next record with the
            # time that the previous one took.
            listing.goes_on = True
        own = block.extended.get(place)
        time_ms, until_ms = (timeout_ms, 0) if own is None else (own.time_ms, own.late_ms)
        overdue = listing.overdue(now_ms, time_ms, longest_ms, until_ms)
        if overdue is Overdue.LIST:
            for handed, block in blocks:
                handed.give_back(block)
        elif overdue is Overdue.RECORD and place >= 0:  # negative if just acked
            if listing.has_gaps:
                # The application may be busy with a taken-back record, so count no attempt.
                handed.fail(block, place, place + 1, GIVEN_BACK, NOT_SEEN)
            else:
                self._expire(handed, block, place, place + 1, time_ms)
            listing.is_stuck = (block.serial, place) > listing.reached
            # Skipped records get the full timeout even if `extend` gave this one less.
            for handed, block in blocks if time_ms >= timeout_ms else ():
                for start, end in block.passed_over(*listing.reached):
                    self._expire(handed, block, start, end, timeout_ms)

    def _expire(self, handed: Handed, block: Block, start: int, end: int, timeout_ms: int) -> None:
        if not self._has_verdict:
            self._has_verdict = True
            log.warning(_NEVER_ACKS, handed.partition, block.base + start, timeout_ms)
        handed.fail(block, start, end, ACK_TIMEOUT, _late(timeout_ms))


def put_off(partitions: Iterable[Handed], time_ms: int) -> None:
    """Postpone all ack timeouts by `time_ms`, except deadlines set for individual records."""
    blocks = [block for handed in partitions for block in handed.blocks]
    for block in blocks:
        block.seen = [(count, at_ms + time_ms) for count, at_ms in block.seen]
    for listing in {block.listing for block in blocks if block.listing is not None}:
        listing.since_ms += time_ms


def promised_ms(partitions: Iterable[Handed], timeout_ms: int) -> int:
    """Return the latest deadline set by `extend` or by a poll batch, or 0 if there is none."""
    until_ms = 0
    for handed in partitions:
        for block in handed.blocks:
            given = [allowance.late_ms for allowance in block.extended.values()]
            if block.listing is not None and not block.listing.is_stuck:
                given.append(block.listing.since_ms + timeout_ms)
            until_ms = max(until_ms, *given, 0)
    return until_ms


def _late(time_ms: int) -> str:
    return f"not acknowledged within {time_ms} ms"
