"""Creating, listing, applying and cancelling plans."""

import pytest

from ringlog.client.errors import Busy, InvalidRequest, NotController
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import messages as m
from tests.unit.broker import plans_bench
from tests.unit.broker.cluster.test_controller import create
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.replicated import Replicated


def plan(kind: str = "decommission", broker: int = 3) -> c.MakePlanRequest:
    return c.MakePlanRequest(kind, broker, -1, 0, 10_000)


def test_new_plan_is_stored_and_returned_but_moves_nothing() -> None:
    cluster = ClusterBench(3)
    create(cluster, partitions=9)
    before = cluster.topic()
    made = cluster.controller.request(m.ApiKey.MAKE_PLAN, plan(), c.PlanDescription)
    held = sum(row.replicas == (3,) for row in before.partitions)
    assert len(made.moves) == held
    assert all(move.before == [3] and move.after != [3] for move in made.moves)
    assert cluster.topic() == before
    body = c.ListPlansRequest(1000)
    kept = cluster.brokers[2].request(m.ApiKey.LIST_PLANS, body, c.ListPlansResponse)
    assert kept.plans == [made]


def test_only_the_controller_changes_plans() -> None:
    cluster = ClusterBench(2)
    with pytest.raises(NotController):
        cluster.brokers[2].request(m.ApiKey.MAKE_PLAN, plan(), c.PlanDescription)


def test_unknown_plan_kind_lists_the_valid_kinds() -> None:
    cluster = ClusterBench(2)
    with pytest.raises(InvalidRequest) as caught:
        cluster.controller.request(m.ApiKey.MAKE_PLAN, plan("explode"), c.PlanDescription)
    assert "decommission" in caught.value.hint


def test_invalid_plan_is_rejected_with_the_reason() -> None:
    cluster = ClusterBench(2)
    with pytest.raises(InvalidRequest, match="9"):
        cluster.controller.request(m.ApiKey.MAKE_PLAN, plan(broker=9), c.PlanDescription)


def test_copy_rate_below_the_minimum_is_rejected() -> None:
    cluster = plans_bench.four_brokers()
    reply = plans_bench.send_apply(cluster, "ab", speed=65_535)
    with pytest.raises(InvalidRequest, match="65535"):
        reply.result(c.PlanDescription)


def test_two_plans_applied_concurrently_do_not_both_start() -> None:
    cluster = plans_bench.four_brokers()
    ids = [plans_bench.plan(cluster, "replace", old, by=4) for old in (2, 3)]
    first, second = (plans_bench.send_apply(cluster, plan_id) for plan_id in ids)
    cluster.settle()
    assert first.result(c.PlanDescription).state == "running"
    with pytest.raises(Busy, match="another plan"):
        second.result(c.PlanDescription)


def test_running_plan_reports_progress_and_accepts_a_new_rate() -> None:
    cluster = plans_bench.four_brokers()
    cluster.bench(4).hold_flushes = True
    plan_id = plans_bench.plan(cluster, "replace", 2, by=4)
    plans_bench.apply(cluster, plan_id)
    cluster.advance(2_000)
    body = c.ListPlansRequest(1000)
    for bench in cluster.brokers.values():
        (found,) = bench.request(m.ApiKey.LIST_PLANS, body, c.ListPlansResponse).plans
        (move,) = found.moves
        assert (found.state, move.state, move.percent) == ("running", "moving", 0)
    reply = plans_bench.send_apply(cluster, plan_id, speed=70_000)
    cluster.advance(1_000)
    assert reply.result(c.PlanDescription).max_bytes_per_second == 70_000
    moving = plans_bench.current_assignment(cluster).moving
    assert moving is not None
    assert moving.max_bytes_per_second == 70_000


def test_plan_overtaken_by_another_is_stale_and_shows_no_progress() -> None:
    cluster = plans_bench.four_brokers()
    ids = [plans_bench.plan(cluster, "replace", 2, by=4) for _ in range(2)]
    plans_bench.apply(cluster, ids[0])
    cluster.until(lambda: plans_bench.is_done(cluster, ids[0]))
    body = c.ListPlansRequest(1000)
    plans = cluster.controller.request(m.ApiKey.LIST_PLANS, body, c.ListPlansResponse).plans
    found = {one.plan_id: (one.state, one.moves[0].state, one.moves[0].percent) for one in plans}
    assert found == {ids[0]: ("done", "done", 100), ids[1]: ("stale", "waiting", 0)}
    assert plans_bench.cancel(cluster, ids[1]) == "cancelled"


def report_free_space(cluster: Replicated, broker: int, free_bytes: int) -> None:
    """Tell all brokers that one of them has this much space above its reserve."""
    bench = cluster.bench(broker)
    bench.core._space.reserve_bytes = bench.disk.directory().free_bytes() - free_bytes
    cluster.advance(2_000)


def test_plan_without_disk_space_is_rejected_on_create_and_on_apply() -> None:
    cluster = plans_bench.four_brokers()
    plan_id = plans_bench.plan(cluster, "replace", 2, by=4)
    report_free_space(cluster, 4, 60_000)
    another = cluster.controller.send(
        m.ApiKey.MAKE_PLAN, c.MakePlanRequest("replace", 2, 4, 0, 10_000)
    )
    reply = plans_bench.send_apply(cluster, plan_id)
    cluster.settle()
    for refused in (another, reply):
        why = "broker 4 needs 65536 bytes and has 0 free above its disk_reserve_bytes"
        with pytest.raises(InvalidRequest, match=why) as caught:
            refused.result(c.PlanDescription)
        assert "free some space on that broker" in caught.value.hint
    assert [one.plan_id for one in cluster.shared.plans] == [plan_id]
    assert plans_bench.state(cluster, plan_id) == "made"


def test_plan_that_runs_out_of_space_waits_with_a_reason_and_resumes() -> None:
    cluster = Replicated(1, spare=1, moves_at_once=1)
    topic = m.CreateTopicRequest("many", 6, 1, {}, b"", 10_000)
    made = cluster.controller.send(m.ApiKey.CREATE_TOPIC, topic)
    cluster.settle()
    made.result(m.CreateTopicResponse)
    plan_id = plans_bench.plan(cluster, "decommission", 1)
    plans_bench.apply(cluster, plan_id)
    report_free_space(cluster, 2, 0)
    cluster.advance(20_000)
    for bench in cluster.brokers.values():
        (found,) = bench.request(
            m.ApiKey.LIST_PLANS, c.ListPlansRequest(1000), c.ListPlansResponse
        ).plans
        states = {move.state for move in found.moves}
        assert (found.state, states) == ("running", {"done", "waiting"})
        assert found.waits_because.startswith("broker 2 needs 65536 bytes and has 0 free")
    cluster.bench(2).core._space.reserve_bytes = 0
    cluster.until(lambda: plans_bench.is_done(cluster, plan_id))


def test_partition_size_is_the_one_last_reported_by_its_leader() -> None:
    cluster = plans_bench.four_brokers()
    cluster.produce(bytes(300_000))
    report_free_space(cluster, 4, 300_000)
    assert plans_bench.plan(cluster, "replace", 3, by=4), "the new size is not gossiped yet"
    cluster.advance(80_000)
    reply = cluster.controller.send(m.ApiKey.MAKE_PLAN, c.MakePlanRequest("replace", 2, 4, 0, 9))
    cluster.settle()
    with pytest.raises(InvalidRequest, match="needs 393216 bytes and has 262144 free"):
        reply.result(c.PlanDescription)
