"""Raft membership follows the registry's assignment, one step at a time."""

from functools import partial

import pytest

from tests.faults.brokers import Brokers
from tests.unit.broker.handlers.admin.test_replica_recovery import force
from tests.unit.broker.plans_bench import (
    apply,
    cancel,
    current_assignment,
    directories,
    four_brokers,
    held_by,
    is_done,
    plan,
    state,
    voters,
)
from tests.unit.broker.replicated import Replicated


@pytest.fixture
def cluster() -> Replicated:
    return four_brokers()


def test_dead_broker_is_replaced(cluster: Replicated) -> None:
    cluster.kill(2)
    plan_id = plan(cluster, "replace", 2, by=4)
    apply(cluster, plan_id)
    cluster.until(lambda: state(cluster, plan_id) == "done")
    assert voters(cluster) == directories(cluster, 1, 3, 4)
    cluster.start(2)
    cluster.until(lambda: held_by(cluster) == [1, 3, 4])


def test_leader_is_removed_from_its_group(cluster: Replicated) -> None:
    assert cluster.leader == 1
    plan_id = plan(cluster, "decommission", 1)
    apply(cluster, plan_id)
    cluster.until(lambda: state(cluster, plan_id) == "done")
    cluster.until(lambda: held_by(cluster) == [2, 3, 4])
    assert cluster.leader == current_assignment(cluster).replicas[0]


def test_single_replica_partition_moves_with_its_records() -> None:
    cluster = Replicated(1, spare=1)
    cluster.produce(b"a", b"b")
    plan_id = plan(cluster, "decommission", 1)
    apply(cluster, plan_id)
    cluster.until(lambda: state(cluster, plan_id) == "done")
    cluster.until(lambda: held_by(cluster) == [2])
    assert cluster.produce(b"c") == [2]


def test_broker_with_an_empty_disk_regains_its_vote(cluster: Replicated) -> None:
    cluster.kill(2)
    cluster.wipe(2)
    cluster.start(2)
    cluster.until(lambda: current_assignment(cluster).directories == directories(cluster, 1, 2, 3))
    assert cluster.directory_id(2) == "directory-uuid-2-1"
    assert voters(cluster) == tuple(sorted(directories(cluster, 1, 2, 3)))
    cluster.kill(3)
    cluster.advance(3_000)
    assert cluster.produce(b"c") == [2], "two of three replicas are up"


def test_cancelled_plan_rolls_back(cluster: Replicated) -> None:
    cluster.bench(4).hold_flushes = True
    plan_id = plan(cluster, "replace", 2, by=4)
    apply(cluster, plan_id)
    cluster.advance(1_000)
    assert current_assignment(cluster).moving is not None
    assert cancel(cluster, plan_id) == "cancelling"
    cluster.bench(4).hold_flushes = False
    cluster.until(lambda: state(cluster, plan_id) == "cancelled")
    assert current_assignment(cluster).replicas == (1, 2, 3)
    assert current_assignment(cluster).moving is None
    assert voters(cluster) == directories(cluster, 1, 2, 3)
    cluster.until(lambda: held_by(cluster) == [1, 2, 3])


def test_plan_cancelled_after_a_replica_left_completes_the_move(cluster: Replicated) -> None:
    plan_id = plan(cluster, "replace", 2, by=4)
    apply(cluster, plan_id)
    cluster.until(lambda: voters(cluster) == directories(cluster, 1, 3, 4), patience_ms=5_000)
    cancel(cluster, plan_id)
    cluster.until(lambda: state(cluster, plan_id) in {"cancelled", "done"})
    assert current_assignment(cluster).replicas == (1, 4, 3)


@pytest.fixture
def recovered() -> Brokers:
    """Recover on broker 1 without brokers 2 and 3. Brokers 4 and 5 have no replicas."""
    brokers = Brokers(spare=2)
    brokers.kill(2)
    brokers.kill(3)
    brokers.advance(10_000)
    force(brokers, number=1)
    brokers.until(brokers.leaders)
    return brokers


def test_brokers_excluded_by_a_recovery_are_replaced_one_by_one(recovered: Brokers) -> None:
    for old, new in ((2, 4), (3, 5)):
        plan_id = plan(recovered, "replace", old, by=new)
        apply(recovered, plan_id)
        recovered.until(partial(is_done, recovered, plan_id))
    assert (
        voters(recovered)
        == current_assignment(recovered).directories
        == directories(recovered, 1, 4, 5)
    )


def test_plan_after_a_recovery_can_be_cancelled_when_its_target_dies(recovered: Brokers) -> None:
    recovered.bench(4).hold_flushes = True
    plan_id = plan(recovered, "replace", 2, by=4)
    apply(recovered, plan_id)
    recovered.advance(1_000)
    recovered.kill(4)
    cancel(recovered, plan_id)
    recovered.until(lambda: state(recovered, plan_id) == "cancelled")
    assert current_assignment(recovered).replicas == (1, 2, 3)
    recovered.start(2)
    recovered.until(lambda: voters(recovered) == directories(recovered, 1, 2))


def test_replaced_disk_is_recorded_while_another_broker_is_still_excluded(
    recovered: Brokers,
) -> None:
    recovered.wipe(2)
    recovered.start(2)
    recovered.until(
        lambda: current_assignment(recovered).directories == directories(recovered, 1, 2, 3)
    )
