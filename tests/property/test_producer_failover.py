"""The producer core over replicas: leaders die, hang, step down and are replaced without knowing.

Checked at the end, when everything late has arrived too: what was acknowledged with acks=all is
where it was said to be; nothing is stored twice; what was said to have definitely failed is
nowhere; the records of the partition are in the order given. All along: nothing that was stored is
refused as forgotten when it is sent again, whatever answers wait or get lost.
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
PROVEN = [("send", 0), ("learn", 0), ("arrive", 9), ("commit", 0)]
"""One batch is acknowledged: from here on sixteen may be under way."""

HELD_LONG = [
    *[("send", 0), ("hold", 1), ("arrive", 9), ("commit", 9)],
    *[("send", 1), ("arrive", 9), ("commit", 9)] * 40,
]
"""A batch is stored, its answer waits for another partition, and forty are sent behind it."""


@given(st.lists(OPS, max_size=120))
@example([*HELD_LONG, ("wait", 5), ("learn", 0)])
@example([*HELD_LONG, ("elect", 1), ("learn", 0), ("learn", 0)])
@example([*HELD_LONG, ("elect", 2), ("wait", 3), ("learn", 0), ("learn", 0)])
@example(
    [*PROVEN, ("send", 3), ("send", 3), ("arrive", 9), ("elect", 2), ("wait", 3), ("learn", 0)]
)
def test_acks_all_over_changes_of_leader(steps: list[tuple[str, int]]) -> None:
    run(World(), [*PROVEN, *steps])


@given(st.lists(OPS, max_size=120))
# A broker leads twice, and what it had acknowledged alone was cut in between: it knows nobody then.
@example(
    [("learn", 10), ("learn", 10), ("elect", 0), ("learn", 5), ("elect", 0), ("send", 1)]
    + [("send", 10), ("arrive", 1)]
)
def test_acks_1_keeps_order_and_never_duplicates(steps: list[tuple[str, int]]) -> None:
    run(World(acks=1), [*PROVEN[:-1], *steps])


@given(st.integers(0, 2**32))
def test_long_runs_of_sixteen_in_flight(seed: int) -> None:
    rng = random.Random(seed)
    world = World()
    names = ["send"] * 6 + ["arrive"] * 7 + ["commit"] * 4 + ["learn"] * 2
    names += ["wait", "elect", "hold"]
    steps = []
    for _ in range(rng.randrange(300)):
        kind = rng.random() < 0.7
        steps.append((rng.choice(names), 9 if kind else rng.randrange(12)))
    run(world, [*PROVEN, *steps])


@given(st.integers(0, 2**32))
def test_answers_that_wait_and_get_lost_while_others_come(seed: int) -> None:
    rng = random.Random(seed)
    acks: Acks = rng.choice(["all", 1])
    steps = []
    for _ in range(rng.randrange(1, 6)):
        steps += [("send", 0), ("hold", 1), ("arrive", 9)]
        for _ in range(rng.randrange(30)):
            steps += [("send", 1), ("arrive", 9), ("commit", 9)]
        mishap = [("wait", 5), ("elect", rng.randrange(12)), ("hold", 0), ("arrive", 0)]
        steps += [rng.choice(mishap), ("learn", 0), ("wait", rng.randrange(4)), ("arrive", 9)]
    run(World(acks), [*PROVEN, *steps])


def test_a_leader_that_hangs_costs_patience_and_not_the_whole_timeout() -> None:
    world = World()
    world.is_kind = True
    for op, number in PROVEN:
        world.step(op, number)
    world.step("send", 3)
    world.step("arrive", 9)
    world.step("elect", 2)
    began_ms = world.now_ms
    while len(world.ended) < len(world.given):
        world.now_ms += 10
        world.learn()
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


def test_with_acks_1_the_next_leader_may_know_nobody_and_take_any_first_batch() -> None:
    world = World(acks=1)
    world.is_kind = True
    for op, number in PROVEN[:-1]:
        world.step(op, number)
    world.elect(1)
    world.log, world.committed = Log(), 0
    world.learn()
    for op, number in (("send", 1), ("send", 1), ("arrive", 1), ("arrive", 9)):
        world.step(op, number)
    world.finish()
    check(world)
    assert len(world.log.values) == 4


def test_a_definite_failure_needs_a_refusal_of_each_attempt() -> None:
    world = World()
    for op, number in PROVEN:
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
