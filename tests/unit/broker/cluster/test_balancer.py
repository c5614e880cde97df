"""The balancer heals and fills on virtual time, and holds back when it should."""

import pytest

from ringlog.client.errors import BrokerError
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import messages as m
from ringlog.registry.balance import Balance, Mark
from ringlog.registry.model import choose_factor
from ringlog.registry.zookeeper import znodes
from tests.unit.broker.plans_bench import apply, cancel, current_assignment, is_done, plan
from tests.unit.broker.replicated import Replicated

AFTER_MS = 4_000


def cluster_of(count=3, spare=1, mode="heal", **options):
    settings = {"zookeeper": "127.0.0.1:2181", "auto_balance": mode, "heal_after_ms": AFTER_MS}
    cluster = Replicated(count, spare=spare, **settings, **options)
    cluster.produce(b"a", b"b")
    return cluster


def ask(cluster, key, body, kind):
    reply = cluster.controller.send(key, body)
    cluster.until(lambda: reply.done)
    return reply.result(kind)


def status(cluster):
    body = c.DescribeBalancerRequest(10_000)
    return ask(cluster, m.ApiKey.DESCRIBE_BALANCER, body, c.DescribeBalancerResponse)


def create(cluster, name, partitions, factor, **config):
    body = m.CreateTopicRequest(name, partitions, factor, config, b"", 10_000)
    ask(cluster, m.ApiKey.CREATE_TOPIC, body, m.CreateTopicResponse)


def held(cluster, broker, name="t"):
    return sum(broker in row.replicas for row in cluster.topic(name).partitions)


def test_it_says_when_it_will_heal_and_then_does_with_one_plan():
    cluster = cluster_of()
    create(cluster, "single", 8, 1)
    cluster.kill(3)
    cluster.advance(1_500)
    assert "replicas of broker 3 in about" in status(cluster).text
    assert cluster.shared.plans == []
    cluster.until(lambda: set(current_assignment(cluster).replicas) == {1, 2, 4})
    cluster.advance(2 * AFTER_MS)
    assert [str(one.state) for one in cluster.shared.plans] == ["done"]
    assert cluster.partition_on(4).log.end.offset == 2
    found = status(cluster)
    assert (found.is_stuck, "has no leader" in found.text) == (True, True)


@pytest.mark.parametrize(
    ("options", "lost", "text"),
    [
        ({"mode": "default"}, [3], "set auto_balance"),
        ({"spare": 0}, [3], "no other broker can take them"),
        ({"racks": {1: "a", 2: "b", 3: "c", 4: "a"}}, [3], "sharing a rack"),
        ({"count": 5, "spare": 0}, [4, 5], "2 of 5 brokers are missing"),
    ],
)
def test_it_holds_back_and_says_why(options, lost, text):
    cluster = cluster_of(**options)
    for broker in lost:
        cluster.kill(broker)
    cluster.advance(2 * AFTER_MS)
    assert (cluster.shared.plans, text in status(cluster).text) == ([], True)


