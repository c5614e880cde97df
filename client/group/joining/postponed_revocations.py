"""Keep a partition that must move in use while slow calls keep it from moving.

A partition moves only when its running calls have ended. If it started no other call meanwhile, one
slow call would idle it for minutes, although both its old and its new owner have free handlers. So
its revocation is *postponed* until the calls that were running at that moment have ended, or have
outlasted `max_processing_ms`. It then takes its usual course, and the later calls drain.

The coordinator says which revocations may be postponed. Those of a pause or a reset may not,
because their point is that no further call starts. The caller holds the consumer's lock.
"""

from ringlog.client.fetch.prefetch import PrefetchQueue, RunningRecord
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.group.joining.membership import Key, Member

NOTICE_MS = 1_000
"""The time that `on_revoke` gets if the calls have used up all of the partition's time."""


class PostponedRevocations:
    """The postponed revocations of one member."""

    def __init__(self, member: Member, prefetched: PrefetchQueue) -> None:
        self.calls: dict[AssignedPartition, list[RunningRecord]] = {}
        """The calls for which each partition's revocation waits."""
        self._member = member
        self._prefetched = prefetched

    def postpone(self, assigned: AssignedPartition, now_ms: int, limit_ms: int) -> bool:
        """Postpone a new revocation if that helps, and say so. A call may take `limit_ms`."""
        calls = self._calls_in(assigned)
        if not (self._may_wait(assigned) and self._has_running(calls, now_ms - limit_ms)):
            return False
        self.calls[assigned] = calls
        return True

    def take_due(self, now_ms: int, limit_ms: int) -> list[AssignedPartition]:
        """Remove and return the partitions whose revocations must now begin."""
        due = [
            assigned
            for assigned, calls in self.calls.items()
            if not (self._may_wait(assigned) and self._has_running(calls, now_ms - limit_ms))
        ]
        for assigned in due:
            del self.calls[assigned]
        return due

    def take(self, key: Key) -> list[AssignedPartition]:
        """Remove and return the partition with this key, if its revocation is postponed."""
        found = [assigned for assigned in self.calls if assigned.key == key]
        for assigned in found:
            del self.calls[assigned]
        return found

    def counts_from_ms(self, assigned: AssignedPartition, now_ms: int, limit_ms: int) -> int:
        """Return the time from which a postponed partition has `limit_ms` left to finish."""
        last_ms = max((call.since_ms for call in self._calls_in(assigned)), default=now_ms)
        return min(now_ms, max(last_ms, now_ms - limit_ms + NOTICE_MS))

    def _may_wait(self, assigned: AssignedPartition) -> bool:
        member = self._member
        can_go_on = member.handlers > 1 and not member.is_in_sequence and member.hanging is None
        is_wanted = assigned.partition.topic in member.topics and not member.is_gone
        return can_go_on and is_wanted and assigned.key in member.moving

    def _calls_in(self, assigned: AssignedPartition) -> list[RunningRecord]:
        return [
            call
            for call in self._prefetched.in_progress
            if (call.record.topic, call.record.partition) == assigned.partition
        ]

    def _has_running(self, calls: list[RunningRecord], late_before_ms: int) -> bool:
        is_running = self._prefetched.is_running
        return any(is_running(call) and call.since_ms > late_before_ms for call in calls)
