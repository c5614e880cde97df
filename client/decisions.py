"""The exceptions with which a handler decides what becomes of its record."""

import math
import operator
from collections.abc import Mapping

from ringlog.client.runtime.config import check_number

MAX_DELAY_MS = 7 * 86_400_000
"""The longest delay that `nack` accepts, and the longest time that `extend` accepts."""


class RetryLater(Exception):
    """Raise this in a handler of `run` or `ringlog worker` to retry the record.

    It uses up one attempt, so at the last one the record is dead-lettered.
    """

    def __init__(self, reason: str = "", *, delay_ms: float | None = None) -> None:
        """`delay_ms` is at most 7 days. None uses the group's backoff."""
        if not isinstance(reason, str):
            raise TypeError("the reason must be a string; give a delay as RetryLater(delay_ms=...)")
        super().__init__(reason)
        if isinstance(delay_ms, float) and math.isfinite(delay_ms):
            delay_ms = math.ceil(delay_ms)  # as computed with jitter, or from Retry-After
        self.delay_ms: int | None = None
        if delay_ms is not None:
            self.delay_ms = check_number("delay_ms", delay_ms, 0, MAX_DELAY_MS)


class RejectRecord(Exception):
    """Raise this in a handler of `run` or `ringlog worker` to dead-letter the record at once.

    Its message becomes the dead letter's reason.
    """


class Undecodable(RejectRecord):
    """ringlog's own rejection of a value that the handler cannot take. It can fail a job."""


class Uncommitted(RejectRecord):
    """ringlog's own rejection of a record whose Flask handler has left writes uncommitted."""


class BadRecords(Exception):
    """Raise this in a handler of `run_batches` or `ringlog worker --batch` to name bad records.

    That saves splitting the batch. Each named record fails as if a handler of `run` had raised its
    reason. A text means bad data. The others count as not processed,
    and are passed to the handler again.
    """

    def __init__(self, reasons: Mapping[int, str | Exception]) -> None:
        """`reasons` has a text or an exception for the index of each bad record in the batch."""
        example = "for example BadRecords({3: RejectRecord('no such account')})"
        if not hasattr(reasons, "items") or not reasons:
            raise TypeError(f"BadRecords needs a reason for at least one index, {example}")
        self.reasons = {operator.index(index): reason for index, reason in reasons.items()}
        if min(self.reasons) < 0:
            raise ValueError(f"BadRecords needs indexes from 0, {example}")
        if not all(isinstance(reason, str | Exception) for reason in reasons.values()):
            raise TypeError(f"a reason must be a string or an exception, {example}")
        super().__init__(self.reasons)


def decision_in(error: object) -> RetryLater | RejectRecord | None:
    """Return the decision that an exception stands for, also if a `TaskGroup` has wrapped it."""
    if isinstance(error, BaseExceptionGroup):
        found = [decision_in(one) for one in error.exceptions]
        if None in found:
            return None
        return next((one for one in found if isinstance(one, RejectRecord)), found[0])
    return error if isinstance(error, RetryLater | RejectRecord) else None