def test_a_broker_that_only_lost_its_session_or_restarts_is_not_replaced():
    cluster = cluster_of()
    cluster.expire(3)
    for _ in range(3):
        cluster.kill(2)
        cluster.advance(AFTER_MS // 2)
        cluster.start(2)
        cluster.advance(200)
    assert cluster.shared.plans == []


def test_a_pause_holds_until_it_is_resumed_also_under_another_controller():
    cluster = cluster_of()
    ask(cluster, m.ApiKey.PAUSE_BALANCER, c.PauseBalancerRequest(True, 10_000), m.Done)
    cluster.elect(2)
    cluster.kill(3)
    cluster.advance(2 * AFTER_MS)
    assert (cluster.shared.plans, status(cluster).is_paused) == ([], True)
    ask(cluster, m.ApiKey.PAUSE_BALANCER, c.PauseBalancerRequest(False, 10_000), m.Done)
    cluster.until(lambda: not held(cluster, 3))


@pytest.mark.parametrize("by_operator", [False, True])
def test_its_plan_ends_if_the_broker_returns_or_an_operator_cancels_it(by_operator):
    cluster = cluster_of()
    cluster.elect(2)
    cluster.cut_link(1, 4)  # the leader cannot copy, so the plan keeps running
    cluster.kill(3)
    cluster.until(lambda: current_assignment(cluster).moving)
    if by_operator:
        cancel(cluster, cluster.shared.plans[0].plan_id)
    else:
        cluster.start(3)
    cluster.advance(2 * AFTER_MS)
    assert [str(one.state) for one in cluster.shared.plans] == ["cancelled"]
    assert (held(cluster, 3), status(cluster).is_paused) == (1, by_operator)


def test_it_fills_a_new_broker_but_not_a_drained_one():
    cluster = cluster_of(mode="full")
    cluster.kill(4)
    create(cluster, "wide", 8, 3)
    cluster.start(4)
    cluster.until(
        lambda: cluster.shared.plans and is_done(cluster, cluster.shared.plans[0].plan_id)
    )
    assert held(cluster, 4, "wide") >= 5
    apply(cluster, emptying := plan(cluster, "decommission", 4))
    cluster.until(lambda: is_done(cluster, emptying))
    cluster.elect(2)
    cluster.advance(2 * AFTER_MS)
    create(cluster, "later", 8, 1)
    assert (held(cluster, 4, "wide"), held(cluster, 4, "later")) == (0, 0)
    apply(cluster, plan(cluster, "join", 4))
    create(cluster, "again", 8, 1)
    assert held(cluster, 4, "again")


def test_a_plan_passes_over_moves_that_cannot_start():
    cluster = cluster_of(mode="off", moves_at_once=1)
    create(cluster, "logs", 8, 1)
    cluster.kill(3)
    apply(cluster, plan_id := plan(cluster, "decommission", 3))
    cluster.until(lambda: not held(cluster, 3))
    (found,) = ask(
        cluster, m.ApiKey.LIST_PLANS, c.ListPlansRequest(1_000), c.ListPlansResponse
    ).plans
    assert (found.state, "has no leader; start broker 3" in found.waits_because) == (
        "running",
        True,
    )
    cancel(cluster, plan_id)
    cluster.until(lambda: str(cluster.shared.plans[0].state) == "cancelled")


def test_a_join_names_what_it_leaves_out_and_a_decommission_waits_for_it():
    cluster = cluster_of(mode="off")
    cluster.kill(4)
    create(cluster, "cache", 6, 1, storage="memory")
    create(cluster, "orders", 6, 1)
    cluster.start(4)
    cluster.advance(1_000)
    body = c.MakePlanRequest("join", 4, -1, 0, 10_000)
    joining = ask(cluster, m.ApiKey.MAKE_PLAN, body, c.PlanDescription)
    assert (joining.left_out, "cache" in {one.topic for one in joining.moves}) == (
        ("cache",),
        False,
    )
    apply(cluster, emptying := plan(cluster, "decommission", 3))
    cluster.until(lambda: not held(cluster, 3) and not held(cluster, 3, "orders"))
    assert not is_done(cluster, emptying)
    with pytest.raises(BrokerError, match="in-memory topics cannot be moved"):
        apply(cluster, joining.plan_id)


def test_format_1_of_the_record_decodes():
    stored = (
        b'{"format":1,"heals_by_default":true,"is_paused":false,"automatic_plan":"ab",'
        b'"marks":[{"broker_id":4,"directory_id":"d","registered_weight":1,"weight":0}]}'
    )
    expected = Balance(heals_by_default=True, automatic_plan="ab", marks=(Mark(4, "d", 1, 0),))
    assert znodes.decode(znodes.BALANCE, stored, Balance) == expected


def test_a_topic_whose_low_factor_has_no_known_reason_is_at_risk_until_it_is_stated():
    def problems():
        body = c.DescribeClusterRequest()
        return ask(cluster, m.ApiKey.DESCRIBE_CLUSTER, body, c.DescribeClusterResponse).warnings

    cluster = cluster_of()
    create(cluster, "single", 1, 1)
    assert not problems()
    registry = cluster.controller.registry
    registry._change(lambda state: choose_factor(state, "single", ""))  # as before level 12
    cluster.advance(2 * AFTER_MS)
    assert cluster.shared.plans == []
    assert "or the same with 1 to keep it" in problems()[0]
    body = c.MakePlanRequest("replication", -1, -1, 0, 10_000, "single", 1)
    with pytest.raises(BrokerError, match="already has"):
        ask(cluster, m.ApiKey.MAKE_PLAN, body, c.PlanDescription)
    assert not problems()
