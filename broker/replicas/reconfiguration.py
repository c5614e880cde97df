"""Move the Raft membership of locally led partitions towards their assignments.

`replication.reconfiguration` chooses each step. This module picks the target members and reports
progress to the controller. The targets are the current data directories of the assigned brokers, so
a replaced disk is handled like a reassignment.

The target brokers are normally `replicas`, and `target` during a reassignment. A cancelled
reassignment returns to `replicas`, unless it is too far along: a departing replica has lost its
vote, and an incoming one is a voter or a reachable learner.

- A membership is reported as complete only when its own log entry is committed.
- A leader never reports completion for an assignment that is older than its membership.
- Nothing changes while the directory of a target broker is unknown.
- Reports name the unreachable brokers that block a reassignment, and flag a stalled one.
- An assigned broker that is unreachable and has no vote, for example after an unsafe recovery,
  blocks nothing. It keeps its entry in the assignment and rejoins when it returns.
"""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence

from ringlog.broker.peers.raft_transport import RaftTransport
from ringlog.broker.peers.replica_states import ReconfigurationProgress
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.slots import LowestLag, ReplicaSlot
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.registry.model import Assignment
from ringlog.replication.configuration import ChangeRefused, Configuration
from ringlog.replication.reconfiguration import Step, StepAction, next_step

PERCENT_STEP = 5
"""Granularity of the reported progress, which limits how often it is gossiped."""

STALL_MS = 60_000
"""Time without progress after which a reassignment counts as stalled.

At the lowest copy rate, one partition's transfers can be many seconds apart
(`broker.peers.throttle`).
"""

_log = logging.getLogger(__name__)


