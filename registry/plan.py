"""Reassignment plans: lists of replica moves that can be reviewed before they are applied.

`registry.placement.planner` computes plans, and `broker.cluster.reassignment` executes them. The
table gives a plan's next state for each event:

    | state      | apply      | cancel     | all moves have ended |
    |------------|------------|------------|----------------------|
    | made       | running    | cancelled  |                      |
    | running    | running    | cancelling | done                 |
    | cancelling | cancelling | cancelling | cancelled            |
    | done       | rejected   | rejected   |                      |
    | cancelled  | rejected   | cancelled  |                      |

Applying a plan that is running or cancelling only changes its rate limit.

Each move records the assignment and generation that it starts from, so that an outdated plan is
rejected instead of being partly applied.
"""

import enum
from collections.abc import Iterable

import msgspec

from ringlog.registry.errors import PlanMissing
from ringlog.registry.model import RegistryState, TopicState


class PlanKind(enum.StrEnum):
    """The cluster change that a plan carries out."""

    JOIN = "join"
    DECOMMISSION = "decommission"
    REPLACE = "replace"
    WEIGHT = "weight"
    REPLICATION = "replication"
    """Change the replication factor of one topic, and of those that it owns."""
    ASSIGNMENT = "assignment"
    """Move partitions to the brokers that a client has chosen."""


class PlanState(enum.StrEnum):
    """The lifecycle state of a plan."""

    MADE = "made"
    RUNNING = "running"
    CANCELLING = "cancelling"
    DONE = "done"
    CANCELLED = "cancelled"


IN_PROGRESS = frozenset({PlanState.RUNNING, PlanState.CANCELLING})
"""Plan states in which the controller still has moves to execute or roll back."""


class Move(msgspec.Struct, frozen=True):
    """One partition's broker ids before and after a move, with the preferred leader first."""

    topic: str
    topic_uuid: bytes
    partition: int
    before: tuple[int, ...]
    after: tuple[int, ...]
    generation: int
    """Generation of the assignment that the move starts from."""

    @property
    def shrinks(self) -> bool:
        """Whether the partition ends up with fewer replicas."""
        return len(self.after) < len(self.before)


class MoveState(enum.StrEnum):
    """The progress of one move."""

    WAITING = "waiting"
    MOVING = "moving"
    DONE = "done"
    DROPPED = "dropped"
    """The partition was deleted, or was reassigned by something other than this move."""


def state_of(move: Move, state: RegistryState) -> MoveState:
    """Return the progress of a move, derived from the registry's current assignments."""
    topic = state.topics.get(move.topic)
    if topic is None or topic.topic_uuid != move.topic_uuid or topic.state is TopicState.DELETING:
        return MoveState.DROPPED
    row = topic.partitions[move.partition]
    if row.moving is not None:  # possibly for a later plan
        return MoveState.MOVING if row.moving.target == move.after else MoveState.DROPPED
    if row.replicas == move.after:
        return MoveState.DONE
    return MoveState.WAITING if row.replicas == move.before else MoveState.DROPPED


def by_state(moves: Iterable[Move], state: RegistryState) -> dict[MoveState, list[Move]]:
    """Group moves by their progress, keeping their order within each group."""
    found: dict[MoveState, list[Move]] = {key: [] for key in MoveState}
    for move in moves:
        found[state_of(move, state)].append(move)
    return found


class Plan(msgspec.Struct, frozen=True):
    """The replica moves needed for one change to a broker or to a topic's replication factor."""

    plan_id: str
    """Unique id in hexadecimal."""
    kind: PlanKind
    broker_id: int
    """The broker that is added, decommissioned, replaced or reweighted, or -1 if there is none."""
    by_broker_id: int
    """The replacement broker, or -1 for other kinds of plan."""
    weight: int
    """The new weight of `broker_id`, or 0 for other kinds of plan."""
    registry_version: int
    """Registry version from which the plan was computed."""
    created_ms: int
    moves: tuple[Move, ...]
    replicas: int
    """Total number of replicas in the topics that the planner considered."""
    state: PlanState = PlanState.MADE
    max_bytes_per_second: int = 0
    """Maximum rate at which each broker sends data to new replicas, or 0 until applied."""

    @property
    def has_run(self) -> bool:
        """Whether the plan has ever been applied."""
        return self.max_bytes_per_second > 0


def unknown_plan(plan_id: str) -> PlanMissing:
    """Return the error for an unknown plan id."""
    return PlanMissing(
        f"plan {plan_id!r} does not exist",
        hint="list the stored plans with ringlog cluster plan list",
    )
