"""A stuck move reports its cause and a remedy, in the plan list and when it blocks a plan."""

import pytest

from ringlog.broker.replicas.reconfiguration import STALL_MS
from ringlog.client.errors import InvalidRequest
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import messages as m
from tests.faults.brokers import FIRST, Brokers
from tests.unit.broker.handlers.admin.test_cluster import describe
from tests.unit.broker.plans_bench import apply, cancel, four_brokers, plan, send_apply, state
from tests.unit.broker.replicated import Replicated


def obstacles(cluster: Replicated, besides: int = 0) -> set[str]:
    """Return the obstacle of the only active move according to each broker except `besides`."""
    body = c.ListPlansRequest(1000)
    found = set()
    for bench in (bench for number, bench in cluster.brokers.items() if number != besides):
        plans = bench.request(m.ApiKey.LIST_PLANS, body, c.ListPlansResponse).plans
        (move,) = (one for row in plans for one in row.moves if one.state == "moving")
        found.add(move.obstacle)
    return found


def test_stalled_move_is_reported_until_it_progresses() -> None:
    cluster = four_brokers()
    cluster.bench(4).hold_flushes = True
    made = plan(cluster, "replace", 3, by=4)
    apply(cluster, made)
    cluster.advance(STALL_MS - 5_000)
    assert obstacles(cluster) == {""}
    cluster.produce(b"c")
    cluster.advance(10_000)
    (why,) = obstacles(cluster)
    assert why.startswith("no progress for a minute: producers write faster")
    assert f"copy rate with ringlog cluster apply {made} --max-bytes-per-second N" in why
    cluster.bench(4).hold_flushes = False
    cluster.until(lambda: cluster.topic().partitions[0].replicas == (1, 2, 4))
    cluster.advance(2 * STALL_MS)
    cluster.bench(3).hold_flushes = True
    apply(cluster, plan(cluster, "replace", 4, by=3))
    cluster.advance(5_000)
    assert obstacles(cluster) == {""}, "each move has its own stall timer"


def test_leader_that_cannot_read_the_data_to_copy_is_reported_with_its_damage() -> None:
    """Producers and the copy rate are not blamed, and deleting the lost records clears it."""
    brokers = Brokers(spare=1)
    for number in (1, 2, 3):
        brokers.bench(number).disk.damage(FIRST, 5_000, b"damage")
    plan_id = plan(brokers, "replace", 3, by=4)
    apply(brokers, plan_id)
    brokers.advance(STALL_MS + 10_000)
    (why,) = obstacles(brokers)
    assert why.startswith("its leader, broker 1, cannot read the data to copy: records of")
    assert "no replica can read offset 0" in why
    way_out = "ringlog topic delete-records t --partition 0 --before-offset 2; "
    assert f"no replica can copy past these records until you run {way_out}" in why
    for number in (1, 4):
        (warning,) = describe(brokers.bench(number)).warnings
        assert warning.startswith("broker 1 leads partition t-0 and cannot read all of it: records")
        assert way_out in warning
    brokers.delete_records(2)
    brokers.until(lambda: state(brokers, plan_id) == "done", STALL_MS)
    assert describe(brokers.bench(1)).warnings == []


def test_every_broker_reports_moves_without_the_registry() -> None:
    cluster = four_brokers()
    cluster.bench(4).hold_flushes = True
    apply(cluster, plan(cluster, "replace", 3, by=4))
    cluster.advance(2_000)
    for registry in cluster.registries.values():
        registry.is_disconnected = True
        registry.catch_up()
    cluster.advance(2_000)
    row = cluster.topic().partitions[0]
    for bench in cluster.brokers.values():
        found = bench.request(
            m.ApiKey.DESCRIBE_CLUSTER, c.DescribeClusterRequest(), c.DescribeClusterResponse
        )
        assert not found.registry_connected
        assert found.moves == [c.PlanMove("t", 0, [1, 2, 3], [1, 2, 4], row.generation, "moving")]


def refusal(cluster: Replicated, plan_id: str) -> InvalidRequest:
    """Return the reason why a plan cannot start."""
    reply = send_apply(cluster, plan_id)
    cluster.settle()
    with pytest.raises(InvalidRequest) as caught:
        reply.result(c.PlanDescription)
    return caught.value


