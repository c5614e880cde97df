"""Decide how to handle a replica that has lost flushed data.

A damaged log is repaired in place if possible (`broker.replicas.repair`). Otherwise it is discarded
and re-replicated (`broker.replicas.loader`). The cases are:

- No other replica exists: requests fail with `PartitionDamaged`, and the files are kept.
- The log is open: it is repaired from the other replicas once they are reachable. Until then only
  reads of the damaged range fail, and clients retry them.
- The batches are damaged on every replica: readers are told which offsets are lost, and must skip
  them explicitly.
- The damage is below the log start offset: other replicas may have deleted those batches. A leader
  that therefore cannot bring a follower up to date transfers leadership.
- The batches are uncommitted and no other replica has them: the leader closes its log as soon as
  the others can elect a leader without it.
- The log does not open: the damaged part is discarded and re-replicated.

These rules apply:

- No log is discarded until another replica leads. That replica was elected by a majority, so it has
  every acknowledged record. If all replicas are damaged, each keeps its data.
- A damaged partition is never marked as cleanly shut down.
- A failed read of committed data never causes a discard. The other replicas may be damaged in
  different places, and together they may still have every batch. Damage found by a write job does
  cause a discard, because the log can no longer be written.
- A segment file that is deleted externally is restored from its open file descriptor, even if there
  is no other replica.

See "Discarding and re-replicating a log" in docs/internals/replication.md.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.replicas.damage_history import DamageHistory
from ringlog.broker.replicas.loader import REPAIRABLE
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.repair import SegmentRepairer
from ringlog.broker.replicas.slots import HostedTopic, ReplicaSlot
from ringlog.broker.runtime.interface import Runtime
from ringlog.broker.runtime.metrics import CoreMetrics
from ringlog.client.errors import (
    BrokerError,
    LeaderNotAvailable,
    NotLeader,
    PartitionDamaged,
    StaleTopic,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.storage.errors import (
    AccessRefused,
    DamagedLog,
    LogDirFailed,
    LogDiscarded,
    RemovedFile,
    UnprovenLog,
)
from ringlog.storage.shell import shell_command
from ringlog.storage.types import Offset, TopicPartition

POLL_MS = 200
"""Interval between checks for a new leader.

Also the first repair backoff, which doubles up to `REPAIR_ATTEMPTS` times.
"""

REPAIR_ATTEMPTS = 3
"""Repair retries after which damage counts as persistent.

A leader that blocks commits then closes its log, and batches that no replica has are reported as
lost.
"""

LOST_RETRY_MS = 60_000
"""Interval between attempts to repair lost batches. A disk's read errors may be temporary."""

DAMAGED_HINT = (
    "run ringlog log verify DATA_DIR to see the damage, then restore the files from a backup"
)
LOST_REPLICA_HINT = (
    "this replica lost its Raft state and stays offline; the others continue: stop the "
    "broker, move its data directory away and start it; it votes again once it has "
    "copied all records, and until then losing another broker may stop the partition"
)
LOST_COPY_HINT = (
    "a plan was copying the only replica to this broker: if ringlog topic describe "
    "shows another broker as leader, cancel the plan and create a new one"
)
LOST_GROUPS_HINT = (
    "group state cannot be read past these records: stop the brokers, run ringlog log "
    "verify DATA_DIR --repair --replicated on each, and follow the steps for __groups "
    "in docs/reference/recovery.md"
)
BLOCKED_COMMIT_HINT = (
    "start the brokers of all its replicas; if that does not help, stop this broker "
    "until another one leads; if none does, {} shows the remaining replicas"
)

_log = logging.getLogger(__name__)


class Host(Protocol):
    """The part of `PartitionManager` that `DamageHandler` uses."""

    topics: dict[str, HostedTopic]
    closing: BrokerError | None
    routing_error: Callable[[str, bytes, int], BrokerError]
    on_status: Callable[[str], None]
    on_state_change: Callable[[Partition], None]

    def close_damaged(self, partition: Partition, error: BrokerError) -> None:
        """Close a damaged partition, and stop waiting for it to become ready."""


