"""Plans carried out: which partitions move now, and what the registry says once they have.

Owns the way from a plan to assignments, and from what leaders say is committed to what is written.
Must not know how members change (`broker.replicas.reconfiguration`), or how a plan is made. On the
controller.

    | a partition            | and                                      | then written          |
    |------------------------|------------------------------------------|-----------------------|
    | is where its plan says | the plan runs, fewer than `at_once` move,| it moves              |
    |                        | there is room (`broker.cluster.reassignment_status`), and  |
    |
    |                        | its topic may be moved (MV4)             |                       |
    | moves                  | the plan is cancelled                    | it moves, cancelled   |
    | any                    | its leader: these members, all committed | its brokers are these |
    | none of the plan moves | all have moved, or it is cancelled       | the plan has ended    |

What a leader says counts whether a plan runs or not: so a broker that came back with an empty disk
is named by its new data directory once that has a vote.

Invariants:
    MV1 An assignment names brokers and directories only after a leader said that they are the
        members, by committed entries, under this very generation: who is named no more may go.
    MV2 Everything is in the registry: a new controller goes on from there.
    MV3 One plan runs at a time, one write is under way.
    MV4 Topics that may lose what they acknowledged are not moved: with two replicas for a moment,
        one that lost records could rewrite what the other has committed.
    MV5 A plan that starts fits whole: from then on a partition that was changed by others, or is
        gone, counts as done.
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
"""By partition: as it was, as it is to be."""

RETRY_MS = 1000

ROOM_HINT = (
    "free some space there, lower retention.ms or retention.bytes, or give it a larger disk; "
    "or take another broker"
)

_log = logging.getLogger(__name__)


_SOONER = {
    PlanState.RUNNING: "wait for it, or end it: ringlog cluster cancel {}",
    PlanState.CANCELLING: "wait until all has gone back, or make that faster: "
    "ringlog cluster apply {} --max-bytes-per-second N",
}
"""What to do about a plan that is in the way of another."""


class Mover:
    """One per broker, on the reactor thread; idle while another broker is the controller."""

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
        """Move nothing before `follow`; then at most `at_once` partitions at a time."""
        self._shell = shell
        self._registry = registry
        self._mesh = mesh
        self._room = room
        self._broker_id = broker_id
        self._at_once = at_once
        self._view = RegistryState()
        self._members = registry.membership()
        self._epoch = -1
        """Controller epoch in which the plans were read."""
        self._plan: Plan | None = None
        """The one that is under way."""
        self._advanced: tuple[int, Plan] | None = None
        """Registry version and plan that were looked at last: they tell nothing new."""
        self._busy = self._stopped = False
        self._retry: Timer | None = None

    @property
    def _is_active(self) -> bool:
        members = self._members
        is_mine = members.controller_id == self._broker_id and members.connected
        return is_mine and not self._stopped

    # -- events ----------------------------------------------------------------------------

    def follow(self, view: RegistryState, members: Membership) -> None:
        """The registry, or who is there, has changed."""
        self._view, self._members = view, members
        self.look()

    def look(self) -> None:
        """See what can go on."""
        if self._busy or not self._is_active:
            return
        if self._epoch != self._members.controller_epoch:
            self._read_plans()
        elif not self._settle() and self._plan is not None:
            self._advance(self._plan)

    def stop(self) -> None:
        """Decide nothing more."""
        self._stopped = True
        if self._retry is not None:
            self._retry.cancel()

    # -- what is asked; on a worker --------------------------------------------------------

    def apply(
        self, plan_id: str, max_bytes_per_second: int, under_way: Mapping[Key, Progress]
    ) -> Plan:
        """Begin to carry a plan out, or change the speed of one that moves replicas. Waits.

        Args:
            plan_id: which one.
            max_bytes_per_second: how fast each broker fills new replicas.
            under_way: what moves now: if it cannot go on, that is what another plan has to know.

        Raises:
            PlanMissing, PlanStale: there is none, or what it starts from has changed.
            PlanRefused: it has ended, another one runs, a broker that is to take something is away
                or has no room, or a topic cannot be moved (MV4).
        """
        registry = self._registry
        plan = self._kept(plan_id)
        if plan.state is not PlanState.MADE and plan.state not in UNDER_WAY:
            raise PlanRefused(f"plan {plan_id} is {plan.state}", hint="make a new one")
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
        """Take back what has not been moved; repeating it is no error. Waits.

        Raises:
            PlanMissing: there is no such plan.
            PlanRefused: it is done.
        """
        plan = self._kept(plan_id)
        if plan.state is PlanState.DONE:
            raise PlanRefused(
                f"plan {plan_id} is done", hint="to take it back, make a plan the other way round"
            )
        after = {PlanState.MADE: PlanState.CANCELLED, PlanState.RUNNING: PlanState.CANCELLING}
        cancelled = msgspec.structs.replace(plan, state=after.get(plan.state, plan.state))
        if cancelled != plan:
            self._registry.update_plan(cancelled)
        return cancelled

    def reread(self) -> None:
        """A plan was applied or cancelled: see what there is to do."""
        self._epoch = -1
        self.look()

    def _in_the_way(self, plan: Plan, under_way: Mapping[Key, Progress]) -> PlanRefused:
        """What to tell another plan while this one is carried out, or cannot be."""
        cause = f"plan {plan.plan_id} is {plan.state}, and one is carried out at a time"
        hint = _SOONER[plan.state].format(plan.plan_id)
        view = self._registry.view()
        moves = by_state(plan.moves, view)
        for move in moves[MoveState.MOVING]:
            progress = under_way.get((move.topic_uuid, move.partition))
            if progress is not None and progress.obstacle is not None:
                obstacle = progress.obstacle.of_plan(plan.plan_id)
                held = f"its move of {move.topic}-{move.partition} does not get on"
                return PlanRefused(f"{cause}; {held}: {obstacle.cause}", hint=obstacle.hint)
        if plan.state is PlanState.RUNNING:
            waits_because = next_moves(moves, view, self._room, self._at_once)[1]
            if waits_because:
                cause = f"{cause}; it waits with the next partition: {waits_because}"
        return PlanRefused(cause, hint=hint)

    def _kept(self, plan_id: str) -> Plan:
        for plan in self._registry.plans():
            if plan.plan_id == plan_id:
                return plan
        raise unknown_plan(plan_id)

    # -- what leaders say ------------------------------------------------------------------

    def _settle(self) -> bool:
        """Write down members that leaders say are committed; False: there is nothing new (MV1)."""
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
        topic_uuid, rows = next(iter(found.items()))  # one topic at a time: the rest is seen again
        self._reassign(topics[topic_uuid], rows)
        return True

    def _settled(self, topic: TopicInfo, number: int) -> Assignment | None:
        """The assignment that follows from what the leader says; None: it says nothing yet."""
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

    # -- the plan --------------------------------------------------------------------------

    def _advance(self, plan: Plan) -> None:
        """Begin the next moves, or take back those under way; end the plan when none is left."""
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
            self._advanced = None  # room comes with an announcement, and with no other version
        if changed or begun:
            self._move(changed or begun, aim)
        elif not moves[MoveState.MOVING] and not moves[MoveState.WAITING]:
            ended = PlanState.CANCELLED if aim.is_cancelled else PlanState.DONE
            self._end(msgspec.structs.replace(plan, state=ended))

    def _is_other(self, move: Move, aim: Moving) -> bool:
        moving = self._view.topics[move.topic].partitions[move.partition].moving
        assert moving is not None, "it moves"
        return msgspec.structs.replace(aim, target=moving.target) != moving

    def _move(self, moves: Sequence[Move], aim: Moving) -> None:
        """Write the aim of those `moves` that are of the first one's topic."""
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

    # -- the registry ----------------------------------------------------------------------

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
        """Run something on a worker, one at a time; go on with what is then there, or later."""

        def done(result: R | None, error: Exception | None) -> None:
            self._busy = False
            if isinstance(error, StorageError) and not isinstance(error, DiskFull):
                self._shell.fatal(error)
                return
            on_done(result, error)
            if error is None:
                self.look()
            elif not isinstance(error, NeedsCluster):  # a broker that stands alone has no plans
                _log.debug("not written: %s", error)
                self._look_later()

        self._busy = True
        self._shell.run(fn, done)

    def _look_later(self) -> None:
        def look() -> None:
            self._retry = None
            self._epoch = -1  # whatever could not be told was perhaps written
            self.look()

        if self._retry is None and not self._stopped:
            self._retry = self._shell.call_at(self._shell.monotonic_ms() + RETRY_MS, look)


