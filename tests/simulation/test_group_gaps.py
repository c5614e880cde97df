"""A simulated group nacks, rewinds and crashes inside joined batches and across gaps."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from ringlog.tools.simulator.cluster.groups.group_options import draw_group
from ringlog.tools.simulator.cluster.groups.group_workload import GroupWorkload
from ringlog.tools.simulator.cluster.options import Topic, draw_options
from ringlog.tools.simulator.cluster.world import ClusterWorld
from tests.fixtures.gaps import JoinedBatches
from tests.fixtures.seeds import seeds


def run(seed, mode):
    """Return the counts of a run, and the outcomes of records inside joined batches with gaps."""
    group = replace(
        draw_group(seed, always=True),
        mode=mode,
        members=2,
        max_attempts=2,
        backoff_ms=20,
        session_ms=1_200,
        dead_letters=True,
        fetch_bytes=4_000,
        life_ms=8_000,
        poison=20,
        killer=60,
        flaky=150,
        silent=0,
        reset_ms=3_000,
    )
    options = replace(
        draw_options(seed),
        brokers=1,
        clock_rates=(1_000,),
        topics=(Topic("t0", 1, 1, {"cleanup.policy": "compact", "retention.ms": "-1"}),),
        producers=1,
        consumers=0,
        send_ms=30,
        value_bytes=30,
        troubles={"compact": 700},
        outage="",
        group=group,
        is_compacted=True,
    )
    world, inside, outcome_of = (
        ClusterWorld(seed, options=options),
        set(),
        GroupWorkload._outcome_of,
    )

    def noting(workload, record):
        outcome = outcome_of(workload, record)
        if joined.has_inside(record.offset):
            inside.add(outcome.name)
        return outcome

    with JoinedBatches() as joined, patch.object(GroupWorkload, "_outcome_of", noting):
        world.run(2_500)
    return world.summary(), inside


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_failures_occur_inside_joined_batches_with_gaps(mode):
    found = (run(seed, mode) for seed in range(1, 20))
    counts = next(counts for counts, inside in found if inside >= {"ACK", "NACK", "DEATH"})
    assert counts["gaps passed"] > 20
    assert counts["OffsetCommitted"]


@seeds()
@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_invariants_hold(seed, mode):
    assert run(seed, mode)[0]["group records"]
