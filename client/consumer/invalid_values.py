"""Tell the failure policy of the records that become dead letters because they cannot be decoded.

No handler sees them, so without this a wrong deserializer could dead-letter a whole topic. At the
policy's ceiling the consumer pauses, and the next such record is tried again every second.
"""

from ringlog.client.errors import DeserializationFailed
from ringlog.client.group.failures import dead_letter_log
from ringlog.client.group.failures.causes import Cause
from ringlog.client.group.failures.failed_call import FailedCall, Source
from ringlog.client.group.member import GroupCore
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.operations import StateCondition


class InvalidValues:
    """For `deserialization_errors="dead-letter"`. Call it without the consumer's lock."""

    def __init__(self, core: GroupCore, changed: StateCondition) -> None:
        self._core = core
        self._changed = changed
        self._failures = core.failures

    def must_wait(self, error: DeserializationFailed, uncounted: int) -> bool:
        """Return True if the record may not become a dead letter yet.

        `uncounted` is the number of invalid records before it in the same take.
        """
        policy = self._failures.policy
        with self._changed:
            if policy.has_room_for_invalid(uncounted):
                return False
            now_ms = monotonic_ms()
            self._core.collect(now_ms)  # a call may have succeeded since the last tick
            if policy.has_room_for_invalid(uncounted):
                return False
            if policy.is_at_ceiling and not self._failures.is_paused:
                call = FailedCall([error.record], Source.DESERIALIZER, Cause.BAD_DATA, error.cause)
                self._failures.judge([call], now_ms)  # which starts the pause
                self._core.in_flight.request_step()
        return True

    def log(self, error: DeserializationFailed) -> None:
        """Log a record that is about to become a dead letter."""
        dead_letters = self._failures.dead_letters
        with self._changed:
            settings = self._core.member.group_settings
            dead_letters.note_invalid(error.record, error.cause, error.__cause__, settings)
            entries = dead_letters.take()
        dead_letter_log.write(entries)

    def count(self, count: int, reason: str, *, has_valid: bool) -> None:
        """Count the dead letters of a take, which `has_valid` if another of its values decoded."""
        with self._changed:
            self._failures.policy.on_invalid_values(count, reason, has_valid=has_valid)