class Reconfigurator:
    """Changes the Raft membership of locally led partitions. Runs on the reactor thread."""

    def __init__(
        self,
        links: RaftTransport,
        transfer: Callable[[Partition, str], None],
        monotonic_ms: Callable[[], int],
        is_withdrawn: Callable[[int], bool],
    ) -> None:
        """`transfer` starts a partition's leadership transfer to the given directory UUID."""
        self._links = links
        self._transfer = transfer
        self._is_withdrawn = is_withdrawn
        self._monotonic_ms = monotonic_ms
        self._limited = LimitedLog(_log)

    def target_brokers(self, slot: ReplicaSlot, partition: Partition) -> tuple[int, ...]:
        """Return the brokers that should hold the partition, with the preferred leader first."""
        assignment = slot.assignment
        moving = assignment.moving
        if moving is None:
            return assignment.replicas
        if not moving.is_cancelled:
            return moving.target
        group = partition.group
        voters, learners = group.configuration.voters, group.configuration.learners
        leaving = [broker for broker in assignment.replicas if broker not in moving.target]
        have_left = [broker for broker in leaving if not self._is_voter(assignment, broker, voters)]
        # Derived from the membership, because the directory of a broker that is down may be
        # unknown.
        have_joined = {*voters, *filter(group.is_up, learners)}.difference(
            assignment.directories, map(self._links.directory_of, assignment.replicas)
        )
        return moving.target if have_left and have_joined else assignment.replicas

    def advance(self, slot: ReplicaSlot, partition: Partition) -> bool:
        """Take the next membership step, if any. Return True if another check is needed."""
        targets = self.target_brokers(slot, partition)
        brokers = tuple(one for one in targets if not self._is_skipped(slot, partition, one))
        found = [self._directory(slot.assignment, broker) for broker in brokers]
        directories = tuple(directory for directory in found if directory)
        if len(directories) < len(brokers):
            if slot.assignment.moving is None:
                return False
            missing = self._blocking_brokers(slot, partition, brokers)
            slot.membership_report = ReconfigurationProgress(
                slot.assignment.generation, 0, missing=missing
            )
            return True
        group = partition.group
        if (group.is_isolated or not group.is_changing) and not group.is_transferring:
            step = next_step(group.configuration, directories, group)
            if step is not None:
                self._apply_step(step, partition, slot.assignment.generation, directories)
        slot.membership_report = self._report(
            slot, partition, targets, dict(zip(brokers, found, strict=True))
        )
        return slot.membership_report is not None or brokers != targets

    def _is_skipped(self, slot: ReplicaSlot, partition: Partition, broker_id: int) -> bool:
        """Return True for an assigned broker that has no vote, and is unreachable or withdrawn."""
        assignment, group = slot.assignment, partition.group
        return (
            bool(_assigned_directory(assignment, broker_id))
            and not self._is_voter(assignment, broker_id, group.configuration.voters)
            and (
                self._is_withdrawn(broker_id)
                or not group.is_up(self._directory(assignment, broker_id))
            )
        )

    def _apply_step(
        self, step: Step, partition: Partition, generation: int, directories: Sequence[str]
    ) -> None:
        group = partition.group
        if step.action is StepAction.TRANSFER_LEADERSHIP:
            successor = next((one for one in directories if group.has_caught_up(one)), None)
            if successor is not None:
                self._transfer(partition, successor)
            return

        def change(configuration: Configuration) -> Configuration:
            return step.apply(configuration).with_generation(generation)

        try:
            group.change(change)
        except ChangeRefused as refusal:
            _log.debug("partition %s: %s", partition.key, refusal)
        else:
            broker = self._links.broker_of(step.member)
            location = "in an unknown data directory" if broker is None else f"on broker {broker}"
            self._limited.log(
                step.action.value,
                logging.INFO,
                self._monotonic_ms(),
                "partition %s: the replica %s %s",
                partition.key,
                location,
                step.action.value,
            )

    def _report(
        self,
        slot: ReplicaSlot,
        partition: Partition,
        brokers: tuple[int, ...],
        active: Mapping[int, str],
    ) -> ReconfigurationProgress | None:
        """Return the report for the controller, or None if the membership matches the assignment.

        `active` maps each target broker that is not skipped to its directory UUID.
        """
        group, assignment = partition.group, slot.assignment
        members = group.configuration
        directories = tuple(active.values())
        named = tuple(active.get(one) or _assigned_directory(assignment, one) for one in brokers)
        is_named = assignment.moving is None and assignment.directories == named
        if is_named and set(members.members) == set(directories) == set(members.voters):
            return None
        is_complete = set(members.voters) == set(directories) and not members.learners
        if is_complete and not group.is_changing and members.generation <= assignment.generation:
            return ReconfigurationProgress(assignment.generation, 100, brokers, named)
        lag = _largest_lag(partition, directories)
        return ReconfigurationProgress(
            assignment.generation,
            _percent(partition, lag),
            missing=self._blocking_brokers(slot, partition, tuple(active)),
            is_still=self._is_stalled(slot, partition, lag),
        )

    def _is_stalled(self, slot: ReplicaSlot, partition: Partition, lag: int) -> bool:
        """Return True if the lag of the new replicas has not decreased for `STALL_MS`."""
        now_ms, lowest = self._monotonic_ms(), slot.lowest_lag
        attempt = partition.leader_epoch, slot.assignment.generation
        if lowest is None or lowest.attempt != attempt or lag < lowest.records:
            slot.lowest_lag = lowest = LowestLag(attempt, lag, now_ms)
        return now_ms - lowest.since_ms >= STALL_MS

    def _blocking_brokers(
        self, slot: ReplicaSlot, partition: Partition, brokers: Sequence[int]
    ) -> tuple[int, ...]:
        """Return the unreachable brokers that block progress: non-voters, or one of two voters."""
        group = partition.group
        voters = group.configuration.voters

        def is_missing(broker_id: int) -> bool:
            directory = self._directory(slot.assignment, broker_id)
            is_needed = directory not in voters or len(voters) == 2
            return is_needed and not group.is_up(directory)

        return tuple(filter(is_missing, brokers))

    def _directory(self, assignment: Assignment, broker_id: int) -> str:
        """Return the broker's current directory UUID, else the assigned one, else ""."""
        return self._links.directory_of(broker_id) or _assigned_directory(assignment, broker_id)

    def _is_voter(self, assignment: Assignment, broker_id: int, voters: Collection[str]) -> bool:
        return (
            self._links.directory_of(broker_id) in voters
            or _assigned_directory(assignment, broker_id) in voters
        )


def _assigned_directory(assignment: Assignment, broker_id: int) -> str:
    """Return the directory UUID that the assignment lists for a broker, or ""."""
    named = dict(zip(assignment.replicas, assignment.directories, strict=False))
    return named.get(broker_id, "")


def _largest_lag(partition: Partition, directories: Sequence[str]) -> int:
    """Return the largest lag, in records, among the target replicas that are not voters yet."""
    group, log = partition.group, partition.log
    new = set(directories).difference(group.configuration.voters)
    return max(
        (log.end.offset - max(group.match_of(one).offset, log.log_start) for one in new), default=0
    )


def _percent(partition: Partition, lag: int) -> int:
    """Return the percentage copied by the slowest new replica, rounded down to a step."""
    records = partition.log.end.offset - partition.log.log_start
    percent = 100 * (records - lag) // records if records else 0
    return min(percent, 99) // PERCENT_STEP * PERCENT_STEP
