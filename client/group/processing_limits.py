"""Time limits for the handlers of `run`.

A handler cannot be stopped from outside, so the consumer can only work around one that hangs.

    handler has run for             state     its record      later records with its key
    less than `max_processing_ms`   normal    in flight       wait
    longer                          late      in flight       wait
    `max_attempts` times as long    lost      dead-lettered   continue

- A record is not redelivered while its handler runs, unless the partition changes owner, because
  the next handler would hang on it too.
- While all handlers are late or lost, the member keeps the partitions that they are working on and
  other members get the rest. It takes its share again when a handler returns.
- With dead letters disabled, no record is dropped. It is redelivered once its handler returns.
"""

from typing import NamedTuple

from ringlog.client.protocol.groups import ACK_TIMEOUT, REJECT, GroupSettings, Hanging, PartitionSet
from ringlog.client.record import Record

MAX_PROCESSING_MS = 300_000
MAX_ATTEMPTS = 4
"""The defaults that apply until the coordinator sends the group's settings."""

HINT = (
    "find out what the handlers are waiting for and restart the process; other members "
    "take over the work that these handlers have not started"
)


class ProcessingLimits(NamedTuple):
    """The running times after which a handler is late, and after which its record fails."""

    late_ms: int
    lost_ms: int
    kind: int
    """The kind of failure to report after `lost_ms`: REJECT, or ACK_TIMEOUT without dead letters.
    """

    def is_lost(self, since_ms: int, now_ms: int) -> bool:
        """Return True if a call started at `since_ms` has run long enough to dead-letter."""
        return self.kind == REJECT and now_ms >= since_ms + self.lost_ms


def limits_of(settings: GroupSettings) -> ProcessingLimits:
    """Derive the limits from a group's settings."""
    late_ms = settings.max_processing_ms or MAX_PROCESSING_MS
    kind = ACK_TIMEOUT if settings.dead_letter_topic == "" else REJECT
    return ProcessingLimits(late_ms, late_ms * (settings.max_attempts or MAX_ATTEMPTS), kind)


def hanging(first: Record, keeps: list[PartitionSet], late_ms: int) -> Hanging:
    """Build the report that all handlers are late. `first` is the longest-running record."""
    return Hanging(
        f"every handler of run() has been busy for more than {late_ms} ms, the longest "
        f"with {first.topic}-{first.partition} at offset {first.offset}",
        HINT,
        keeps,
    )
