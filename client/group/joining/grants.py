"""Follow each partition of a member from its grant to its release.

- A partition is read from the group's committed offset. If there is none, an initial offset is
  stored before any record is delivered.
- A revoked partition is released once its in-flight records are acknowledged and stored and the
  application has been notified, or after `max_processing_ms` at most. Its prefetched records are
  taken back at once. With `ack_policy="commit"`, it waits for no ack after an `on_revoke`.
- A revocation may begin late. See `postponed_revocations`.

The caller holds the consumer's lock.
"""

from functools import partial
from typing import Protocol

from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.assigned_partition import AssignedPartition, not_assigned_error
from ringlog.client.group.changed_partitions import ChangedPartitions
from ringlog.client.group.failures.policy import FailurePolicy
from ringlog.client.group.joining.initial_offsets import resolve_start
from ringlog.client.group.joining.membership import Key, Member
from ringlog.client.group.joining.postponed_revocations import PostponedRevocations
from ringlog.client.group.joining.rebalance_listener import Notice
from ringlog.client.protocol.groups import Grant, LedgerView
from ringlog.client.protocol.messages import EARLIEST
from ringlog.storage.types import TopicPartition

REVOKE_TIMEOUT_MS = 10_000
"""How long a revoked partition with no unfinished records waits for `on_revoke` to be called."""

_LONG_AGO_MS = -(2**62)


class Owner(Protocol):
    """The part of `GroupCore` that the grants use."""

    changes: ChangedPartitions
    in_flight: InFlightRecords
    member: Member
    partitions: dict[TopicPartition, AssignedPartition]
    prefetched: PrefetchQueue

    @property
    def max_processing_ms(self) -> int:
        """The time limit for a handler."""

    def notify(self, notice: Notice) -> None:
        """Queue an event for the application."""


