"""The producer core with leaders that die, hang, step down or are replaced without noticing.

After all delayed requests have arrived, the tests check that:

- records acknowledged with acks=all are at their reported offsets;
- records reported as definitely failed are not stored;
- the partition has its records in send order, without duplicates.

Throughout, the retry of a stored batch must never be rejected because the broker forgot the batch.
"""

import random

from hypothesis import example, given
from hypothesis import strategies as st

from ringlog.client.errors import DeliveryExpired
from ringlog.client.producer.config import Acks
from tests.property.replicated_partition import Log, World, check


def run(world: World, steps: list[tuple[str, int]]) -> None:
    for op, number in steps:
        world.step(op, number)
    world.finish()
    check(world)


OPS = st.tuples(
    st.sampled_from(
        ["send", "send", "send", "arrive", "arrive", "arrive", "commit", "commit"]
        + ["learn", "learn", "elect", "wait", "haunt", "hold"]
    ),
    st.integers(0, 11),
)
FIRST_BATCH_ACKED = [("send", 0), ("learn", 0), ("arrive", 9), ("commit", 0)]
"""Steps that get a first batch acknowledged, after which 16 batches may be in flight."""

HELD_LONG = [
    *[("send", 0), ("hold", 1), ("arrive", 9), ("commit", 9)],
    *[("send", 1), ("arrive", 9), ("commit", 9)] * 40,
]
"""Steps that store a batch, hold back its response, and send 40 more batches."""


@given(st.lists(OPS, max_size=120))
@example([*HELD_LONG, ("wait", 5), ("learn", 0)])
@example([*HELD_LONG, ("elect", 1), ("learn", 0), ("learn", 0)])
@example([*HELD_LONG, ("elect", 2), ("wait", 3), ("learn", 0), ("learn", 0)])
@example(
    [
        *FIRST_BATCH_ACKED,
        ("send", 3),
        ("send", 3),
        ("arrive", 9),
        ("elect", 2),
        ("wait", 3),
        ("learn", 0),
    ]
)
def test_acks_all_loses_nothing_across_leader_changes(steps: list[tuple[str, int]]) -> None:
    run(World(), [*FIRST_BATCH_ACKED, *steps])


@given(st.lists(OPS, max_size=120))
# A broker leads twice. In between, its uncommitted batches are truncated, so it forgets the
# producer.
@example(
    [("learn", 10), ("learn", 10), ("elect", 0), ("learn", 5), ("elect", 0), ("send", 1)]
    + [("send", 10), ("arrive", 1)]
)
def test_acks_1_keeps_order_and_never_duplicates(steps: list[tuple[str, int]]) -> None:
    run(World(acks=1), [*FIRST_BATCH_ACKED[:-1], *steps])


@given(st.integers(0, 2**32))
def test_guarantees_hold_in_long_runs_with_16_batches_in_flight(seed: int) -> None:
    rng = random.Random(seed)
    world = World()
    names = ["send"] * 6 + ["arrive"] * 7 + ["commit"] * 4 + ["learn"] * 2
    names += ["wait", "elect", "hold"]
    steps = []
    for _ in range(rng.randrange(300)):
        kind = rng.random() < 0.7
        steps.append((rng.choice(names), 9 if kind else rng.randrange(12)))
    run(world, [*FIRST_BATCH_ACKED, *steps])


@given(st.integers(0, 2**32))
def test_guarantees_hold_when_held_responses_are_lost(seed: int) -> None:
    rng = random.Random(seed)
    acks: Acks = rng.choice(["all", 1])
    steps = []
    for _ in range(rng.randrange(1, 6)):
        steps += [("send", 0), ("hold", 1), ("arrive", 9)]
        for _ in range(rng.randrange(30)):
            steps += [("send", 1), ("arrive", 9), ("commit", 9)]
        mishap = [("wait", 5), ("elect", rng.randrange(12)), ("hold", 0), ("arrive", 0)]
        steps += [rng.choice(mishap), ("learn", 0), ("wait", rng.randrange(4)), ("arrive", 9)]
    run(World(acks), [*FIRST_BATCH_ACKED, *steps])


def test_producer_abandons_a_hanging_leader_before_the_request_timeout() -> None:
    world = World()
    world.is_fault_free = True
    for op, number in FIRST_BATCH_ACKED:
        world.step(op, number)
    world.step("send", 3)
    world.step("arrive", 9)
    world.step("elect", 2)
    began_ms = world.now_ms
    while len(world.ended) < len(world.given):
        world.now_ms += 10
        world.refresh_metadata()
        world.settle()
        while world.flights:
            world.arrive(9)
        world.commit(99)
        world.settle()
    assert world.withdrawn > 0
    assert 1_000 <= world.now_ms - began_ms <= 1_100
    assert all(batch.error is None for batch in world.given)
    world.finish()
    check(world)


def test_acks_1_keeps_order_when_the_new_leader_does_not_know_the_producer() -> None:
    world = World(acks=1)
    world.is_fault_free = True
    for op, number in FIRST_BATCH_ACKED[:-1]:
        world.step(op, number)
    world.elect(1)
    world.log, world.committed = Log(), 0
    world.refresh_metadata()
    for op, number in (("send", 1), ("send", 1), ("arrive", 1), ("arrive", 9)):
        world.step(op, number)
    world.finish()
    check(world)
    assert len(world.log.values) == 4


def test_failure_is_definite_when_every_attempt_was_rejected() -> None:
    world = World()
    for op, number in FIRST_BATCH_ACKED:
        world.step(op, number)
    world.step("send", 1)
    (batch,) = [one for one in world.given if not one.done]
    while not batch.done:
        while world.flights:
            world.arrive(1)
        world.now_ms += 100
        world.settle()
    assert type(batch.error) is DeliveryExpired
    world.finish()
    check(world)
