"""What the log hears of deliveries that failed.

Owns the counts, and when they are told. Must not know batches, or the clock.

Invariants:
    FLG1 However many fail, the log hears of each topic and kind of error once a minute.
    FLG2 The numbers add up: each record is in one line, within a minute or when its producer ends.
         For a program that looks at no delivery these lines are all there is.
"""

import logging
from dataclasses import dataclass

from ringlog.client.errors import RinglogError
from ringlog.client.pace import EVERY_MS

log = logging.getLogger("ringlog.client")


@dataclass(slots=True)
class _Untold:
    due_ms: int
    records: int = 0
    last: str = ""
    """Not the error itself: once it is raised it holds frames, and with them the producer."""


class FailureLog:
    """One per producer, on its IO thread. Times are of the monotonic clock."""

    def __init__(self) -> None:
        self._untold: dict[tuple[str, type[RinglogError]], _Untold] = {}
        """In the order in which they are due."""

    def note(
        self, topic: str, partition: int, records: int, error: RinglogError, now_ms: int
    ) -> None:
        """So many have failed."""
        untold = self._untold.get((topic, type(error)))
        if untold is None:
            self._untold[topic, type(error)] = _Untold(now_ms + EVERY_MS)
            text = "%d record(s) to %s-%d (any more are summed up within a minute): %s"
            log.warning(text, records, topic, partition, error)
        else:
            untold.records += records
            untold.last = str(error)

    def tell_due(self, now_ms: int) -> int | None:
        """Tell what has waited its minute; returns when to call again, None: after a `note`."""
        while self._untold:
            key, untold = next(iter(self._untold.items()))
            if untold.due_ms > now_ms:
                return untold.due_ms
            del self._untold[key]
            if untold.records:
                self._untold[key] = _Untold(now_ms + EVERY_MS)
                _tell(key[0], untold)
        return None

    def tell_all(self) -> None:
        """The producer ends."""
        left, self._untold = self._untold, {}
        for (topic, _), untold in left.items():
            if untold.records:
                _tell(topic, untold)


def _tell(topic: str, untold: _Untold) -> None:
    log.warning("%d more record(s) to %s, the last of them: %s", untold.records, topic, untold.last)
