"""Pass the records whose values cannot be decoded to the failure policy, as bad data.

No handler sees them, so without this a wrong deserializer could dead-letter a whole topic. Beyond
the allowance they wait, and the records behind them are decoded.
"""

from collections.abc import Callable, Sequence
from functools import partial

from ringlog.client.errors import DeserializationFailed
from ringlog.client.group.dispatch.prefetching import READ_AHEAD_RECORDS
from ringlog.client.group.failure_reasons import overflow_of
from ringlog.client.group.failures import failure_log
from ringlog.client.group.failures.allowances import Kind
from ringlog.client.group.failures.causes import Cause
from ringlog.client.group.failures.failed_call import FailedCall, Source
from ringlog.client.group.member import GroupCore
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.operations import StateCondition


class InvalidValues:
    """For `deserialization_errors="dead-letter"`."""

    def __init__(self, core: GroupCore, changed: StateCondition) -> None:
        self._core = core
        self._changed = changed
        self._failures = core.failures

    def must_stop(self) -> bool:
        """Return True if so many records wait that decoding must pause. Call without the lock."""
        policy = self._failures.policy
        if policy.streak_records < READ_AHEAD_RECORDS:
            return False
        with self._changed:
            now_ms = monotonic_ms()
            self._core.collect(now_ms)  # a call may have succeeded since the last tick
            return policy.is_spent(Kind.BAD_DATA, now_ms)

    def fail(self, errors: Sequence[DeserializationFailed]) -> Callable[[], None]:
        """Fail records that have just been marked as in flight. Hold the lock."""
        calls = [
            FailedCall(
                [one.record],
                Source.DESERIALIZER,
                Cause.REJECTED,
                one.cause,
                overflow_of(one.cause),
                error=one.__cause__,
            )
            for one in errors
        ]
        now_ms = monotonic_ms()
        self._failures.apply(self._failures.judge(calls, now_ms), now_ms)
        return partial(failure_log.write, self._failures.log.take())
