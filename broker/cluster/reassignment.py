"""Execute reassignment plans on the controller.

The controller writes target brokers into a partition's assignment. The partition's leader then
changes the Raft membership (`broker.replicas.reconfiguration`) and gossips the result.

- A move starts when its plan is running, fewer than `at_once` moves are active, the targets have
  disk space, and the topic may be moved.
- Cancelling a plan marks its active moves as cancelled.
- An assignment's replicas change only after the leader reports that membership as committed, for
  the same generation. Brokers that are no longer listed can then safely delete their replicas.
  Reports count without a plan too, which is how a replaced disk's directory UUID is recorded.
- A plan ends when no move is active, and either all are done or it is cancelled.

All progress is in the registry, so a new controller continues where the old one stopped. One plan
runs at a time, with one registry write in flight. A plan must match the registry completely when it
starts. After that, a partition that was otherwise changed or deleted counts as done.

Topics that can lose acknowledged records are never moved. A move briefly gives them two replicas,
and one that lost records could overwrite what the other has committed.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

import msgspec

from ringlog.broker.cluster.reassignment_status import MoveRoom, Progress
from ringlog.broker.cluster.topic_lifecycle import settings_of
from ringlog.broker.peers.gossip import Mesh
from ringlog.broker.peers.replica_states import HoldingState, Key
from ringlog.broker.runtime.interface import Shell, Timer
from ringlog.registry.errors import NeedsCluster, PlanRefused
from ringlog.registry.interface import Membership, Registry
from ringlog.registry.model import Assignment, Moving, RegistryState, TopicInfo, TopicState
from ringlog.registry.placement.planner import check_fits
from ringlog.registry.plan import (
    UNDER_WAY,
    Move,
    MoveState,
    Plan,
    PlanState,
    by_state,
    unknown_plan,
)
from ringlog.storage.errors import DiskFull, StorageError

R = TypeVar("R")
Rows = dict[int, tuple[Assignment, Assignment]]
"""The old and new assignment, by partition number."""

RETRY_MS = 1000

ROOM_HINT = (
    "free some space on that broker, lower retention.ms or retention.bytes, enlarge "
    "its disk, or choose another broker"
)

_log = logging.getLogger(__name__)


_SOONER = {
    PlanState.RUNNING: "wait for it to finish, or cancel it: ringlog cluster cancel {}",
    PlanState.CANCELLING: "wait for the rollback, or speed it up: ringlog cluster apply {} "
    "--max-bytes-per-second N",
}
"""Hints for a plan that is blocked by another, keyed by the other plan's state."""


