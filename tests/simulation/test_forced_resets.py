"""Forced resets hold beside simulated workers that commit explicit offsets (GR10)."""

import pytest
from msgspec.structs import replace

from ringlog.client.group.joining.previous_grants import Resets
from ringlog.tools.simulator.cluster.groups.group_options import draw_group, with_explicit_offsets
from ringlog.tools.simulator.cluster.options import draw_options
from ringlog.tools.simulator.cluster.world import ClusterWorld
from ringlog.tools.simulator.violation import Violation
from tests.fixtures.seeds import seeds


def run(seed, *, has_faults):
    group = with_explicit_offsets(draw_group(seed, always=True))
    options = replace(draw_options(seed), group=replace(group, reset_ms=300), consumers=0)
    if not has_faults:
        options = replace(options, troubles={}, outage="", send_ms=10)
    world = ClusterWorld(seed, options=options)
    world.run(4_000)
    return world.summary()


@seeds(0, 1)
@pytest.mark.parametrize("has_faults", [False, True])
def test_each_reset_holds(seed, has_faults):
    assert run(seed, has_faults=has_faults)["group states compared"]


def test_a_producer_goes_on_when_a_broker_with_a_full_send_window_leaves_the_metadata():
    assert run(519274551, has_faults=True)["group states compared"]


def test_a_worker_repeats_a_last_commit_that_a_full_disk_has_refused():
    assert run(51572899, has_faults=True)["group states compared"]


@pytest.mark.parametrize("text", ["not polled since", "undoes the reset"], ids=["rewind", "skip"])
def test_a_late_commit_is_found_if_the_consumer_sends_it(text, monkeypatch):
    def violations():
        for seed in range(30):
            try:
                run(seed, has_faults=False)
            except Violation as violation:
                yield str(violation)

    monkeypatch.setattr(Resets, "is_stale", lambda *_: False)
    assert any("GR10" in found and text in found for found in violations())
