"""The znodes that release 0.3.0 added stay readable. It wrote these samples. Never change them."""

from ringlog.registry.balance import DRAINED, Balance, Mark
from ringlog.registry.plan import Move, PlanKind, PlanState
from ringlog.registry.zookeeper import plan_nodes, znodes

BALANCE = (
    b'{"format":1,"heals_by_default":true,"is_paused":true,"automatic_plan":"ab","marks":'
    b'[{"broker_id":3,"directory_id":"d3","registered_weight":1,"weight":0}]}'
)
ASSIGNMENT_PLAN = (
    b'{"format":3,"kind":"assignment","broker_id":-1,"by_broker_id":-1,"weight":0,'
    b'"registry_version":7,"created_ms":1000,"replicas":2,'
    b'"topics":[["t","01010101010101010101010101010101"]],"moves":[[0,0,[1,2],[2,3],4]],'
    b'"state":"running","max_bytes_per_second":500}'
)


def test_the_record_of_the_balancer():
    found = znodes.decode(znodes.BALANCE, BALANCE, Balance, 1)
    assert (found.heals_by_default, found.is_paused, found.automatic_plan) == (True, True, "ab")
    assert found.marks == (Mark(3, "d3", registered_weight=1, weight=DRAINED),)


def test_a_plan_with_chosen_replicas():
    plan = plan_nodes.decode_plan("ab", ASSIGNMENT_PLAN)
    assert (plan.kind, plan.state) == (PlanKind.ASSIGNMENT, PlanState.RUNNING)
    assert plan.moves == (Move("t", b"\1" * 16, 0, before=(1, 2), after=(2, 3), generation=4),)
    assert plan.max_bytes_per_second == 500
