"""The consumer group parameters of a simulated run, drawn from its seed.

The group has its own random generator, so it does not affect the run's other options.
"""

import random

import msgspec

GROUP_SHARE = 0.25
"""The fraction of seeds that have a consumer group."""
OFFSETS_SHARE = 0.15
"""The fraction of those whose members commit explicit offsets."""


class GroupPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The settings and workload of a group. Shares of records are given per thousand."""

    mode: str
    assignor: str
    members: int
    max_attempts: int
    backoff_ms: int
    retry_order: str
    ack_timeout_ms: int
    session_ms: int
    dead_letters: bool
    fetch_bytes: int
    busy_us: int
    """The mean processing time of a record."""
    life_ms: int
    """The mean time until a member crashes, leaves or is paused."""
    ends: tuple[int, int, int, int]
    """The relative weights with which a member crashes, leaves, is paused or keeps running."""
    poison: int
    """The share of records that are nacked on every attempt."""
    reject: int
    killer: int
    """The share of records that crash the consumer."""
    flaky: int
    """The share of records that are nacked on their first attempt only."""
    silent: int
    """The share of records whose first delivery is never acknowledged."""
    reset_ms: int
    """The mean time between offset resets during the fault phase, or 0 for no resets."""
    commits_offsets: bool = False
    """Whether members commit explicit offsets instead of acking, and resets also skip records."""


def draw_group(seed: int, *, always: bool = False) -> GroupPlan | None:
    """Return the group parameters for a seed, or None if the seed has no group.

    With `always`, there is a group, and its members ack their records.
    """
    rng = random.Random(f"group {seed}")  # noqa: S311  a simulation must be repeatable
    if rng.random() >= GROUP_SHARE and not always:
        return None
    fails = rng.random() < 0.7
    plan = GroupPlan(
        mode=rng.choice(("ordered", "ordered", "shared", "exclusive")),
        assignor=rng.choice(("sticky", "sticky", "roundrobin")),
        members=rng.choice((1, 2, 3, 4)),
        max_attempts=rng.choice((1, 2, 4)),
        backoff_ms=rng.choice((20, 100, 400)),
        retry_order=rng.choice(("continue", "continue", "key", "block")),
        ack_timeout_ms=rng.choice((300, 1_000, 3_000)),
        session_ms=rng.choice((1_200, 2_000, 4_000)),
        dead_letters=rng.random() < 0.8,
        fetch_bytes=rng.choice((600, 4_000, 64_000)),
        busy_us=rng.choice((10, 500, 5_000)),
        life_ms=rng.choice((500, 2_000, 8_000)),
        ends=rng.choice(((1, 1, 1, 1), (1, 0, 0, 1), (0, 1, 0, 1), (0, 0, 1, 1), (0, 0, 0, 1))),
        poison=rng.choice((0, 5, 40)) if fails else 0,
        reject=rng.choice((0, 5, 40)) if fails else 0,
        killer=rng.choice((0, 0, 2)) if fails else 0,
        flaky=rng.choice((0, 50, 300)),
        silent=rng.choice((0, 0, 20)),
        reset_ms=rng.choice((0, 0, 3_000)),
    )
    # Drawn last, so that a seed's other parameters do not depend on it.
    return with_explicit_offsets(plan) if not always and rng.random() < OFFSETS_SHARE else plan


def with_explicit_offsets(plan: GroupPlan) -> GroupPlan:
    """Return a plan with frequent resets, whose members commit offsets as Kafka programs do.

    Such a commit finishes all earlier records, so no record fails.
    """
    return msgspec.structs.replace(
        plan,
        mode="ordered" if plan.mode == "shared" else plan.mode,
        commits_offsets=True,
        reset_ms=1_000,
        busy_us=5_000,
        poison=0,
        reject=0,
        killer=0,
        flaky=0,
        silent=0,
    )
