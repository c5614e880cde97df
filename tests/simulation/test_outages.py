"""Lasting faults: work goes on, or the status of every broker names a problem."""

import pytest
from msgspec.structs import replace

from ringlog.broker.health.reports import ProblemReports
from ringlog.tools.simulator.cluster.options import Topic, draw_options
from ringlog.tools.simulator.cluster.world import ClusterWorld
from ringlog.tools.simulator.violation import Violation


def run(outage):
    options = replace(
        draw_options(1),
        brokers=3,
        clock_rates=(1_000,) * 3,
        topics=(Topic("t0", 2, 3, {}),),
        troubles={},
        consumers=0,
        group=None,
        ends_dark=False,
        outage=outage,
    )
    world = ClusterWorld(1, options=options)
    world.run(500)
    assert world.summary()[f"outage {outage}"] == 1
    return world.summary()


@pytest.mark.parametrize("outage", ["link", "one-way-link", "one-way-broker"])
def test_work_goes_on_while_a_majority_is_connected(outage):
    assert "stuck work" not in run(outage)


@pytest.mark.parametrize("outage", ["all-links", "hung-disks"])
def test_stuck_work_is_reported(outage):
    assert run(outage)["stuck work"]


def test_the_check_notices_brokers_that_keep_quiet(monkeypatch):
    monkeypatch.setattr(ProblemReports, "publish", lambda *_: None)
    with pytest.raises(Violation, match="names no problem"):
        run("hung-disks")
