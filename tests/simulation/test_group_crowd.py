"""A group of 1,000 members in the cluster simulator.

Simulated time does not depend on the machine's load, so the test measures only the delays that the
rebalance protocol itself causes.
"""

import pytest

from ringlog.tools.simulator.cluster.world import logging_disabled
from tests.simulation.fault_free_group import FaultFreeWorld

MEMBERS = 1_000
"""The number of members, and also of partitions."""
SETTLED_S = 10


@pytest.mark.long
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("apart_us", [0, 10_000])
def test_large_group_balances_soon_after_the_last_join(apart_us: int) -> None:
    world = FaultFreeWorld(partitions=MEMBERS)
    with logging_disabled():
        world._begin()
        world.start_member(0)
        world.until(lambda: world.have_joined(1))
        for number in range(1, MEMBERS):
            world.events.after(number * apart_us, world.start_member, number)
        joined_s = world.until(lambda: world.have_joined(MEMBERS))
        settled_s = world.until(world.is_balanced)
    assert settled_s - joined_s <= SETTLED_S
    assert [len(member.core.assignment) for member in world.members] == [1] * MEMBERS
