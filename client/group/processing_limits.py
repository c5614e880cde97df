"""Handlers of `run` that do not end: what becomes of their records, and of what waits.

Owns the limits, and what a member says of itself then. A handler cannot be ended from outside, only
gone round. Must not know threads, loops or requests.

    a handler has been busy for             its record               later ones of its key
    less than `max_processing_ms`           has its time             wait
    more: it is late                        has its time             wait
    `max_attempts` times as long: lost      goes to the dead letters go on

Invariants:
    HG1 A record whose handler runs does not come again meanwhile, unless its partition changes
        hands: the next handler would hang in it, too.
    HG2 While all handlers are late or lost, their member keeps what they are busy with, and others
        get the rest. It takes its share again when one has ended.
    HG3 Without dead letters nothing is lost: what took too long comes again, behind its handler.
"""

from typing import NamedTuple

from ringlog.client.protocol.groups import ACK_TIMEOUT, REJECT, GroupSettings, Hanging, PartitionSet
from ringlog.client.record import Record

MAX_PROCESSING_MS = 300_000
MAX_ATTEMPTS = 4
"""Until the coordinator says what is in force."""

HINT = (
    "see what they wait for, and start that process again; "
    "other members get what none of its handlers has"
)


class Limits(NamedTuple):
    """See the module's table."""

    late_ms: int
    lost_ms: int
    kind: int
    """Of the verdict on what is lost."""

    def is_lost(self, since_ms: int, now_ms: int) -> bool:
        """Whether the record of a call that began at `since_ms` is dead-lettered by now."""
        return self.kind == REJECT and now_ms >= since_ms + self.lost_ms


def limits_of(settings: GroupSettings) -> Limits:
    """Those that a group's settings make."""
    late_ms = settings.max_processing_ms or MAX_PROCESSING_MS
    kind = ACK_TIMEOUT if settings.dead_letter_topic == "" else REJECT
    return Limits(late_ms, late_ms * (settings.max_attempts or MAX_ATTEMPTS), kind)


def hanging(first: Record, keeps: list[PartitionSet], late_ms: int) -> Hanging:
    """What a member says when all its handlers are late; `first`: what has taken longest."""
    return Hanging(
        f"every handler of run() has been busy for more than {late_ms} ms, the first with "
        f"{first.topic}-{first.partition} at offset {first.offset}",
        HINT,
        keeps,
    )
