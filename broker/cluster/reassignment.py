"""Execute reassignment plans on the controller.

The controller writes target brokers into a partition's assignment. The partition's leader then
changes the Raft membership (`broker.replicas.reconfiguration`) and gossips the result.

- A move starts when its plan is running and `MoveChecker` allows it.
- Cancelling a plan marks its active moves as cancelled.
- An assignment's replicas change only after the leader reports that membership as committed, for
  the same generation. Brokers that are no longer listed can then safely delete their replicas.
  Reports count without a plan too, which is how a replaced disk's directory UUID is recorded.
- A plan ends when no move is active, and either all are done or it is cancelled.

All progress is in the registry, so a new controller continues where the old one stopped. One plan
runs at a time, with one registry write in flight. A plan must match the registry completely when it
starts. After that, a partition that was otherwise changed or deleted counts as done.
"""

import logging
from collections.abc import Callable, Mapping, Sequence

import msgspec

from ringlog.broker.cluster.reassignment_status import (
    DISK_SPACE_HINT,
    MoveChecker,
    Progress,
    unmovable_error,
)
from ringlog.broker.peers.gossip import Gossip
from ringlog.broker.peers.replica_states import Key, ReplicaStatus
from ringlog.broker.runtime.interface import Runtime, Timer
from ringlog.registry.errors import NeedsCluster, PlanRefused
from ringlog.registry.interface import Membership, Registry
from ringlog.registry.model import Assignment, Moving, RegistryState, TopicInfo, TopicState
from ringlog.registry.placement.planner import check_fits
from ringlog.registry.plan import (
    IN_PROGRESS,
    Move,
    MoveState,
    Plan,
    PlanState,
    by_state,
    unknown_plan,
)
from ringlog.storage.errors import DiskFull, StorageError

AssignmentChanges = dict[int, tuple[Assignment, Assignment]]
"""The old and new assignment, by partition number."""

RETRY_MS = 1000

_log = logging.getLogger(__name__)


_BLOCKED_HINTS = {
    PlanState.RUNNING: "wait for it to finish, or cancel it: ringlog cluster cancel {}",
    PlanState.CANCELLING: "wait for the rollback, or speed it up: ringlog cluster apply {} "
    "--max-bytes-per-second N",
}
"""Hints for a plan that is blocked by another, keyed by the other plan's state."""


