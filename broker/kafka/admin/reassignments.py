"""AlterPartitionReassignments and ListPartitionReassignments (KIP-455), on ringlog's plans.

The moves of one request become one plan, which starts at once. As with any plan, only one runs at a
time, and it is cancelled as a whole. A request must name all its unfinished moves to cancel it,
except those of owned topics, which the broker adds when their owner gets more replicas.
"""

from contextlib import suppress

from ringlog.broker.cluster.owned_replicas import owned_names
from ringlog.broker.kafka.admin.replicas import by_topic
from ringlog.broker.kafka.calls import Call, Handlers, timeout_of
from ringlog.broker.kafka.controller import CLUSTER_CODES, PLACEMENT_CODES, at_controller
from ringlog.broker.kafka.errors import Code, Outcome, Refused, attempt
from ringlog.broker.kafka.messages import replicas as kafka
from ringlog.client.errors import NeedsCluster
from ringlog.client.protocol import cluster as native
from ringlog.registry.access import Operation, Resource
from ringlog.registry.placement.planner import NO_BROKER, chosen_move
from ringlog.registry.plan import IN_PROGRESS, MoveState, PlanKind, PlanState

_CODES = {**CLUSTER_CODES, **PLACEMENT_CODES}

_Key = tuple[str, int]
_Moves = dict[_Key, native.PlanMove]


async def _active_plan(call: Call, timeout_ms: int) -> tuple[str, _Moves]:
    """Return the id and the unfinished moves of the plan in progress, if there is one."""
    with suppress(NeedsCluster):
        request = native.ListPlansRequest(timeout_ms)
        found = await at_controller(call.as_broker(), request, native.ListPlansResponse, timeout_ms)
        for plan in found.plans:
            if plan.state in IN_PROGRESS:
                return plan.plan_id, {
                    (move.topic, move.partition): move
                    for move in plan.moves
                    if move.state == MoveState.MOVING
                    or (move.state, plan.state) == (MoveState.WAITING, PlanState.RUNNING)
                }
    return "", {}


async def list_reassignments(
    request: kafka.ListPartitionReassignmentsRequest, call: Call
) -> kafka.ListPartitionReassignmentsResponse:
    """List the unfinished moves, including those of plans that `ringlog cluster` has started."""
    moves: _Moves = {}
    with attempt(CLUSTER_CODES) as outcome:
        call.require(Operation.DESCRIBE, Resource.CLUSTER)
        _, moves = await _active_plan(call, timeout_of(request.timeout_ms))
    asked = {(row.name, n) for row in request.topics or () for n in row.partition_indexes}
    rows = by_topic(
        (move.topic, _ongoing(move))
        for key, move in moves.items()
        if request.topics is None or key in asked
    )
    topics = [kafka.OngoingTopicReassignment(*row) for row in rows]
    return kafka.ListPartitionReassignmentsResponse(0, outcome.code, outcome.message, topics)


def _ongoing(move: native.PlanMove) -> kafka.OngoingPartitionReassignment:
    adding = [broker for broker in move.after if broker not in move.before]
    removing = [broker for broker in move.before if broker not in move.after]
    return kafka.OngoingPartitionReassignment(
        move.partition, move.after + removing, adding, removing
    )


async def alter_reassignments(
    request: kafka.AlterPartitionReassignmentsRequest, call: Call
) -> kafka.AlterPartitionReassignmentsResponse:
    """Start moves, or cancel those whose replicas are null."""
    wanted = {
        (topic.name, row.partition_index): None if row.replicas is None else list(row.replicas)
        for topic in request.topics
        for row in topic.partitions
    }
    outcomes: dict[_Key, Outcome] = {}
    timeout_ms, may_grow = timeout_of(request.timeout_ms), request.allow_replication_factor_change
    with attempt(CLUSTER_CODES) as whole:
        call.require(Operation.ALTER, Resource.CLUSTER)
        plan_id, active = await _active_plan(call, timeout_ms)
        targets = {key: after for key, after in wanted.items() if after is not None}
        outcomes |= await _cancel(call, wanted.keys() - targets.keys(), plan_id, active, timeout_ms)
        new = {}
        for key, after in targets.items():
            with attempt(_CODES) as outcomes[key]:
                if _is_new(call, key, after, active, may_grow=may_grow):
                    new[key] = after
        with attempt(_CODES) as started:
            await _start(call, new, timeout_ms)
        outcomes |= dict.fromkeys(new, started)
    rows = by_topic(
        (name, kafka.ReassignablePartitionResponse(number, outcome.code, outcome.message))
        for (name, number), outcome in outcomes.items()
    )
    topics = [kafka.ReassignableTopicResponse(*row) for row in rows]
    return kafka.AlterPartitionReassignmentsResponse(0, may_grow, whole.code, whole.message, topics)


def _is_new(call: Call, key: _Key, after: list[int], active: _Moves, *, may_grow: bool) -> bool:
    """Check a move. Return False if the partition is on those brokers, or on its way there."""
    if key in active and active[key].after == after:
        return False
    registry = call.gateway.context.registry
    move = chosen_move(*key, after, registry.view(), registry.membership().brokers)
    if len(move.after) != len(move.before) and not may_grow:
        raise Refused(Code.INVALID_REPLICATION_FACTOR, "the move changes the number of replicas")
    is_new = move.after != move.before or key in active
    if is_new and active:
        cause = "only one reassignment runs at a time; wait for the current one, or cancel it"
        raise Refused(Code.REASSIGNMENT_IN_PROGRESS, cause)
    return is_new


async def _start(call: Call, targets: dict[_Key, list[int]], timeout_ms: int) -> None:
    if targets:
        rows = [(*key, after) for key, after in targets.items()]
        kind = str(PlanKind.ASSIGNMENT)
        make = native.MakePlanRequest(kind, NO_BROKER, NO_BROKER, 0, timeout_ms, targets=rows)
        plan = await at_controller(call, make, native.PlanDescription, timeout_ms)
        start = native.ApplyPlanRequest(plan.plan_id, 0, timeout_ms)
        await at_controller(call, start, native.PlanDescription, timeout_ms)


async def _cancel(
    call: Call, keys: set[_Key], plan_id: str, active: _Moves, timeout_ms: int
) -> dict[_Key, Outcome]:
    idle = Outcome()
    idle.code, idle.message = Code.NO_REASSIGNMENT_IN_PROGRESS, "the partition is not being moved"
    owned = owned_names({name for name, _ in keys}, call.gateway.context.registry.view())
    with attempt(CLUSTER_CODES) as outcome:
        if any(name not in owned for name, _ in active.keys() - keys):
            cause = f"plan {plan_id} also moves other partitions, and is cancelled as a whole"
            raise Refused(Code.INVALID_REQUEST, f"{cause}; name all of them")
        if active.keys() & keys:
            request = native.CancelPlanRequest(plan_id, timeout_ms)
            await at_controller(call, request, native.PlanDescription, timeout_ms)
    return {key: outcome if key in active else idle for key in sorted(keys)}


HANDLERS: Handlers = {
    kafka.AlterPartitionReassignmentsRequest: alter_reassignments,
    kafka.ListPartitionReassignmentsRequest: list_reassignments,
}
