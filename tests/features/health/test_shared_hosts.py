"""The warning about a host with a partition's majority, and the plan that removes it."""

from msgspec.structs import replace

from tests.features.health.test_problem_kinds import register, status_of
from tests.unit.broker.plans_bench import apply, current_assignment, four_brokers, is_done, plan


def move_to_hosts(cluster, hosts):
    for number, host in enumerate(hosts, start=1):
        broker = cluster.shared.brokers[number]
        register(cluster, replace(broker, peer_endpoint=f"{host}:{number}"))
    cluster.settle()


def test_only_a_cluster_of_several_hosts_warns():
    cluster = four_brokers()
    for hosts in ("aaaa", "abca"):
        move_to_hosts(cluster, hosts)
        assert status_of(cluster).problems == ()
    move_to_hosts(cluster, "aabb")
    status = status_of(cluster)
    (warning,) = status.problems
    assert status.is_healthy
    assert warning.text.startswith("host a holds a majority of the replicas in 1 partition")
    assert "add a third host" in warning.text


def test_nothing_moves_until_a_spread_plan_is_applied():
    cluster = four_brokers()
    move_to_hosts(cluster, "aabc")
    cluster.advance(60_000)
    assert [one.kind for one in status_of(cluster).problems] == ["shared_host"]
    assert current_assignment(cluster).replicas == (1, 2, 3)

    plan_id = plan(cluster, "spread", -1)
    apply(cluster, plan_id)
    cluster.advance(10_000)
    assert is_done(cluster, plan_id)
    assert current_assignment(cluster).replicas == (1, 4, 3)
    assert status_of(cluster).problems == ()
