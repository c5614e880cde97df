"""The registry state before, during and after a plan, including controller changes."""

from typing import Any
from unittest import mock

import pytest

from ringlog.broker.cluster.reassignment import RETRY_MS
from ringlog.client.errors import InvalidRequest
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import messages as m
from ringlog.registry.errors import RegistryUnreachable
from ringlog.registry.model import Assignment, TopicInfo, TopicState
from tests.unit.broker.core_bench import Bench
from tests.unit.broker.plans_bench import (
    apply,
    cancel,
    current_assignment,
    directories,
    four_brokers,
    held_by,
    is_done,
    plan,
    send_apply,
    state,
    voters,
)
from tests.unit.broker.replicated import Replicated


@pytest.fixture
def cluster() -> Replicated:
    return four_brokers()


def test_replaced_broker_leaves_once_the_new_one_has_caught_up(cluster: Replicated) -> None:
    plan_id = plan(cluster, "replace", 2, by=4)
    apply(cluster, plan_id)
    cluster.until(lambda: state(cluster, plan_id) == "done")
    assert current_assignment(cluster).replicas == (1, 4, 3)
    assert current_assignment(cluster).directories == directories(cluster, 1, 4, 3)
    assert voters(cluster) == directories(cluster, 1, 3, 4)
    cluster.until(lambda: held_by(cluster) == [1, 3, 4])
    assert cluster.partition_on(4).high_watermark == 2
    assert cluster.produce(b"c") == [2]


def test_assignment_follows_the_committed_membership(cluster: Replicated) -> None:
    cluster.bench(4).hold_flushes = True
    plan_id = plan(cluster, "replace", 2, by=4)
    apply(cluster, plan_id)
    cluster.advance(10_000)
    assert current_assignment(cluster).replicas == (1, 2, 3), (
        "no replica leaves while the new one is empty"
    )
    assert voters(cluster) == directories(cluster, 1, 2, 3)
    assert cluster.produce(b"c") == [2]
    cluster.bench(4).hold_flushes = False
    cluster.until(lambda: state(cluster, plan_id) == "done")


@pytest.mark.parametrize("after_ms", range(0, 1_500, 150))
def test_next_controller_continues_the_plan(cluster: Replicated, after_ms: int) -> None:
    plan_id = plan(cluster, "replace", 2, by=4)
    apply(cluster, plan_id)
    cluster.advance(after_ms)
    cluster.kill(cluster.shared.controller_id)
    cluster.until(lambda: state(cluster, plan_id) == "done")
    assert current_assignment(cluster).replicas == (1, 4, 3)


def test_one_plan_runs_at_a_time(cluster: Replicated) -> None:
    cluster.bench(4).hold_flushes = True
    first, second = plan(cluster, "replace", 2, by=4), plan(cluster, "replace", 3, by=4)
    apply(cluster, first)
    reply = send_apply(cluster, second)
    cluster.settle()
    with pytest.raises(InvalidRequest, match=f"{first} is running"):
        reply.result(c.PlanDescription)


def test_rollback_can_be_sped_up_as_the_hint_says(cluster: Replicated) -> None:
    cluster.bench(4).hold_flushes = True
    first, second = plan(cluster, "replace", 2, by=4), plan(cluster, "replace", 3, by=4)
    apply(cluster, first)
    cluster.advance(1_000)
    cluster.bench(1).hold_flushes = True  # also blocks its removal
    assert cancel(cluster, first) == "cancelling"
    reply = send_apply(cluster, second)
    cluster.settle()
    with pytest.raises(InvalidRequest, match=f"ringlog cluster apply {first} --max-bytes"):
        reply.result(c.PlanDescription)
    reply = send_apply(cluster, first, speed=70_000)
    cluster.settle()
    changed = reply.result(c.PlanDescription)
    assert (changed.state, changed.max_bytes_per_second) == ("cancelling", 70_000)
    cluster.bench(1).hold_flushes = cluster.bench(4).hold_flushes = False
    cluster.until(lambda: state(cluster, first) == "cancelled")


def test_stale_plan_is_rejected(cluster: Replicated) -> None:
    first, second = plan(cluster, "replace", 2, by=4), plan(cluster, "replace", 2, by=4)
    apply(cluster, first)
    cluster.until(lambda: state(cluster, first) == "done")
    for plan_id, why in (
        (second, "is out of date"),
        (first, "is done"),
        ("ab", "plan 'ab' does not exist"),
    ):
        reply = send_apply(cluster, plan_id)
        cluster.settle()
        with pytest.raises(InvalidRequest, match=why):
            reply.result(c.PlanDescription)