class Grants:
    """Adds and removes the assigned partitions of one member."""

    def __init__(
        self, core: Owner, policy: FailurePolicy, fetcher: Fetcher, ranges: Fetcher, reset_ms: int
    ) -> None:
        """The last three arguments are those of `GroupCore`."""
        self.partition_counts: dict[bytes, int] = {}
        """Partition counts by topic UUID, as of the subscription.

        Partitions added later, and recreated topics, are read from their beginning.
        """
        self.uncommitted: set[TopicPartition] = set()
        """The partitions that were lost with unfinished records since the last `commit`.

        The step, `PollLiveness` and a thread that commits add to it. That thread also empties it.
        """
        self._core = core
        self._member = core.member
        self._partitions = core.partitions
        self._policy = policy
        self._fetcher = fetcher
        self._ranges = ranges
        self._reset_ms = reset_ms
        self._postponed = PostponedRevocations(core.member, core.prefetched)
        self._lost_reasons: dict[TopicPartition, str] = {}
        """The reason why each previously assigned partition was lost."""
        self._topic_of: dict[bytes, str] = {}

    @property
    def has_postponed(self) -> bool:
        """Whether any revocation is postponed."""
        return bool(self._postponed.calls)

    def assigned_partition(self, partition: TopicPartition) -> AssignedPartition:
        """Return the state of an assigned partition.

        Raises:
            FencedMember: The partition is no longer assigned to this member.
            InvalidArgument: The partition was never assigned to this member.
        """
        if (assigned := self._partitions.get(partition)) is None:
            raise not_assigned_error(
                partition, self._lost_reasons.get(partition), self._member.group_id
            )
        return assigned

    def was_taken(self, partition: TopicPartition) -> bool:
        """Return True if the member has lost this partition, and not been given it again."""
        return partition in self._lost_reasons

    def take_uncommitted(self) -> set[TopicPartition]:
        """Return the partitions that were lost with unfinished records since the last call."""
        uncommitted = self.uncommitted
        self.uncommitted = set()
        return uncommitted

    def on_granted(self, grant: Grant, now_ms: int) -> None:
        """Start to read a partition, and end any earlier grant of it."""
        self._revoke_postponed(self._postponed.take(Key(grant.topic_uuid, grant.partition)), now_ms)
        partition = TopicPartition(grant.topic, grant.partition)
        if (before := self._partitions.get(partition)) is not None:
            # Either the topic was deleted and recreated, or the group's offsets were reset.
            before.expect_reset()
            self._drop(
                before, "the partition was assigned again after an offset reset or topic recreation"
            )
            if before.key.topic_uuid != grant.topic_uuid:
                self._member.release([before.key])
        self._lost_reasons.pop(partition, None)
        self._topic_of[grant.topic_uuid] = grant.topic
        assigned = self._partitions[partition] = AssignedPartition(
            grant,
            self._core.in_flight.add_partition(partition, grant.topic_uuid),
            self._core.in_flight,
            lambda: self._member.group_settings,
        )
        assigned.redeliveries.scheduled.is_waiting = partial(self._policy.is_waiting, partition)
        self._core.changes.touch(partition)
        assert grant.ledger is not None, "a new grant includes the group's progress"
        assigned.apply_ledger(grant.ledger, now_ms)
        assigned.deliveries.previous_grants.resets.note_granted(assigned.committed)
        fetch_state = self._fetcher.add(partition, grant.topic_uuid)
        assigned.start_fetching(fetch_state)
        if assigned.is_initialized:
            fetch_state.start_at(assigned.next_offset(assigned.committed))
            self._on_initialized(assigned)
        else:
            is_new = grant.partition >= self.partition_counts.get(grant.topic_uuid, 0)
            resolve_start(fetch_state, grant, EARLIEST if is_new else self._reset_ms)

    def on_ledger(self, assigned: AssignedPartition, ledger: LedgerView, now_ms: int) -> None:
        """Apply a starting offset that was stored by this member or by another."""
        if self._partitions.get(assigned.partition) is not assigned or assigned.fetch_state is None:
            return
        is_first = not assigned.is_initialized
        assigned.apply_ledger(ledger, now_ms)
        if assigned.is_initialized and is_first:
            first = assigned.next_offset(assigned.committed)
            if first != assigned.fetch_state.position and not assigned.is_seeking:
                self._fetcher.rewind(assigned.fetch_state, first)
            self._on_initialized(assigned)

    def _on_initialized(self, assigned: AssignedPartition) -> None:
        if self._member.is_shared:
            self._fetcher.remove(assigned.partition)
            assigned.stop_fetching()
        if not assigned.is_revoked:
            self._core.notify(Notice([assigned.partition], []))

    def on_revoked(self, key: Key, now_ms: int) -> None:
        """Begin to give up a partition, now or when its slow calls have ended."""
        assigned = self._partitions.get(
            TopicPartition(self._topic_of[key.topic_uuid], key.partition)
        )
        if assigned is None or assigned.key != key:
            return
        if assigned.is_revoked or not self._postponed.postpone(
            assigned, now_ms, self._core.max_processing_ms
        ):
            self._revoke(assigned, now_ms)

    def review_postponed(self, now_ms: int) -> None:
        """Begin the postponed revocations whose calls have ended, before another call starts."""
        if self._postponed.calls:
            self._revoke_postponed(
                self._postponed.take_due(now_ms, self._core.max_processing_ms), now_ms
            )

    def _revoke_postponed(self, partitions: list[AssignedPartition], now_ms: int) -> None:
        for assigned in partitions:
            since_ms = self._postponed.counts_from_ms(
                assigned, now_ms, self._core.max_processing_ms
            )
            self._revoke(assigned, now_ms, since_ms)
            assigned.suspend()  # a worker may be here, and only a step would close the gates
            self._core.in_flight.request_step()

    def _revoke(
        self, assigned: AssignedPartition, now_ms: int, since_ms: int | None = None
    ) -> None:
        self._core.changes.touch(assigned.partition)
        assigned.on_revoked(now_ms, since_ms=since_ms)
        self._core.notify(Notice([], [assigned]))

    def on_late(self, assigned: AssignedPartition) -> None:
        """Handle refused acknowledgements. Outside `shared` mode, the partition has been lost."""
        if assigned.outbox.has_unstored_acks:
            self.uncommitted.add(assigned.partition)
        if not self._member.is_shared and self._partitions.get(assigned.partition) is assigned:
            # After a reset, this refusal can arrive before the new grant does. The partition is
            # then dropped first, so `on_granted` would not see the reset, and the application's
            # next commit of an old offset would undo it.
            assigned.expect_reset()
            self._postponed.take(assigned.key)
            self._revoke(assigned, _LONG_AGO_MS)

    def on_all_lost(self, why: str) -> None:
        """Drop all partitions, because the session has ended."""
        lost = list(self._partitions.values())
        for assigned in lost:
            assigned.on_session_lost()
            self._drop(assigned, why)
        if lost:
            self._core.notify(Notice([], lost))

    def _drop(self, assigned: AssignedPartition, why: str) -> None:
        del self._partitions[assigned.partition]
        self._postponed.take(assigned.key)
        self._core.changes.partitions.pop(assigned.partition, None)
        self._lost_reasons[assigned.partition] = why
        if assigned.is_in_use or assigned.outbox.has_unstored_acks:
            self.uncommitted.add(assigned.partition)
        assigned.end(self._ranges, why)
        self._core.in_flight.drop(assigned.partition)
        self._policy.forget(assigned.partition)
        self._fetcher.remove(assigned.partition)

    def release_ms(self, assigned: AssignedPartition) -> int:
        """Return when a revoked partition is released even though it is not finished.

        The coordinator allows one session more, and then treats the member as crashed.
        """
        return min(
            assigned.revoked_ms + self._core.max_processing_ms, assigned.busy_ms + REVOKE_TIMEOUT_MS
        )

    def release_finished(self, now_ms: int) -> None:
        """Release the revoked partitions that are finished, or whose time is up."""
        for assigned in [
            marked for marked in self._core.changes.partitions.values() if marked.is_revoked
        ]:
            assigned.note_if_busy(now_ms)
            is_finished = assigned.is_revocation_reported and assigned.outbox.is_settled
            if is_finished or now_ms >= self.release_ms(assigned):
                self._drop(assigned, "the group reassigned the partition to another member")
                self._member.release([assigned.key])
                self._core.in_flight.request_step(sends_acks=True)