class _DamagedRange:
    """An unreadable range of an open log, starting at a damaged batch."""

    def __init__(self, partition: Partition, error: Exception) -> None:
        self.partition = partition
        self.error = error
        self.missing: Offset | None = None
        """An offset in the segment that no replica can read, or None if none is known."""
        self.is_persistent = False
        """Whether repair has still failed after `REPAIR_ATTEMPTS` retries."""
        self._truncations = partition.log.truncations
        self._transfers = self._next_transfer_ms = 0

    @property
    def location(self) -> tuple[Partition, str, int]:
        """The partition, segment path and first offset. The last two are "" and 0 if unknown."""
        error = self.error
        known = (error.path, error.first_offset) if isinstance(error, DamagedLog) else ("", 0)
        return (self.partition, *known)

    @property
    def is_obsolete(self) -> bool:
        """Whether the partition was closed, or the range was deleted or truncated."""
        partition, error = self.partition, self.error
        if partition.closed_by is not None:
            return True
        if not isinstance(error, DamagedLog):
            return False
        return error.end_offset <= partition.log.base.offset or self._was_truncated(error)

    @property
    def is_committed(self) -> bool:
        """Whether the first damaged offset is known to be committed."""
        error = self.error
        return isinstance(error, DamagedLog) and error.first_offset < self.partition.high_watermark

    def _was_truncated(self, error: DamagedLog) -> bool:
        """Return True if a truncation may have replaced the damaged records.

        Any damage that survived the truncation is detected again by a later read.
        """
        log = self.partition.log
        return log.truncations != self._truncations and not log.closed_segment(error.first_offset)

    def transfer_if_blocking(self, now_ms: int) -> None:
        """Transfer leadership if a follower is stuck on damage below the log start offset.

        Another replica's log may begin after the damage. This leader does not know which, so it
        tries them in rotation, at most once per `LOST_RETRY_MS`.
        """
        log, group, error = self.partition.log, self.partition.group, self.error
        if self.is_obsolete or not isinstance(error, DamagedLog) or now_ms < self._next_transfer_ms:
            return
        first = error.first_offset if self.missing is None else self.missing
        if first >= log.log_start or not group.knows_commit or group.is_transferring:
            return
        others = [one for one in group.configuration.members if one != group.me]
        successors = [one for one in others if group.has_caught_up(one)]
        ends = [group.match_of(one).offset for one in others if group.is_up(one)]
        if successors and min(ends) < max(error.end_offset, log.log_start + 1):
            self._next_transfer_ms = now_ms + LOST_RETRY_MS
            self._transfers += 1
            group.transfer(successors[self._transfers % len(successors)])

    def operator_error(self) -> PartitionDamaged:
        """Return the error that describes this damage to an operator."""
        answer, key = self.reader_error(), self.partition.key
        if answer is None or self.missing is None:
            hint = "start the brokers of the other replicas, which may have these records"
            if self.partition.is_leader and not self.is_committed:
                hint = BLOCKED_COMMIT_HINT.format(
                    shell_command("ringlog cluster recover", key.topic, partition=key.partition)
                )
            return PartitionDamaged(f"partition {key}: {self.error}", hint=hint)
        closed = self.partition.log.closed_segment(self.missing)
        if closed is None or not self.partition.is_leader or key.topic == GROUPS_TOPIC:
            return answer
        # Segment boundaries differ between replicas, and deletion goes by the leader's.
        delete = shell_command(
            "ringlog topic delete-records",
            key.topic,
            partition=key.partition,
            before_offset=closed.segment.next_offset,
        )
        if self.missing < self.partition.log.log_start:
            hint = (
                f"{answer.hint}; only if every replica reports this, also delete valid "
                f"records with: {delete}"
            )
        else:
            hint = f"no replica can copy past these records until you run {delete}; {answer.hint}"
        if self.partition.first_offset < self.partition.log.log_start:
            hint += (
                "; the deletion includes the partition's whole history in the object store, so "
                "first restore the topic under another name"
            )
        return PartitionDamaged(answer.cause, hint=hint)

    def reader_error(self) -> PartitionDamaged | None:
        """Return the error for readers, or None if automatic repair may still succeed."""
        error, key = self.error, self.partition.key
        if self.missing is None or not isinstance(error, DamagedLog):
            return None
        begin, end = error.first_offset, error.end_offset
        if self.missing < self.partition.log.log_start:
            transfer = shell_command("ringlog topic transfer", key.topic, key.partition, "OTHER")
            refetch = shell_command("ringlog cluster refetch", key.topic, key.partition, "BROKER")
            return PartitionDamaged(
                f"offsets {begin} to {end} (exclusive) of partition {key} are damaged "
                "on this broker and cannot be repaired: the repair needs offset "
                f"{self.missing}, which is below the log start offset and which no "
                "other replica still has",
                hint=f"other replicas may have all valid records: run {transfer}, then {refetch}",
            )
        if isinstance(error, UnprovenLog):
            return PartitionDamaged(
                f"cannot verify that offsets {begin} to {end} (exclusive) belong to "
                f"partition {key}: every replica has lost at least the .seal and .index "
                "files of that segment",
                hint="stop one broker and inspect the records with ringlog log dump; "
                "ringlog log verify DATA_DIR --repair --replicated accepts them "
                "unchanged",
            )
        if begin <= self.missing < end:
            # Clients match "seek" and "ringlog group reset GROUP " in this hint. `for_group`
            # fills in the group, and quotes the command.
            hint = (
                f"seek to offset {end} to skip them; for a group: ringlog group reset "
                f"GROUP {key.topic} --offset {key.partition}={end} --force"
            )
            return PartitionDamaged(
                f"records of partition {key} are lost, within offsets {begin} to {end} "
                f"(exclusive): no replica can read offset {self.missing}",
                hint=LOST_GROUPS_HINT if key.topic == GROUPS_TOPIC else hint,
            )
        return PartitionDamaged(
            f"offsets {begin} to {end} (exclusive) of partition {key} are damaged on "
            "this broker and cannot be repaired: other copies of the segment cannot be "
            f"verified, because no replica can read offset {self.missing}",
            hint="another broker may be able to read them: "
            + shell_command("ringlog topic transfer", key.topic, key.partition, "BROKER"),
        )


