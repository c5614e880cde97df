"""What a plan is: moves of replicas, computed and shown before anything is done.

Owns the shape, and where a plan is in its life. Must not know how a plan is made
(`registry.placement.planner`), kept, or carried out (`broker.cluster.reassignment`).

    | state      | apply      | cancel     | all moves have ended |
    |------------|------------|------------|----------------------|
    | made       | running    | cancelled  |                      |
    | running    | running    | cancelling | done                 |
    | cancelling | cancelling | cancelling | cancelled            |
    | done       | refused    | refused    |                      |
    | cancelled  | refused    | cancelled  |                      |

    While replicas move, forth or back, `apply` changes their speed.

Invariants:
    PN1 A move names the assignment that it starts from and its generation: a plan made from
        assignments that have changed since is refused, never applied in part by mistake.
"""

import enum
from collections.abc import Iterable

import msgspec

from ringlog.registry.errors import PlanMissing
from ringlog.registry.model import RegistryState, TopicState


class PlanKind(enum.StrEnum):
    """What a plan is for."""

    JOIN = "join"
    DECOMMISSION = "decommission"
    REPLACE = "replace"
    WEIGHT = "weight"


class PlanState(enum.StrEnum):
    """Where a plan is in its life."""

    MADE = "made"
    RUNNING = "running"
    CANCELLING = "cancelling"
    DONE = "done"
    CANCELLED = "cancelled"


UNDER_WAY = frozenset({PlanState.RUNNING, PlanState.CANCELLING})
"""States in which the controller has something to do for it."""


class Move(msgspec.Struct, frozen=True):
    """One partition's replicas (broker ids, the first the preferred leader), before and after."""

    topic: str
    topic_uuid: bytes
    partition: int
    before: tuple[int, ...]
    after: tuple[int, ...]
    generation: int
    """Of the assignment `before`."""


class MoveState(enum.StrEnum):
    """Where one move is."""

    WAITING = "waiting"
    MOVING = "moving"
    DONE = "done"
    DROPPED = "dropped"
    """The partition is gone, or somebody else has moved it."""


def state_of(move: Move, state: RegistryState) -> MoveState:
    """Where a move is, as the registry's assignments tell."""
    topic = state.topics.get(move.topic)
    if topic is None or topic.topic_uuid != move.topic_uuid or topic.state is TopicState.DELETING:
        return MoveState.DROPPED
    row = topic.partitions[move.partition]
    if row.moving is not None:  # perhaps for a later plan
        return MoveState.MOVING if row.moving.target == move.after else MoveState.DROPPED
    if row.replicas == move.after:
        return MoveState.DONE
    return MoveState.WAITING if row.replicas == move.before else MoveState.DROPPED


def by_state(moves: Iterable[Move], state: RegistryState) -> dict[MoveState, list[Move]]:
    """Moves by where they are, each list in their order."""
    found: dict[MoveState, list[Move]] = {key: [] for key in MoveState}
    for move in moves:
        found[state_of(move, state)].append(move)
    return found


class Plan(msgspec.Struct, frozen=True):
    """Moves that together reach one aim."""

    plan_id: str
    """Hexadecimal, unique."""
    kind: PlanKind
    broker_id: int
    """Who joins, leaves, is replaced or weighed anew."""
    by_broker_id: int
    """Who replaces it; -1 for other kinds."""
    weight: int
    """The new weight of `broker_id`; 0 for other kinds."""
    registry_version: int
    """Version of the registry that the plan was made from."""
    created_ms: int
    moves: tuple[Move, ...]
    replicas: int
    """Replicas of all partitions that were looked at."""
    state: PlanState = PlanState.MADE
    max_bytes_per_second: int = 0
    """Most that one broker sends to new replicas; 0 before it is carried out."""

    @property
    def has_run(self) -> bool:
        """Whether it was ever carried out, or begun to be."""
        return self.max_bytes_per_second > 0


def unknown_plan(plan_id: str) -> PlanMissing:
    """The error for an id that no plan has."""
    return PlanMissing(
        f"no plan {plan_id!r} is kept", hint="ringlog cluster plan list shows those that are"
    )
