"""What a consumer does when its position jumps: raise once, unless it accepts gaps."""

import logging
from typing import NamedTuple

from ringlog.client.errors import OffsetOutOfRange
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")


class Lost(NamedTuple):
    """The offsets from `from_offset` up to `to_offset` (exclusive) that could not be read.

    Records in this range were deleted by retention or lost to disk damage.
    Records that compaction removed are not reported.
    """

    partition: TopicPartition
    """The topic and partition."""
    from_offset: int
    """The first offset that could not be read."""
    to_offset: int
    """The offset after the last one that could not be read."""


class BeyondEnd(NamedTuple):
    """Event for an `offset` beyond the log end. Reading resumes at `end`."""

    partition: TopicPartition
    offset: int
    end: int


class NotOnNewSite(BeyondEnd):
    """The consumer has followed a failover, and had read records that the new site lacks."""

    __slots__ = ()


def lost_text(lost: Lost) -> str:
    """Describe a range of lost records."""
    return (
        f"{lost.partition}: offsets {lost.from_offset} to {lost.to_offset} (exclusive) were "
        "deleted or lost before they were read"
    )


def raise_lost(lost: Lost) -> None:
    """Raise OffsetOutOfRange. This is the default `on_lost`."""
    raise OffsetOutOfRange(
        lost_text(lost), hint="reading again continues after them; to accept gaps, pass on_lost"
    )


def accept_gaps(lost: Lost) -> None:
    """Log a warning. This is the `on_lost` of ringlog's own readers that must keep running.

    With it, a position beyond the end is only logged too.
    """
    log.warning("%s", lost_text(lost))


def report_beyond_end(event: BeyondEnd, *, is_accepted: bool) -> None:
    """Raise OffsetOutOfRange for a position that was moved back to the end, or log a warning."""
    text = f"{event.partition}: offset {event.offset} is beyond the end of the log"
    if is_accepted or isinstance(event, NotOnNewSite):
        log.warning("%s; continuing at %d", text, event.end)
        return
    raise OffsetOutOfRange(
        f"{text}, which is {event.end}",
        hint="reading again continues at that end; if the topic was recreated or restored, seek "
        "to the first record that is new",
    )