def test_plan_with_a_down_target_is_rejected(cluster: Replicated) -> None:
    plan_id = plan(cluster, "replace", 2, by=4)
    cluster.kill(4)
    reply = send_apply(cluster, plan_id)
    cluster.settle()
    with pytest.raises(InvalidRequest, match="broker 4, which is down"):
        reply.result(c.PlanDescription)


@pytest.mark.parametrize(
    ("config", "why"),
    [({"storage": "memory"}, "storage=memory"), ({"flush.policy": "os"}, "flush.policy=os")],
)
def test_topic_that_can_lose_acknowledged_records_is_not_moved(
    config: dict[str, Any], why: str
) -> None:
    cluster = Replicated(2, spare=1)
    body = m.CreateTopicRequest("weak", 6, 1, config, b"", 10_000)
    reply = cluster.controller.send(m.ApiKey.CREATE_TOPIC, body)
    cluster.settle()
    reply.result(m.CreateTopicResponse)
    reply = send_apply(cluster, plan(cluster, "decommission", 3))  # it has no other topic
    cluster.settle()
    with pytest.raises(InvalidRequest, match=why):
        reply.result(c.PlanDescription)


def test_topic_weakened_during_a_plan_waits_until_it_is_durable_again() -> None:
    cluster = Replicated(1, spare=1, moves_at_once=1)
    make = m.CreateTopicRequest("weak", 6, 1, {}, b"", 10_000)
    made = cluster.controller.send(m.ApiKey.CREATE_TOPIC, make)
    cluster.settle()
    made.result(m.CreateTopicResponse)
    plan_id = plan(cluster, "decommission", 1)
    cluster.bench(2).hold_flushes = True  # stalls the first move, which is of another topic
    apply(cluster, plan_id)
    cluster.advance(1_000)

    def alter(policy: str) -> None:
        body = m.AlterTopicRequest("weak", {"flush.policy": policy}, 10_000)
        altered = cluster.controller.send(m.ApiKey.ALTER_TOPIC, body)
        cluster.settle()
        altered.result(m.Done)

    alter("os")
    cluster.bench(2).hold_flushes = False
    cluster.advance(20_000)
    body = c.ListPlansRequest(1_000)
    (found,) = cluster.controller.request(m.ApiKey.LIST_PLANS, body, c.ListPlansResponse).plans
    assert {(move.topic, move.state) for move in found.moves} == {
        ("t", "done"),
        ("weak", "waiting"),
    }
    assert "flush.policy=os" in found.waits_because
    alter("majority")
    cluster.until(lambda: is_done(cluster, plan_id))


@pytest.mark.usefixtures("rare_health_checks")
def test_standalone_broker_does_not_keep_polling_for_plans() -> None:
    bench = Bench(disk_check_interval_ms=600_000)
    bench.advance(10_000)
    due_ms = bench.timers.next_deadline_ms()
    assert due_ms is not None
    assert due_ms > bench.clock_ms + RETRY_MS


def test_groups_topic_gains_replicas_when_brokers_join() -> None:
    cluster = Replicated(1, spare=2)
    rows = (Assignment((1,), directories=directories(cluster, 1)),)
    topic = TopicInfo("__groups", bytes(16), TopicState.CREATING, {}, rows, 1)
    cluster.registries[cluster.shared.controller_id].create_topic(topic)
    cluster.settle()
    plan_id = plan(cluster, "join", 3)
    apply(cluster, plan_id)
    cluster.until(lambda: is_done(cluster, plan_id))
    (after,) = cluster.topic("__groups").partitions
    assert sorted(after.replicas) == [1, 2, 3]
    assert sorted(after.directories) == list(directories(cluster, 1, 2, 3))


@pytest.mark.parametrize("step", ["reassign", "update_plan"])
def test_plan_continues_when_the_registry_returns(cluster: Replicated, step: str) -> None:
    cluster.bench(4).hold_flushes = True
    plan_id = plan(cluster, "replace", 2, by=4)
    apply(cluster, plan_id)
    cluster.bench(4).hold_flushes = False
    registry = cluster.controller.registry
    with mock.patch.object(registry, step, side_effect=RegistryUnreachable("away")) as refused:
        cluster.until(lambda: refused.call_count >= 8)
    cluster.until(lambda: is_done(cluster, plan_id))
    with pytest.raises(InvalidRequest, match="is done"):
        cancel(cluster, plan_id)
