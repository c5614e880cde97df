"""Detecting abandoned loops over a consumer."""

from dataclasses import dataclass

from ringlog.client.consumer.iterations import Iteration, replace_abandoned
from tests.unit.client.group.acks.test_in_flight import record


@dataclass(eq=False)
class Runner:
    lives: bool = True


def loop_of(runner: Runner, offset: int | None = None) -> Iteration[Runner]:
    loop = Iteration(runner, lambda one: one.lives)
    loop.last_record = None if offset is None else record(offset)
    return loop


def test_loops_of_the_same_or_an_ended_runner_are_abandoned_once() -> None:
    mine, other, ended = Runner(), Runner(), Runner(lives=False)
    beside, new = loop_of(other, 0), loop_of(mine)
    loops = [beside, loop_of(mine, 1), loop_of(ended, 2), loop_of(Runner(), 3), loop_of(ended)]
    assert [one.offset for one in replace_abandoned(loops, new)] == [1, 2, 3]
    assert loops == [beside, new]