class DamageHandler:
    """Tracks damage in this broker's replicas and starts repairs. Runs on the reactor thread."""

    def __init__(
        self,
        shell: Runtime,
        host: Host,
        discard_log: Callable[[HostedTopic, ReplicaSlot, Exception], None],
        metrics: CoreMetrics,
        history: DamageHistory,
    ) -> None:
        """`discard_log` discards the damaged log of a closed replica and reopens it."""
        self.repairer = SegmentRepairer(shell, self.on_read_damage)
        self._runtime = shell
        self._host = host
        self._discard_log = discard_log
        self._metrics = metrics
        self._history = history
        self._ranges: list[_DamagedRange] = []
        self._slots: dict[Partition, tuple[HostedTopic, ReplicaSlot]] = {}

    def register(self, topic: HostedTopic, slot: ReplicaSlot, partition: Partition) -> None:
        """Track a partition before it starts, since damage can appear before it serves requests."""
        self._slots[partition] = topic, slot
        self.repairer.register(partition)

    def unregister(self, partition: Partition) -> None:
        """Stop tracking a closed partition."""
        self._slots.pop(partition, None)

    def unrepaired(self) -> list[tuple[TopicPartition, BrokerError]]:
        """Return the unrepaired damage in open partitions, as errors for operators."""
        return [
            (one.partition.key, one.operator_error()) for one in self._ranges if not one.is_obsolete
        ]

    def first_damage(self, partition: Partition | None) -> BrokerError | None:
        """Return the first unrepaired damage in an open partition, or None."""
        losses = (one for one in self._ranges if one.partition is partition and not one.is_obsolete)
        return next((one.operator_error() for one in losses), None)

    def damaged_partitions(self) -> list[Partition]:
        """Return the open partitions that have unrepaired damage."""
        return list({one.partition: None for one in self._ranges if not one.is_obsolete})

    def permanent_errors(self, partition: Partition) -> list[tuple[Exception, BrokerError]]:
        """Return (storage error, error for readers) for each range that cannot be repaired."""
        losses = (one for one in self._ranges if one.partition is partition and not one.is_obsolete)
        return [(one.error, answer) for one in losses if (answer := one.reader_error())]

    # -- open logs

    def on_read_damage(self, partition: Partition, error: Exception) -> BrokerError:
        """Handle damage found by a read, and return the error for the client."""
        if partition.closed_by is not None:
            return partition.closed_by
        if isinstance(error, RemovedFile):
            return self._restore_deleted_file(partition, error)
        if self._replicated_slot(partition, error) is None:
            return self.close_partition(partition, error)
        new = _DamagedRange(partition, error)
        loss = next((one for one in self._ranges if one.location == new.location), new)
        loss.error = error  # once the segment is closed, the error also says where the damage ends
        if loss is new:
            self._record(partition.key, error)
            self._ranges.append(loss)
            self._repair(loss)
        if loss.is_persistent:
            # Reads for a stuck follower hit the damage repeatedly, which triggers this check.
            due_ms = self._runtime.monotonic_ms() + POLL_MS
            self._runtime.call_at(due_ms, partial(loss.transfer_if_blocking, due_ms))
        return loss.reader_error() or LeaderNotAvailable(
            f"the requested records of partition {partition.key} are damaged on this "
            "broker and are being repaired from other replicas",
            hint="try again in a moment",
        )

    def _restore_deleted_file(self, partition: Partition, error: RemovedFile) -> BrokerError:
        """Rewrite an externally deleted segment file from its open file descriptor."""
        key, closed = partition.key, partition.log.closed_segment(error.first_offset)

        def done(_none: None, failure: Exception | None) -> None:
            if isinstance(failure, AccessRefused):
                _log.error("partition %s: %s; %s", key, failure, failure.hint)
            elif isinstance(failure, LogDirFailed):
                self._runtime.fatal(failure)
            elif failure is not None:
                _log.error("partition %s: could not restore the deleted file: %s", key, failure)
            else:
                _log.warning("partition %s: restored the deleted file", key)

        self._history.add(key, error)
        _log.error("partition %s: %s", key, error)
        if closed is not None:
            self._runtime.run(partial(closed.segment.restore_name, closed.files), done)
        return LeaderNotAvailable(
            f"a file of partition {key} was deleted on this broker and is being restored",
            hint="try again in a moment",
        )

    def on_opened_with_damage(self, partition: Partition, lost: Sequence[Exception]) -> None:
        """Start repairing the closed segments that recovery found damaged."""
        for error in lost:
            self._track(partition, error)

    def _track(self, partition: Partition, error: Exception) -> _DamagedRange:
        loss = _DamagedRange(partition, error)
        known = next((one for one in self._ranges if one.location == loss.location), None)
        if known is None:
            self._record(partition.key, error)
            self._ranges.append(loss)
            self._repair(loss)
        return known or loss

    def _repair(self, loss: _DamagedRange, tries: int = 0) -> None:
        """Repair a damaged range, retrying with backoff until it is repaired or obsolete."""
        if loss not in self._ranges:
            return
        if loss.is_obsolete:
            self._ranges.remove(loss)
            _rebuild_producer_state(loss.partition)
            return

        def on_repaired(lost_bytes: int | None, missing: Offset | None) -> None:
            if loss.is_obsolete:
                self._repair(loss)
                return
            if lost_bytes is not None:
                self._on_repaired(loss, lost_bytes)
                return
            if tries >= REPAIR_ATTEMPTS:
                loss.is_persistent = True
                if self._blocks_commits(loss):
                    self.close_partition(loss.partition, loss.error)
                if missing is not None:
                    loss.missing = missing
                    _rebuild_producer_state(loss.partition, is_past_damage=True)
                self._host.on_state_change(loss.partition)
            pause_ms = (
                POLL_MS << min(tries, REPAIR_ATTEMPTS) if loss.missing is None else LOST_RETRY_MS
            )
            due_ms = self._runtime.monotonic_ms() + pause_ms
            self._runtime.call_at(due_ms, partial(self._repair, loss, tries + 1))

        self.repairer.repair(loss.partition, loss.error, on_repaired)

    def _blocks_commits(self, loss: _DamagedRange) -> bool:
        """Return True if this leader should step aside because of uncommitted damage.

        The followers cannot get those batches from this leader, but can elect a leader without it.
        """
        return not loss.is_committed and loss.partition.group.is_dispensable

    def _on_repaired(self, loss: _DamagedRange, lost_bytes: int) -> None:
        """Forget all damage in a segment that has been fully repaired."""
        self._ranges = [one for one in self._ranges if one.location[:2] != loss.location[:2]]
        _rebuild_producer_state(loss.partition)
        self._host.on_state_change(loss.partition)
        self._metrics.mended_segments += 1
        _log.warning(
            "partition %s: repaired %d damaged bytes from other replicas",
            loss.partition.key,
            lost_bytes,
        )

    def close_partition(self, partition: Partition, error: Exception) -> BrokerError:
        """Close a damaged partition, and re-replicate its log if other replicas exist.

        Return the error that requests for the partition get from now on.
        """
        if partition.closed_by is not None:
            return partition.closed_by
        key, location = partition.key, self._replicated_slot(partition, error)
        is_known = self.first_damage(partition) is not None
        has_other_leader = partition.group.leader not in {None, partition.group.me}
        answer: BrokerError = _discard_pending_error(key)
        if location is None:
            answer = self._report_offline(key, error)
        elif not is_known:
            self._record(key, error)
        self._host.close_damaged(partition, answer)
        if location is not None:
            partition.abandon()
            partition.when_idle(
                partial(self._on_idle, *location, error, has_other_leader=has_other_leader)
            )
        self._host.on_status(key.topic)
        return answer

    def _replicated_slot(
        self, partition: Partition, error: Exception
    ) -> tuple[HostedTopic, ReplicaSlot] | None:
        """Return the partition's topic and slot if other replicas can restore it, else None."""
        topic, slot = self._slots[partition]
        is_restorable = (
            slot.is_replicated and isinstance(error, REPAIRABLE) and self._host.closing is None
        )
        return (topic, slot) if is_restorable else None

    def _on_idle(
        self, topic: HostedTopic, slot: ReplicaSlot, error: Exception, *, has_other_leader: bool
    ) -> None:
        """Discard a closed partition's log, or wait for a leader first. Its I/O has finished."""
        if slot.is_dropped or self._host.closing is not None:
            return
        if slot.partition is not None:
            slot.discarded_end = slot.partition.log.end
        slot.partition, slot.error = None, _discard_pending_error(slot.identity.topic_partition)
        if has_other_leader:
            self._discard_log(topic, slot, error)
        else:
            self._await_leader(topic, slot, error)

    # -- closed logs

    def on_open_failed(self, topic: HostedTopic, slot: ReplicaSlot, error: Exception) -> None:
        """Schedule re-replication of a replicated partition whose log does not open."""
        key = slot.identity.topic_partition
        self._record(key, error)
        slot.error = _discard_pending_error(key)
        self._await_leader(topic, slot, error)

    def _await_leader(
        self, topic: HostedTopic, slot: ReplicaSlot, error: Exception, *, was_served: bool = False
    ) -> None:
        """Poll until another broker leads the partition, then discard the local log."""
        host, number = self._host, slot.identity.partition
        hosted = host.topics.get(topic.name)
        # During broker startup the topic is not served yet.
        is_served = hosted is topic and topic.slots.get(number) is slot
        where = host.routing_error(topic.name, topic.topic_uuid, number)
        is_gone = isinstance(where, UnknownTopic | StaleTopic | UnknownPartition)
        if is_gone or host.closing is not None or (was_served and not is_served):
            return
        if is_served and isinstance(where, NotLeader):
            self._discard_log(topic, slot, error)
            return
        again = partial(self._await_leader, topic, slot, error, was_served=is_served)
        self._runtime.call_at(self._runtime.monotonic_ms() + POLL_MS, again)

    def on_discarded(self, slot: ReplicaSlot, error: Exception, kept: Offset) -> None:
        """Count and log that a log was discarded from offset `kept` onwards."""
        self._metrics.renewed_replicas += 1
        _log.error(
            "partition %s: %s; discarded this replica's log from offset %d, and "
            "will copy it from the leader",
            slot.identity.topic_partition,
            error,
            kept,
        )

    def on_unrecoverable(self, slot: ReplicaSlot, error: Exception) -> None:
        """Mark a replica as damaged when its log can be neither opened nor re-replicated."""
        hint = LOST_COPY_HINT if slot.is_joining else ""
        if slot.is_replicated:
            hint = LOST_REPLICA_HINT
        slot.error = self._report_offline(slot.identity.topic_partition, error, hint)

    def _record(self, key: TopicPartition, error: Exception) -> None:
        if isinstance(error, LogDiscarded):
            return  # a requested discard is not damage, and `on_discarded` logs it
        self._metrics.damaged_partitions += 1
        self._history.add(key, error)
        _log.error(
            "partition %s is damaged: %s; the lost data will be copied from other replicas",
            key,
            error,
        )

    def _report_offline(
        self, key: TopicPartition, error: Exception, hint: str = ""
    ) -> PartitionDamaged:
        self._metrics.damaged_partitions += 1
        self._history.add(key, error)
        hint = hint or getattr(error, "hint", "") or DAMAGED_HINT
        _log.error("partition %s is damaged and offline: %s; %s", key, error, hint)
        return PartitionDamaged(f"partition {key} is damaged: {error}", hint=hint)


def _rebuild_producer_state(partition: Partition, *, is_past_damage: bool = False) -> None:
    """Rebuild the producer state, if damage prevented that, after a repair ends or fails."""
    if partition.closed_by is None and not partition.log.knows_producers:
        partition.log.find_producers(is_past_damage=is_past_damage)
        partition.pump()


def _discard_pending_error(key: TopicPartition) -> LeaderNotAvailable:
    return LeaderNotAvailable(
        f"the replica of partition {key} on this broker is damaged; it will be "
        "re-replicated once another broker leads",
        hint="clients find the leader automatically; ringlog topic describe shows which "
        "broker leads",
    )
