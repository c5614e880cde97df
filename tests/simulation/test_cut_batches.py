"""A simulated pool leases parts of batches, while it retries, crashes and is reset."""

from collections import Counter
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from ringlog.client.fetch import partition_state
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.cutting import IndexedBatch
from ringlog.tools.simulator.cluster.groups.group_options import draw_group
from ringlog.tools.simulator.cluster.options import Topic, draw_options
from ringlog.tools.simulator.cluster.world import ClusterWorld
from ringlog.tools.simulator.violation import Violation
from tests.fixtures.seeds import seeds


def run(seed, policy):
    """Return the counts of a run."""
    group = replace(
        draw_group(seed, always=True),
        mode="shared",
        members=3,
        max_attempts=4,
        backoff_ms=20,
        session_ms=1_200,
        life_ms=2_000,
        ends=(1, 1, 0, 1),
        flaky=300,
        reset_ms=3_000,
    )
    options = replace(
        draw_options(seed),
        brokers=1,
        clock_rates=(1_000,),
        topics=(Topic("t0", 1, 1, {"cleanup.policy": policy, "retention.ms": "-1"}),),
        producers=1,
        consumers=0,
        send_ms=15,
        value_bytes=30,
        troubles={"compact": 700} if policy == "compact" else {},
        outage="",
        group=group,
        is_compacted=policy == "compact",
    )
    world = ClusterWorld(seed, options=options)
    cuts = Counter()
    cut = IndexedBatch.cut

    def counting(batch, ranges):
        cuts["compacted batches cut" if batch.header.has_gaps else "full batches cut"] += 1
        return cut(batch, ranges)

    with patch.object(IndexedBatch, "cut", counting):
        world.run(2_500)
    return Counter(world.summary()) + cuts


def test_runs_include_cuts_resets_and_leases_that_cannot_be_sent():
    wanted = {"compacted batches cut", "full batches cut", "OffsetCommitted", "unsent leases"}
    for seed in range(7, 60):
        wanted -= set(run(seed, "compact"))
        if not wanted:
            return
    pytest.fail(f"no seed had {wanted}")


def test_taking_a_cut_batch_for_a_compacted_one_is_detected(monkeypatch):
    fetched_data = partition_state.FetchedData

    def trusting_the_header(data, _base_offset, *rest):
        return fetched_data(data, read_header(data).base_offset, *rest)

    monkeypatch.setattr(partition_state, "FetchedData", trusting_the_header)
    with pytest.raises(Violation, match="never acked"):
        [run(seed, "delete") for seed in range(20)]


def test_a_failure_that_crosses_a_reset_keeps_its_attempt():
    assert run(679_057_426, "compact")["OffsetCommitted"]


@seeds()
@pytest.mark.parametrize("policy", ["delete", "compact"])
def test_invariants_hold(seed, policy):
    assert run(seed, policy)["group records"]
