"""What a consumer group of a simulated run is like: drawn from the seed, beside everything else.

Owns the swarm of groups. Must not know members or brokers.

Invariants:
    SGP1 Whether a seed has a group, and which, changes nothing else of its options.
"""

import random

import msgspec

SHARE = 0.25
"""Of the seeds, these have a group."""


class GroupPlan(msgspec.Struct, frozen=True, kw_only=True):
    """One group. Times in milliseconds of the world, shares of records per thousand."""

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
    """Mean time that a record takes."""
    life_ms: int
    """Mean time until something becomes of a member."""
    ends: tuple[int, int, int, int]
    """Weights: it dies, leaves, stands still, or stays."""
    poison: int
    """Records that always fail."""
    reject: int
    killer: int
    """Records that end the process which has them."""
    flaky: int
    """Records that fail once."""
    silent: int
    """Records whose first delivery gets no verdict."""
    reset_ms: int
    """Mean time between two resets; 0: there is none before calm."""


def draw_group(seed: int, *, always: bool = False) -> GroupPlan | None:
    """The group of a seed; None: it has none."""
    rng = random.Random(f"group {seed}")  # noqa: S311  a simulation must be repeatable
    if rng.random() >= SHARE and not always:
        return None
    fails = rng.random() < 0.7
    return GroupPlan(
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