class Mover:
    """Executes plans while this broker is the controller. Runs on the reactor thread."""

    def __init__(
        self,
        shell: Shell,
        registry: Registry,
        mesh: Mesh,
        room: MoveRoom,
        broker_id: int,
        *,
        at_once: int,
    ) -> None:
        """`at_once` limits the number of concurrent moves. Nothing moves before `follow`."""
        self._shell = shell
        self._registry = registry
        self._mesh = mesh
        self._room = room
        self._broker_id = broker_id
        self._at_once = at_once
        self._view = RegistryState()
        self._members = registry.membership()
        self._epoch = -1
        """The controller epoch in which the plans were last read."""
        self._plan: Plan | None = None
        """The plan that is running or being cancelled."""
        self._advanced: tuple[int, Plan] | None = None
        """The registry version and plan last processed, to avoid processing them again."""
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
        self.look()

    def look(self) -> None:
        """Record completed moves and start new ones, if this broker is the controller."""
        if self._busy or not self._is_active:
            return
        if self._epoch != self._members.controller_epoch:
            self._read_plans()
        elif not self._settle() and self._plan is not None:
            self._advance(self._plan)

    def stop(self) -> None:
        """Stop executing plans."""
        self._stopped = True
        if self._retry is not None:
            self._retry.cancel()

    # -- requests, run on a worker

    def apply(
        self, plan_id: str, max_bytes_per_second: int, under_way: Mapping[Key, Progress]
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
        plan = self._kept(plan_id)
        if plan.state is not PlanState.MADE and plan.state not in UNDER_WAY:
            raise PlanRefused(f"plan {plan_id} is {plan.state}", hint="create a new plan")
        if plan.state is PlanState.MADE:
            for other in registry.plans():
                if other.state in UNDER_WAY:
                    raise self._in_the_way(other, under_way)
            check_fits(plan, registry.view())
            _check_topics(plan, registry.view())
            _check_takers(plan, registry.membership())
            check_room(plan, self._room)
        state = plan.state if plan.state in UNDER_WAY else PlanState.RUNNING
        running = msgspec.structs.replace(
            plan, state=state, max_bytes_per_second=max_bytes_per_second
        )
        registry.update_plan(running)
        return running

    def cancel(self, plan_id: str) -> Plan:
        """Cancel the unfinished moves of a plan. Idempotent. Blocks on the registry.

        Raises:
            PlanMissing: The plan does not exist.
            PlanRefused: The plan is already done.
        """
        plan = self._kept(plan_id)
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
        self.look()

    def _in_the_way(self, plan: Plan, under_way: Mapping[Key, Progress]) -> PlanRefused:
        """Return the error for starting another plan while `plan` is active."""
        cause = f"plan {plan.plan_id} is {plan.state}, and only one plan can run at a time"
        hint = _SOONER[plan.state].format(plan.plan_id)
        view = self._registry.view()
        moves = by_state(plan.moves, view)
        for move in moves[MoveState.MOVING]:
            progress = under_way.get((move.topic_uuid, move.partition))
            if progress is not None and progress.obstacle is not None:
                obstacle = progress.obstacle.of_plan(plan.plan_id)
                held = f"its move of {move.topic}-{move.partition} is stuck"
                return PlanRefused(f"{cause}; {held}: {obstacle.cause}", hint=obstacle.hint)
        if plan.state is PlanState.RUNNING:
            waits_because = next_moves(moves, view, self._room, self._at_once)[1]
            if waits_because:
                cause = f"{cause}; its next move is waiting: {waits_because}"
        return PlanRefused(cause, hint=hint)

    def _kept(self, plan_id: str) -> Plan:
        for plan in self._registry.plans():
            if plan.plan_id == plan_id:
                return plan
        raise unknown_plan(plan_id)

    # -- membership reports from leaders

    def _settle(self) -> bool:
        """Write newly committed memberships to the registry. Return False if there are none."""
        news = self._mesh.news()
        if not news:
            return False
        topics = {topic.topic_uuid: topic for topic in self._view.topics.values()}
        found: dict[bytes, Rows] = {}
        for topic_uuid, number in news:
            topic = topics.get(topic_uuid)
            if topic is None or number >= len(topic.partitions):
                continue
            before = topic.partitions[number]
            after = self._settled(topic, number)
            if after is not None and after != before:
                found.setdefault(topic_uuid, {})[number] = before, after
        if not found:
            return False
        topic_uuid, rows = next(iter(found.items()))  # one topic per write; the rest follow later
        self._reassign(topics[topic_uuid], rows)
        return True

    def _settled(self, topic: TopicInfo, number: int) -> Assignment | None:
        """Return the assignment that the leader reports as committed, or None."""
        if topic.state is not TopicState.ONLINE:
            return None
        leading = [
            row
            for row in self._mesh.rows_of(topic.topic_uuid).get(number, {}).values()
            if row.state is HoldingState.LEADING
        ]
        newest = max(leading, key=lambda row: row.leader_epoch, default=None)
        news, before = None if newest is None else newest.news, topic.partitions[number]
        if news is None or not news.replicas or news.generation != before.generation:
            return None
        generation = before.generation + (before.moving is not None)
        return Assignment(news.replicas, generation, directories=news.directories)

    # -- the active plan

    def _advance(self, plan: Plan) -> None:
        """Start the next moves or cancel the active ones, and end the plan when none is left."""
        view = self._view
        if self._advanced == (view.version, plan):
            return
        self._advanced = view.version, plan
        moves = by_state(plan.moves, view)
        aim = Moving((), plan.max_bytes_per_second, plan.state is PlanState.CANCELLING)
        if aim.is_cancelled:
            moves[MoveState.WAITING] = []
        changed = [move for move in moves[MoveState.MOVING] if self._is_other(move, aim)]
        begun, why_not = next_moves(moves, view, self._room, self._at_once)
        if why_not:
            self._advanced = None  # disk space changes by gossip, without a new registry version
        if changed or begun:
            self._move(changed or begun, aim)
        elif not moves[MoveState.MOVING] and not moves[MoveState.WAITING]:
            ended = PlanState.CANCELLED if aim.is_cancelled else PlanState.DONE
            self._end(msgspec.structs.replace(plan, state=ended))

    def _is_other(self, move: Move, aim: Moving) -> bool:
        moving = self._view.topics[move.topic].partitions[move.partition].moving
        assert moving is not None, "the partition is being moved"
        return msgspec.structs.replace(aim, target=moving.target) != moving

    def _move(self, moves: Sequence[Move], aim: Moving) -> None:
        """Write the targets of those `moves` that belong to the first move's topic."""
        topic = self._view.topics[moves[0].topic]
        rows: Rows = {}
        for move in moves:
            if move.topic == topic.name:
                before = topic.partitions[move.partition]
                after = msgspec.structs.replace(
                    before,
                    generation=before.generation + 1,
                    moving=msgspec.structs.replace(aim, target=move.after),
                )
                rows[move.partition] = before, after
        self._reassign(topic, rows)

    def _end(self, plan: Plan) -> None:
        def ended(_none: None, error: Exception | None) -> None:
            if error is None:
                self._plan = None
                _log.info("plan %s is %s", plan.plan_id, plan.state)

        self._change(lambda: self._registry.update_plan(plan), ended)

    # -- the registry

    def _read_plans(self) -> None:
        def read(plans: Sequence[Plan] | None, _error: Exception | None) -> None:
            if plans is not None:
                self._plan = next((plan for plan in plans if plan.state in UNDER_WAY), None)
                self._advanced = None

        self._epoch = self._members.controller_epoch
        self._change(self._registry.plans, read)

    def _reassign(self, topic: TopicInfo, rows: Rows) -> None:
        def reassigned(_topic: TopicInfo | None, error: Exception | None) -> None:
            if error is None:
                self._view = self._registry.view()
            else:
                self._advanced = None

        self._change(
            lambda: self._registry.reassign(topic.name, topic.topic_uuid, rows), reassigned
        )

    def _change(
        self, fn: Callable[[], R], on_done: Callable[[R | None, Exception | None], None]
    ) -> None:
        """Run one registry call on a worker, then poll again, after a delay if it failed."""

        def done(result: R | None, error: Exception | None) -> None:
            self._busy = False
            if isinstance(error, StorageError) and not isinstance(error, DiskFull):
                self._shell.fatal(error)
                return
            on_done(result, error)
            if error is None:
                self.look()
            elif not isinstance(error, NeedsCluster):  # a standalone broker has no plans
                _log.debug("registry call failed, retrying: %s", error)
                self._look_later()

        self._busy = True
        self._shell.run(fn, done)

    def _look_later(self) -> None:
        def look() -> None:
            self._retry = None
            self._epoch = -1  # reload the plans, since the failed write may have been applied
            self.look()

        if self._retry is None and not self._stopped:
            self._retry = self._shell.call_at(self._shell.monotonic_ms() + RETRY_MS, look)


def next_moves(
    moves: Mapping[MoveState, Sequence[Move]], view: RegistryState, room: MoveRoom, at_once: int
) -> tuple[Sequence[Move], str]:
    """Return the moves that may start now, and the reason why the next one may not.

    The reason is empty if only the `at_once` limit holds that move back.
    """
    begun, shortage = room.next_moves(moves, at_once)
    for count, move in enumerate(begun):
        refusal = _refusal(view.topics[move.topic])  # settings may have changed since the start
        if refusal is not None:
            return begun[:count], f"{refusal}; {refusal.hint}"
    return begun, "" if shortage is None else f"{shortage}; {ROOM_HINT}"


def _check_topics(plan: Plan, view: RegistryState) -> None:
    """Raise PlanRefused if the plan moves a topic that can lose acknowledged records."""
    for name in sorted({move.topic for move in plan.moves}):
        refusal = _refusal(view.topics[name])
        if refusal is not None:
            raise refusal


def _refusal(topic: TopicInfo) -> PlanRefused | None:
    """Return the reason why the topic's settings forbid a move, or None."""
    settings = settings_of(topic)
    if settings.in_memory:
        return PlanRefused(
            f"topic {topic.name} has storage=memory, and in-memory topics cannot be moved",
            hint="delete it, and create it again when the plan is done",
        )
    if settings.is_weak:
        policy = settings.log.flush_policy
        return PlanRefused(
            f"topic {topic.name} has flush.policy={policy}: a power loss during the "
            "move could overwrite acknowledged records",
            hint=f"first run ringlog topic alter {topic.name} --config flush.policy=majority",
        )
    return None


def _check_takers(plan: Plan, members: Membership) -> None:
    """Raise PlanRefused if the plan moves replicas to a broker that is not registered."""
    there = {broker.broker_id for broker in members.brokers}
    takers = {broker for move in plan.moves for broker in set(move.after) - set(move.before)}
    if away := sorted(takers - there):
        names = ", ".join(map(str, away))
        raise PlanRefused(
            f"plan {plan.plan_id} moves replicas to broker {names}, which is down",
            hint="start that broker, or create another plan",
        )


def check_room(plan: Plan, room: MoveRoom) -> None:
    """Raise PlanRefused if a target broker lacks the disk space for its new replicas."""
    shortage = room.shortage(plan.moves)
    if shortage is not None:
        raise PlanRefused(f"not enough disk space for the plan: {shortage}", hint=ROOM_HINT)