def test_leaderless_move_suggests_starting_brokers_or_a_recovery() -> None:
    cluster = Replicated(2, spare=2)
    cluster.produce(b"a")
    gone = cluster.leader
    cluster.elect(3 - gone)
    stuck, other = plan(cluster, "decommission", gone), plan(cluster, "replace", 3 - gone, by=4)
    cluster.cut_link(gone, 3)
    cluster.cut_link(gone, 4)
    apply(cluster, stuck)
    cluster.kill(gone)
    cluster.advance(10_000)
    way_out = (
        f"start broker {gone}; if that data is permanently lost, ringlog cluster recover t "
        "continues from the remaining replicas"
    )
    assert cancel(cluster, stuck) == "cancelling"
    cluster.advance(5_000)
    refused = refusal(cluster, other)
    assert f"plan {stuck} is cancelling" in refused.cause
    assert "its move of t-0 is stuck: partition t-0 has no leader" in refused.cause
    assert refused.hint == way_out
    cluster.start(gone)
    cluster.until(lambda: state(cluster, stuck) == "cancelled")


def test_move_of_a_down_sole_replica_suggests_starting_it_or_deleting_the_topic() -> None:
    cluster = Replicated(1, spare=1)
    cluster.kill(1)
    cluster.advance(10_000)
    apply(cluster, plan(cluster, "decommission", 1))
    cluster.advance(5_000)
    body = c.ListPlansRequest(1_000)
    (found,) = cluster.controller.request(m.ApiKey.LIST_PLANS, body, c.ListPlansResponse).plans
    why = found.waits_because
    assert (
        "recover t continues from the remaining replicas; if there are none, ringlog topic delete"
        in why
    )
    assert why.endswith("ringlog topic delete t ends the move")


@pytest.mark.parametrize("is_dead", [True, False])
def test_brokers_unreachable_from_the_leader_are_reported_by_all_its_peers(
    *, is_dead: bool
) -> None:
    cluster = four_brokers()
    first, second = plan(cluster, "replace", 3, by=4), plan(cluster, "replace", 2, by=4)
    cluster.bench(4).hold_flushes = True
    apply(cluster, first)
    cluster.advance(2_000)
    assert obstacles(cluster) == {""}
    if is_dead:
        cluster.kill(4)
    else:
        cluster.cut_link(cluster.leader, 4)
    cluster.advance(5_000)
    leader = f"its leader, broker {cluster.leader}, cannot reach broker 4"
    refused = refusal(cluster, second)
    assert leader in refused.cause
    assert refused.hint.endswith(f"cancel {first}")
    (why,) = obstacles(cluster, besides=4)
    assert why == f"{leader}; start broker 4, or cancel the plan: ringlog cluster cancel {first}"
    assert cancel(cluster, first) == "cancelling"
    (why,) = obstacles(cluster, besides=4)
    assert why == f"{leader}; start broker 4", "cancelling again would not help"
    cluster.until(lambda: state(cluster, first) == "cancelled")


def test_remaining_replica_of_two_is_also_needed() -> None:
    cluster = Replicated(2, spare=1)
    cluster.produce(b"a")
    leader = cluster.leader
    cluster.kill(3 - leader)
    cluster.advance(5_000)
    apply(cluster, plan(cluster, "replace", leader, by=3))
    cluster.advance(5_000)
    (why,) = obstacles(cluster)
    assert f"cannot reach broker {3 - leader};" in why


def test_full_target_broker_is_reported_with_a_remedy() -> None:
    cluster = four_brokers()
    first = plan(cluster, "replace", 3, by=4)
    cluster.bench(4).hold_flushes = True
    apply(cluster, first)
    cluster.bench(4).core._space.reserve_bytes = 1 << 60
    cluster.advance(5_000)
    (why,) = obstacles(cluster)
    assert why.startswith("the new replica on broker 4 cannot copy the log: broker 4 has no space")
    assert "free some space there" in why


def test_new_replica_that_cannot_be_created_reports_why() -> None:
    cluster = four_brokers()
    first = plan(cluster, "replace", 3, by=4)
    cluster.bench(4).disk.capacity_bytes = 3_000
    apply(cluster, first)
    cluster.advance(5_000)
    (why,) = obstacles(cluster)
    assert why.startswith("the new replica on broker 4 cannot copy the log: writing")
    assert "no space is left; free up space" in why
