"""Lasting faults: work goes on, or the status of every broker names a problem."""

import pytest
from msgspec.structs import replace

from ringlog.broker.health.reports import ProblemReports
from ringlog.broker.health.stall_rules import StallRules
from ringlog.broker.replicas.raft_group import RaftGroup
from ringlog.tools.simulator.cluster.groups.group_options import draw_group
from ringlog.tools.simulator.cluster.options import BAD_DISKS, FAULT_KINDS, Topic, draw_options
from ringlog.tools.simulator.cluster.world import ClusterWorld
from ringlog.tools.simulator.transactions.world import TransactionWorld
from ringlog.tools.simulator.violation import Violation


def run(outage, group=None):
    options = replace(
        draw_options(1),
        brokers=3,
        clock_rates=(1_000,) * 3,
        topics=(Topic("t0", 2, 3, {}),),
        troubles={},
        consumers=0,
        group=group,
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


@pytest.mark.timeout(600)
@pytest.mark.parametrize("outage", BAD_DISKS)
def test_all_work_finishes_beside_one_bad_disk(outage):
    group = replace(
        draw_group(1, always=True),
        members=1,
        dead_letters=True,
        reject=300,
        killer=0,
        session_ms=4_000,
    )
    assert run(outage, group)["dead letters"] > 5


@pytest.mark.long
@pytest.mark.parametrize("outage", BAD_DISKS)
def test_transactions_finish_beside_one_bad_disk(outage):
    world = TransactionWorld(12, without=FAULT_KINDS)
    world.options = replace(world.options, outage=outage, ends_dark=False)
    world.run(500)
    assert world.summary()[f"outage {outage}"] == 1


def test_a_withdrawn_leader_steps_down_if_its_transfers_fail(monkeypatch):
    monkeypatch.setattr(RaftGroup, "transfer", lambda *_: None)
    assert run("one-hung-disk")["write stored"] > 20


@pytest.mark.parametrize("outage", ["one-hung-disk", "one-slow-disk"])
def test_the_check_notices_a_broker_that_keeps_its_roles(outage, monkeypatch):
    monkeypatch.setattr(StallRules, "decide", lambda *_: None)
    with pytest.raises(Violation, match="PROGRESS"):
        run(outage)
