"""A thousand members of one group, in the simulator: the shipped members, brokers and coordinators.

Nothing stalls there but by what the product does itself, so it shows how many rounds a crowd needs,
and what they cost in processor time, whatever else this machine has to do.
"""

import json
import sys
import time

import pytest

from ringlog.tools.simulator.cluster.world import silence
from tests.simulation.calm_groups import CalmWorld

MEMBERS = 1_000
"""And as many partitions."""
SETTLED_S = 10


@pytest.mark.long
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("apart_us", [0, 10_000])
def test_a_crowd_settles_soon(apart_us: int) -> None:
    world = CalmWorld(partitions=MEMBERS)
    with silence():
        world._begin()
        world.come(0)
        began_s, began_cpu_s = world.until(lambda: world.are_in(1)), time.process_time()
        for number in range(1, MEMBERS):
            world.events.after(number * apart_us, world.come, number)
        joined_s = world.until(lambda: world.are_in(MEMBERS))
        settled_s = world.until(world.is_settled)
    row = {
        "ms between two": apart_us / 1000,
        "joined after s": round(joined_s - began_s, 1),
        "settled behind the last join s": round(settled_s - joined_s, 1),
        "processor s": round(time.process_time() - began_cpu_s, 1),
    }
    sys.stdout.write(json.dumps(row) + "\n")
    assert settled_s - joined_s <= SETTLED_S
