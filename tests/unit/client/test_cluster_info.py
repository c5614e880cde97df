"""The result types for cluster status and reassignment plans."""

import msgspec
import pytest

from ringlog.client.cluster_info import ClusterStatus, Plan
from ringlog.client.protocol.cluster import (
    BrokerStatus,
    DescribeClusterResponse,
    PlanDescription,
    PlanMove,
    TopicTrouble,
)

STATUS = DescribeClusterResponse(
    "c",
    1,
    2,
    7,
    "zk:2181",
    registry_connected=True,
    registry_trouble="",
    registry_hint="",
    registry_since_ms=5,
    registry_version=9,
    feature_level=1,
    brokers=[
        BrokerStatus(
            1, "a:1", "a:2", "r", 1, "0.1.0", registered=True, connected=True, replicas=4,
            preferred=2, leading=3,
        )
    ],
    topics=1,
    partitions=4,
    troubles=[],
    pending_deletions=0,
    warnings=["weak"],
    moves=[PlanMove("t", 0, [1, 2], [3, 2], 4, "moving", 40, "no leader")],
)  # fmt: skip


def test_status_contains_the_whole_response() -> None:
    status = ClusterStatus.of(STATUS)
    assert (status.controller, status.controller_epoch, status.registry) == (2, 7, "zk:2181")
    assert msgspec.structs.asdict(status.brokers[0]) == msgspec.structs.asdict(STATUS.brokers[0])
    assert status.warnings == ("weak",)
    (move,) = status.moves
    assert (move.before, move.after, move.percent) == ((1, 2), (3, 2), 40)
    assert (move.state, move.obstacle) == ("moving", "no leader")
    assert status.is_healthy


def test_a_cluster_at_risk_is_neither_healthy_nor_stuck():
    down = msgspec.structs.replace(STATUS.brokers[0], registered=False, connected=False)
    status = ClusterStatus.of(msgspec.structs.replace(STATUS, brokers=[down]))
    assert (status.is_healthy, status.is_at_risk, status.is_stuck) == (False, True, False)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("controller_id", -1),
        ("registry_connected", False),
        ("registry_trouble", "wiped"),
        ("troubles", [TopicTrouble("t", 0, "no leader")]),
    ],
)
def test_unhealthy_cluster_states(field: str, value: object) -> None:
    found = DescribeClusterResponse(
        **{name: getattr(STATUS, name) for name in STATUS.__struct_fields__}
    )
    setattr(found, field, value)
    assert not ClusterStatus.of(found).is_healthy


@pytest.mark.parametrize(
    ("kind", "travels", "shown"),
    [
        ("join", (-1, 0), (None, None)),
        ("replace", (3, 0), (3, None)),
        ("replace", (0, 0), (0, None)),
        ("weight", (-1, 2), (None, 2)),
    ],
)
def test_plan_has_only_the_fields_of_its_kind(
    kind: str, travels: tuple[int, int], shown: tuple[int | None, int | None]
) -> None:
    moves = [PlanMove("t", 0, [1, 2], [3, 2], generation=4)]
    plan = Plan.of(PlanDescription("ab", kind, 1, *travels, 9, 5, 12, moves))
    assert (plan.by, plan.weight) == shown
    assert (plan.moves[0].before, plan.moves[0].after) == ((1, 2), (3, 2))
