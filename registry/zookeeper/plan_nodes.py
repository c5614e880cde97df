"""Encoding and retention of the reassignment plans stored under `plans/<plan id>`.

Each topic is listed once and moves refer to it by index, so a plan of 10,000 moves fits in a znode.
"""

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from ringlog.registry.plan import IN_PROGRESS, Move, Plan, PlanKind, PlanState
from ringlog.registry.zookeeper.znodes import (
    FORMAT,
    PLANS,
    BadZnode,
    BrokerId,
    Count,
    Replicas,
    ShortText,
    UuidHex,
    decode,
    encode,
)

KEPT_PLANS: Final = 16

REPLICATION_FORMAT: Final = 4
"""Format of `replication` plans. Other plans keep the common format."""

_PLAN_ID_CHARACTERS: Final = frozenset("0123456789abcdef")


class _Move(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    topic: Count
    """Index in the plan's `topics`."""
    partition: BrokerId
    before: Replicas
    after: Replicas
    generation: Count


class _Plan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    kind: PlanKind
    broker_id: Annotated[int, Meta(ge=-1, le=2**31 - 1)]
    by_broker_id: Annotated[int, Meta(ge=-1, le=2**31 - 1)]
    weight: Count
    registry_version: Count
    created_ms: Annotated[int, Meta(ge=-(2**62), le=2**62)]
    replicas: Count
    topics: tuple[tuple[ShortText, UuidHex], ...]
    moves: tuple[_Move, ...]
    state: PlanState = PlanState.MADE
    max_bytes_per_second: Count = 0


def plan_path(plan_id: str) -> str:
    """Return the znode path of a plan."""
    return f"{PLANS}/{plan_id}"


def is_plan_id(plan_id: str) -> bool:
    """Return True if `plan_id` consists of 1 to 64 lower-case hexadecimal digits."""
    return 0 < len(plan_id) <= 64 and set(plan_id) <= _PLAN_ID_CHARACTERS


def encode_plan(plan: Plan) -> bytes:
    """Encode a plan as znode data. Raise RegistryRefused if it is too large."""
    topics = list(dict.fromkeys((move.topic, move.topic_uuid.hex()) for move in plan.moves))
    index = {topic: number for number, topic in enumerate(topics)}
    moves = tuple(
        _Move(
            index[move.topic, move.topic_uuid.hex()],
            move.partition,
            move.before,
            move.after,
            move.generation,
        )
        for move in plan.moves
    )
    node = _Plan(
        REPLICATION_FORMAT if plan.kind is PlanKind.REPLICATION else FORMAT,
        plan.kind,
        plan.broker_id,
        plan.by_broker_id,
        plan.weight,
        plan.registry_version,
        plan.created_ms,
        plan.replicas,
        tuple(topics),
        moves,
        plan.state,
        plan.max_bytes_per_second,
    )
    return encode(plan_path(plan.plan_id), node)


def decode_plan(plan_id: str, data: bytes) -> Plan:
    """Decode a plan's znode data. Raise BadZnode if it is invalid."""
    path = plan_path(plan_id)
    if not is_plan_id(plan_id):
        raise BadZnode(path, "its name is not a valid plan id")
    node = decode(path, data, _Plan, REPLICATION_FORMAT)
    if any(move.topic >= len(node.topics) for move in node.moves):
        raise BadZnode(path, "a move refers to a topic that the plan does not list")
    moves = tuple(
        Move(
            node.topics[move.topic][0],
            bytes.fromhex(node.topics[move.topic][1]),
            move.partition,
            move.before,
            move.after,
            move.generation,
        )
        for move in node.moves
    )
    return Plan(
        plan_id,
        node.kind,
        node.broker_id,
        node.by_broker_id,
        node.weight,
        node.registry_version,
        node.created_ms,
        moves,
        node.replicas,
        node.state,
        node.max_bytes_per_second,
    )


def newest_first(plans: Mapping[str, Plan]) -> list[Plan]:
    """Return the plans sorted by creation time, newest first, and then by id."""
    return sorted(plans.values(), key=lambda plan: (-plan.created_ms, plan.plan_id))


def to_remove(plans: Mapping[str, Plan], new: Plan) -> list[str]:
    """Return the ids of the old plans to delete so that KEPT_PLANS remain, including `new`.

    Plans that are still in progress are never deleted.
    """
    others = [plan for plan in newest_first(plans) if plan.plan_id != new.plan_id]
    return [plan.plan_id for plan in others[KEPT_PLANS - 1 :] if plan.state not in IN_PROGRESS]