def next_moves(
    moves: Mapping[MoveState, Sequence[Move]], view: RegistryState, room: MoveRoom, at_once: int
) -> tuple[Sequence[Move], str]:
    """Moves that may begin now, and why the next one may not; empty: for nothing but its turn."""
    begun, shortage = room.next_moves(moves, at_once)
    for count, move in enumerate(begun):
        refusal = _refusal(view.topics[move.topic])  # it may have been altered since the plan began
        if refusal is not None:
            return begun[:count], f"{refusal}; {refusal.hint}"
    return begun, "" if shortage is None else f"{shortage}; {ROOM_HINT}"


def _check_topics(plan: Plan, view: RegistryState) -> None:
    """Refuse a plan that moves topics of weak settings. Raises PlanRefused."""
    for name in sorted({move.topic for move in plan.moves}):
        refusal = _refusal(view.topics[name])
        if refusal is not None:
            raise refusal


def _refusal(topic: TopicInfo) -> PlanRefused | None:
    """Why a topic is not moved; None: it may be (MV4)."""
    settings = settings_of(topic)
    if settings.in_memory:
        return PlanRefused(
            f"topic {topic.name} has storage=memory, and what is in memory is not moved",
            hint="delete it, and create it again when the plan is done",
        )
    if settings.is_weak:
        policy = settings.log.flush_policy
        return PlanRefused(
            f"topic {topic.name} has flush.policy={policy}: a power loss during the move could "
            f"rewrite what was acknowledged",
            hint=f"first: ringlog topic alter {topic.name} --config flush.policy=majority",
        )
    return None


def _check_takers(plan: Plan, members: Membership) -> None:
    """Refuse a plan that gives something to who is not there. Raises PlanRefused."""
    there = {broker.broker_id for broker in members.brokers}
    takers = {broker for move in plan.moves for broker in set(move.after) - set(move.before)}
    if away := sorted(takers - there):
        names = ", ".join(map(str, away))
        raise PlanRefused(
            f"plan {plan.plan_id} gives replicas to broker {names}, which is not there",
            hint="start it, or make another plan",
        )


def check_room(plan: Plan, room: MoveRoom) -> None:
    """Refuse a plan that gives somebody more than there is room for. Raises PlanRefused."""
    shortage = room.shortage(plan.moves)
    if shortage is not None:
        raise PlanRefused(f"there is no room for the plan: {shortage}", hint=ROOM_HINT)