class Reassigner:
    """Executes plans while this broker is the controller. Runs on the reactor thread."""

    def __init__(
        self,
        shell: Runtime,
        registry: Registry,
        gossip: Gossip,
        move_space: MoveChecker,
        broker_id: int,
        *,
        at_once: int,
    ) -> None:
        """`at_once` limits the number of concurrent moves. Nothing moves before `follow`."""
        self._runtime = shell
        self._registry = registry
        self._gossip = gossip
        self._move_space = move_space
        self._broker_id = broker_id
        self._at_once = at_once
        self._view = RegistryState()
        self._members = registry.membership()
        self._epoch = -1
        """The controller epoch in which the plans were last read."""
        self.plan: Plan | None = None
        """The plan that is running or being cancelled."""
        self._advanced: tuple[int, Plan] | None = None
        """The registry version and plan last processed, to avoid processing them again."""
        self._moving: Sequence[Move] = ()
        self._busy = self._stopped = False
        self._retry: Timer | None = None

    @property
    def _is_active(self) -> bool:
        members = self._members
        is_mine = members.controller_id == self._broker_id and members.connected
        return is_mine and not self._stopped

    # -- events

    def follow(self, view: RegistryState, members: Membership) -> None:
        """Continue after a change of the registry or its broker list."""
        self._view, self._members = view, members
        self.poll()

    def poll(self) -> None:
        """Record completed moves and start new ones, if this broker is the controller."""
        if self._busy or not self._is_active:
            return
        if self._epoch != self._members.controller_epoch:
            self._read_plans()
        elif not self._record_memberships() and self.plan is not None:
            self._advance(self.plan)

    def stop(self) -> None:
        """Stop executing plans."""
        self._stopped = True
        if self._retry is not None:
            self._retry.cancel()

    # -- requests, run on a worker

    def apply(
        self, plan_id: str, max_bytes_per_second: int, active_moves: Mapping[Key, Progress]
    ) -> Plan:
        """Start a plan, or change the copy rate of an active one. Blocks on the registry.

        `max_bytes_per_second` limits how fast each broker copies to new replicas. `active_moves` is
        used to explain why another plan is blocking this one.

        Raises:
            PlanMissing: The plan does not exist.
            PlanStale: The assignments have changed since the plan was created.
            PlanRefused: The plan has ended, another plan is active, a target broker is down or
                lacks disk space, or a topic cannot be moved.
        """
        registry = self._registry
        plan = self._stored_plan(plan_id)
        if plan.state is not PlanState.MADE and plan.state not in IN_PROGRESS:
            raise PlanRefused(f"plan {plan_id} is {plan.state}", hint="create a new plan")
        if plan.state is PlanState.MADE:
            self.check_can_start(plan, active_moves)
        state = plan.state if plan.state in IN_PROGRESS else PlanState.RUNNING
        running = msgspec.structs.replace(
            plan, state=state, max_bytes_per_second=max_bytes_per_second
        )
        registry.update_plan(running)
        return running

    def check_can_start(self, plan: Plan, active_moves: Mapping[Key, Progress]) -> None:
        """Raise the errors of `apply` for a plan that has not run. Blocks on the registry."""
        registry = self._registry
        for other in registry.plans():
            if other.state in IN_PROGRESS:
                raise self._blocked_error(other, active_moves)
        check_fits(plan, registry.view())
        _check_topics(plan, registry.view())
        _check_targets_are_up(plan, registry.membership())
        check_disk_space(plan, self._move_space)

    def cancel(self, plan_id: str) -> Plan:
        """Cancel the unfinished moves of a plan. Idempotent. Blocks on the registry.

        Raises:
            PlanMissing: The plan does not exist.
            PlanRefused: The plan is already done.
        """
        plan = self._stored_plan(plan_id)
        if plan.state is PlanState.DONE:
            raise PlanRefused(
                f"plan {plan_id} is done",
                hint="to undo it, create a plan that moves the replicas back",
            )
        after = {PlanState.MADE: PlanState.CANCELLED, PlanState.RUNNING: PlanState.CANCELLING}
        cancelled = msgspec.structs.replace(plan, state=after.get(plan.state, plan.state))
        if cancelled != plan:
            self._registry.update_plan(cancelled)
        return cancelled

    def reread(self) -> None:
        """Reload the plans after one was applied or cancelled."""
        self._epoch = -1
        self.poll()

    def _blocked_error(self, plan: Plan, active_moves: Mapping[Key, Progress]) -> PlanRefused:
        """Return the error for starting another plan while `plan` is active."""
        cause = f"plan {plan.plan_id} is {plan.state}, and only one plan can run at a time"
        hint = _BLOCKED_HINTS[plan.state].format(plan.plan_id)
        view = self._registry.view()
        moves = by_state(plan.moves, view)
        for move in moves[MoveState.MOVING]:
            progress = active_moves.get((move.topic_uuid, move.partition))
            if progress is not None and progress.obstacle is not None:
                obstacle = progress.obstacle.for_plan(plan.plan_id)
                stuck = f"its move of {move.topic}-{move.partition} is stuck"
                return PlanRefused(f"{cause}; {stuck}: {obstacle.cause}", hint=obstacle.hint)
        if plan.state is PlanState.RUNNING:
            waits_because = self._move_space.next_moves(moves, view, self._at_once)[1]
            if waits_because:
                cause = f"{cause}; its next move is waiting: {waits_because}"
        return PlanRefused(cause, hint=hint)

    def _stored_plan(self, plan_id: str) -> Plan:
        for plan in self._registry.plans():
            if plan.plan_id == plan_id:
                return plan
        raise unknown_plan(plan_id)

    # -- membership reports from leaders

    def _record_memberships(self) -> bool:
        """Write newly committed memberships to the registry. Return False if there are none."""
        report = self._gossip.reconfiguring_partitions()
        if not report:
            return False
        topics = {topic.topic_uuid: topic for topic in self._view.topics.values()}
        found: dict[bytes, AssignmentChanges] = {}
        for topic_uuid, number in report:
            topic = topics.get(topic_uuid)
            if topic is None or number >= len(topic.partitions):
                continue
            before = topic.partitions[number]
            after = self._committed_assignment(topic, number)
            if after is not None and after != before:
                found.setdefault(topic_uuid, {})[number] = before, after
        if not found:
            return False
        topic_uuid, changes = next(
            iter(found.items())
        )  # one topic per write; the rest follow later
        self._reassign(topics[topic_uuid], changes)
        return True

    def _committed_assignment(self, topic: TopicInfo, number: int) -> Assignment | None:
        """Return the assignment that the leader reports as committed, or None."""
        if topic.state is not TopicState.ONLINE:
            return None
        leading = [
            row
            for row in self._gossip.states_of(topic.topic_uuid).get(number, {}).values()
            if row.state is ReplicaStatus.LEADING
        ]
        newest = max(leading, key=lambda row: row.leader_epoch, default=None)
        report, before = None if newest is None else newest.news, topic.partitions[number]
        if report is None or not report.replicas or report.generation != before.generation:
            return None
        generation = before.generation + (before.moving is not None)
        return Assignment(report.replicas, generation, directories=report.directories)

    # -- the active plan

    def _advance(self, plan: Plan) -> None:
        """Start the next moves or cancel the active ones, and end the plan when none is left."""
        view = self._view
        is_same = self._advanced == (view.version, plan)
        if is_same and not any(self._move_space.obstacle(move, view) for move in self._moving):
            return
        self._advanced = view.version, plan
        moves = by_state(plan.moves, view)
        self._moving = moves[MoveState.MOVING]
        desired = Moving((), plan.max_bytes_per_second, plan.state is PlanState.CANCELLING)
        if desired.is_cancelled:
            moves[MoveState.WAITING] = []
        changed = [move for move in moves[MoveState.MOVING] if self._needs_update(move, desired)]
        begun, why_not = self._move_space.next_moves(moves, view, self._at_once)
        if why_not:
            self._advanced = None  # obstacles end by gossip, without a new registry version
        if changed or begun:
            self._move(changed or begun, desired)
        elif not moves[MoveState.MOVING] and not moves[MoveState.WAITING]:
            ended = PlanState.CANCELLED if desired.is_cancelled else PlanState.DONE
            self._end(msgspec.structs.replace(plan, state=ended))

    def _needs_update(self, move: Move, desired: Moving) -> bool:
        moving = self._view.topics[move.topic].partitions[move.partition].moving
        assert moving is not None, "the partition is being moved"
        return msgspec.structs.replace(desired, target=moving.target) != moving

    def _move(self, moves: Sequence[Move], desired: Moving) -> None:
        """Write the targets of those `moves` that belong to the first move's topic."""
        topic = self._view.topics[moves[0].topic]
        changes: AssignmentChanges = {}
        for move in moves:
            if move.topic == topic.name:
                before = topic.partitions[move.partition]
                after = msgspec.structs.replace(
                    before,
                    generation=before.generation + 1,
                    moving=msgspec.structs.replace(desired, target=move.after),
                )
                changes[move.partition] = before, after
        self._reassign(topic, changes)

    def _end(self, plan: Plan) -> None:
        def ended(_none: None, error: Exception | None) -> None:
            if error is None:
                self.plan = None
                _log.info("plan %s is %s", plan.plan_id, plan.state)

        self._change(lambda: self._registry.update_plan(plan), ended)

    # -- the registry

    def _read_plans(self) -> None:
        def read(plans: Sequence[Plan] | None, _error: Exception | None) -> None:
            if plans is not None:
                self.plan = next((plan for plan in plans if plan.state in IN_PROGRESS), None)
                self._advanced = None

        self._epoch = self._members.controller_epoch
        self._change(self._registry.plans, read)

    def _reassign(self, topic: TopicInfo, changes: AssignmentChanges) -> None:
        def reassigned(_topic: TopicInfo | None, error: Exception | None) -> None:
            if error is None:
                self._view = self._registry.view()
            else:
                self._advanced = None

        self._change(
            lambda: self._registry.reassign(topic.name, topic.topic_uuid, changes), reassigned
        )

    def _change[R](
        self, fn: Callable[[], R], on_done: Callable[[R | None, Exception | None], None]
    ) -> None:
        """Run one registry call on a worker, then poll again, after a delay if it failed."""

        def done(result: R | None, error: Exception | None) -> None:
            self._busy = False
            if isinstance(error, StorageError) and not isinstance(error, DiskFull):
                self._runtime.fatal(error)
                return
            on_done(result, error)
            if error is None:
                self.poll()
            elif not isinstance(error, NeedsCluster):  # a standalone broker has no plans
                _log.debug("registry call failed, retrying: %s", error)
                self._retry_later()

        self._busy = True
        self._runtime.run(fn, done)

    def _retry_later(self) -> None:
        def check() -> None:
            self._retry = None
            self._epoch = -1  # reload the plans, since the failed write may have been applied
            self.poll()

        if self._retry is None and not self._stopped:
            self._retry = self._runtime.call_at(self._runtime.monotonic_ms() + RETRY_MS, check)


def _check_topics(plan: Plan, view: RegistryState) -> None:
    """Raise PlanRefused if the plan moves only topics that can lose acknowledged records."""
    refusals = [
        unmovable_error(view.topics[name]) for name in sorted({m.topic for m in plan.moves})
    ]
    if refusals and all(refusals) and refusals[0] is not None:
        raise refusals[0]


def _check_targets_are_up(plan: Plan, members: Membership) -> None:
    """Raise PlanRefused if the plan moves replicas to a broker that is not registered."""
    registered = {broker.broker_id for broker in members.brokers}
    targets = {broker for move in plan.moves for broker in set(move.after) - set(move.before)}
    if offline := sorted(targets - registered):
        names = ", ".join(map(str, offline))
        raise PlanRefused(
            f"plan {plan.plan_id} moves replicas to broker {names}, which is down",
            hint="start that broker, or create another plan",
        )


def check_disk_space(plan: Plan, move_space: MoveChecker) -> None:
    """Raise PlanRefused if a target broker lacks the disk space for its new replicas."""
    shortage = move_space.shortage(plan.moves)
    if shortage is not None:
        raise PlanRefused(f"not enough disk space for the plan: {shortage}", hint=DISK_SPACE_HINT)
