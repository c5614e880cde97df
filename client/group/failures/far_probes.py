"""Let healthy keys pass a run of bad records that is too long for the ordinary probes.

A paused consumer chooses its ordinary probes among the first records that it reads ahead. If there
are more, *far* probes take turns with them. A far probe is the oldest record of a key that has
none among those first records, so it changes no key's order.

The success of a far probe starts the next probe at once, but ends no pause. That would put the
records that have failed at fault, although their own dependency may be down only for a moment.

A turn has one far probe, so that the end of an outage is noticed by the very next call. Only if
that ordinary probe still fails does a success earn a long turn. A failure ends a turn.

In `shared` mode, only a member that is alone makes far probes. If it leased the whole bad run, the
ordinary probes of the others would succeed, and put their failed records at fault. And if only this
member is broken, it would keep thousands of records from healthy ones.

The caller holds the consumer's lock.
"""

from collections.abc import Callable

from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.failures.causes import RATE_LIMIT_STATUSES
from ringlog.client.group.failures.failed_call import FailedCall
from ringlog.client.group.failures.policy import FailurePolicy
from ringlog.client.record import Record

NEAR_RECORDS = 2_000
"""How far a paused consumer reads ahead, to find other keys than those that have failed."""
NEAR_BYTES = 2 << 20
"""It stops earlier at this stored size, because deserialized records can be many times larger."""
FAR_REACH = 5
"""Both limits are this many times larger for a turn of far probes."""
FIRST_TURN_MS = 5_000
"""A shorter pause does not pay for the longer read-ahead."""
LONG_TURN = 1_000


class FarProbes:
    """The read-ahead and the far probes of one pause."""

    def __init__(self, policy: FailurePolicy) -> None:
        self.near_records: int | None = None
        """The reach of the ordinary probes, or None while their read-ahead has never been full."""
        self.latest: Record | None = None
        self._policy = policy
        self._left = 0
        """How many far probes may start before the next ordinary one."""
        self._next_turn = 1
        self._candidates: list[Record] = []
        """The next far probes, last first. Finding them takes a pass over the whole queue."""
        self._running: list[Record] = []

    @property
    def reach(self) -> int:
        """The number of records among which the next far probe is chosen, or 0 if none is due."""
        return FAR_REACH * NEAR_RECORDS if self._left else 0

    def wanted_records(self, prefetched: PrefetchQueue, leases: int | None) -> int:
        """Return how many records to keep queued, and note when that is first reached.

        In `shared` mode, `leases` is how many records the ordinary probes get.
        """
        factor = FAR_REACH if self._left else 1
        most_bytes = min(factor * NEAR_BYTES, prefetched.max_deferred_bytes)
        wanted = 1 if prefetched.estimated_bytes >= most_bytes else factor * NEAR_RECORDS
        if self.near_records is None and len(prefetched) >= min(wanted, leases or wanted):
            self.near_records = len(prefetched)
        return wanted

    def take(self, prefetched: PrefetchQueue, *, in_sequence: bool) -> Record | None:
        """Remove the next far probe from the queue. Return None if an ordinary one is due."""
        if not self._left:
            return None
        # A candidate is gone if its partition's records were taken back, and so may others be.
        if not (self._candidates and prefetched.remove(self._candidates[-1])):
            self._candidates = self._find_candidates(prefetched, in_sequence=in_sequence)
            if not self._candidates:
                return None
            prefetched.remove(self._candidates[-1])
        self._left -= 1
        self.latest = self._candidates.pop()
        self._running.append(self.latest)
        return self.latest

    def _find_candidates(self, prefetched: PrefetchQueue, *, in_sequence: bool) -> list[Record]:
        """The newest come last, and so are tried first. They are furthest from the bad run."""
        near_keys = len(prefetched.idle_keys(in_sequence=in_sequence, most=self.near_records))
        heads = [queue[0] for queue in prefetched.idle_keys(in_sequence=in_sequence)[near_keys:]]
        untried = list(filter(self._policy.is_untried, heads))
        if untried or not heads:
            return untried
        return [min(heads, key=self._policy.last_failure_ms)]  # its host may be back

    def on_ordinary_probe(self, now_ms: int) -> None:
        """Give far probes the next turn, so that the queue is filled while it is awaited."""
        self._candidates = []
        is_long = now_ms >= self._policy.pause.since_ms + FIRST_TURN_MS
        if is_long and self.near_records is not None and not self._policy.is_repeating:
            self._left = self._next_turn

    def on_failure(self, call: FailedCall) -> None:
        """Note any failed call."""
        record = call.records[0]
        is_far = any(one is record for one in self._running)
        # Under a rate limit, far probes would use up the allowance that ends the pause.
        if is_far or call.response.status in RATE_LIMIT_STATUSES:
            self._running = [one for one in self._running if one is not record]
            self._candidates = []
            self._left = 0
            self._next_turn = 1

    def collect_acks(self, is_open: Callable[[Record], bool]) -> bool:
        """Return True if a far probe has succeeded since the last call."""
        if all(map(is_open, self._running)):
            return False
        self._running = list(filter(is_open, self._running))
        self._next_turn = LONG_TURN
        return True
