"""Members keep their sessions when the coordinator hangs for longer than the session timeout.

Client connections to the hung broker stay open, as real ones do for a while, so the members must
detect the hang themselves. `tests/cluster/test_group_coordinators.py` covers killed coordinators.
"""

import pytest

from ringlog.client.protocol.groups import coordinator_partition
from ringlog.tools.simulator.cluster.broker_process import BrokerProcess
from ringlog.tools.simulator.cluster.groups.group_workload import GROUP_ID
from ringlog.tools.simulator.cluster.introspection import coordinators_of
from ringlog.tools.simulator.cluster.world import logging_disabled
from tests.simulation.fault_free_group import FaultFreeWorld
from tests.simulation.test_group_join import PARTITIONS, load, longest_gap_ms

MEMBERS = 3
PACE_US = 100_000
LOOKUP_INTERVAL_MS = 1_000
"""The interval at which a member looks up its coordinator while it gets no responses."""
SLACK_MS = 500


def coordinators(world: FaultFreeWorld) -> list[BrokerProcess]:
    """Return the brokers that consider themselves the group's coordinator."""
    number = coordinator_partition(GROUP_ID)
    return [
        broker
        for broker in world.brokers.values()
        if broker.core is not None and number in coordinators_of(broker.core)
    ]


@pytest.mark.parametrize("session_ms", [1_000, pytest.param(3_000, marks=pytest.mark.long), 10_000])
@pytest.mark.parametrize("works", [True, False])
def test_members_keep_their_sessions_when_the_coordinator_hangs(
    session_ms: int, *, works: bool
) -> None:
    world = FaultFreeWorld(PARTITIONS, session_timeout_ms=session_ms)
    with logging_disabled():
        world._begin()
        for number in range(MEMBERS):
            world.start_member(number)
        world.until(lambda: world.have_joined(MEMBERS) and world.is_balanced())
        if works:
            producer = world.client("p")
            producer.call(lambda: load(producer, PACE_US))
        world.until(lambda: len(world.processed) >= PARTITIONS or not works)
        ids = [member.core.member.member_id for member in world.members]
        (hung,) = coordinators(world)
        hung.pause()
        world.peers.start_timeouts(hung.name)
        hung_us = world.events.now_us
        replaced_s = world.until(lambda: len(coordinators(world)) == 2)
        end_us = max(world.events.now_us, hung_us + session_ms * 1000) + 2_500_000
        world.until(lambda: world.events.now_us >= end_us)
    members = [member.core.member for member in world.members]
    assert [member.member_id for member in members] == ids
    assert not any(
        one.core.member.is_lapsed(one.client.clock.monotonic_ms()) for one in world.members
    )
    if works:
        gap_ms = longest_gap_ms(world, hung_us, end_us)
        assert gap_ms <= replaced_s * 1000 - hung_us / 1000 + LOOKUP_INTERVAL_MS + SLACK_MS
