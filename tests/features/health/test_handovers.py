"""A planned change of leader is no problem, unless the partition stays without one."""

from ringlog.broker.replicas.raft_group import RaftGroup
from tests.features.health.test_problem_kinds import status_of
from tests.unit.broker.plans_bench import apply, four_brokers, is_done, plan
from tests.unit.broker.replicated import Replicated


def test_no_moment_of_a_decommission_is_unhealthy_or_blocked(monkeypatch):
    cluster = four_brokers()
    step = cluster.step
    leader_counts = set()

    def check_and_step():
        leader_counts.add(len(cluster.leaders()))
        for bench in cluster.brokers.values():
            status = next(filter(None, bench.core.status.in_steps()))
            assert not status.troubles
            assert not status.is_at_risk, status.warnings
            assert not any(move.obstacle for move in status.moves)
        return step()

    monkeypatch.setattr(cluster, "step", check_and_step)
    plan_id = plan(cluster, "decommission", 1)
    apply(cluster, plan_id)
    cluster.until(lambda: is_done(cluster, plan_id))
    assert 0 in leader_counts


def test_a_handover_that_does_not_end_is_stuck(monkeypatch):
    cluster = Replicated()
    monkeypatch.setattr(RaftGroup, "send", lambda *_: None)
    cluster.partition_on(1).group.step_down()
    cluster.advance(1_000)
    assert not status_of(cluster).is_stuck
    cluster.until(lambda: status_of(cluster).is_stuck, patience_ms=5_000)
