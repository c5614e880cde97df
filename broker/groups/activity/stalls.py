"""For how long each partition of a group has waited for its oldest unfinished record.

The coordinator keeps this time, so that a single description can show a stall. It takes a sample
every few seconds and at each description, so a stall is understated by those seconds at most.
"""

from typing import NamedTuple

from ringlog.broker.groups.lag import SAMPLE_MS
from ringlog.broker.groups.log_ends import LogEndTracker
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.group import Group


class _Wait(NamedTuple):
    committed: int
    owner: str
    since_ms: int


class StallClocks:
    """A clock for each partition that has records to process. Nothing here is persisted."""

    def __init__(self, group: Group, ends: LogEndTracker) -> None:
        self._group = group
        self._ends = ends
        self._waits: dict[PartitionKey, _Wait] = {}
        self._finished: dict[PartitionKey, int] = {}
        """The number of finished offsets at the last sample."""
        self._was_held_up = False
        self.in_slow_calls: dict[str, tuple[PartitionKey, ...]] = {}
        """By member, the partitions that had a record in a slow call at its last heartbeat."""
        self.due_ms = 0
        """When to take the next sample."""

    def waited_ms(self, key: PartitionKey, now_ms: int) -> int:
        """Return the time on a partition's clock. Take a sample first."""
        wait = self._waits.get(key)
        return 0 if wait is None else now_ms - wait.since_ms

    def sample(self, now_ms: int, *, is_held_up: bool, is_rate_limited: bool) -> None:
        """Restart the clocks of the partitions that have moved, or have a reason not to.

        `is_held_up` says whether the group's health is not `ok`. When that ends, each partition
        gets its whole time again.
        """
        self.due_ms = now_ms + SAMPLE_MS
        before = {} if self._was_held_up and not is_held_up else self._waits
        self._was_held_up = is_held_up
        self._waits = {}
        working = self._working_owners()
        owners = self._group.membership.owners
        running = {key for keys in self.in_slow_calls.values() for key in keys}
        for key, ledger in self._group.ledgers.items():
            ends = self._ends.known(key)
            if ends is None or max(ends.log_start, ledger.committed) >= ends.high_watermark:
                continue
            owner = owners.get(key, "")
            # A partition in which a later record is finished has had its turn and its permit.
            waits_for_permit = is_rate_limited and not ledger.settled
            waits_for_turn = owner in working and not ledger.unsettled_ranges
            is_queued = (waits_for_permit or waits_for_turn) and key not in running
            wait = before.get(key)
            is_same = wait is not None and (wait.committed, wait.owner) == (ledger.committed, owner)
            if wait is None or not is_same or is_queued:
                wait = _Wait(ledger.committed, owner, now_ms)
            self._waits[key] = wait

    def _working_owners(self) -> set[str]:
        """Return the owners that have finished a record since the last sample.

        In shared mode, the empty string owns all partitions.
        """
        before = self._finished
        self._finished = {
            key: ledger.committed + ledger.settled.record_count
            for key, ledger in self._group.ledgers.items()
            if ledger.has_offset
        }
        owners = self._group.membership.owners
        return {
            owners.get(key, "")
            for key, finished in self._finished.items()
            if finished > before.get(key, finished)
        }
