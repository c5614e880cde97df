"""`Admin` against several scripted brokers: request routing and combined results."""

from collections.abc import Iterator

import msgspec
import pytest

from ringlog.client.admin.sync import Admin
from ringlog.client.errors import (
    BrokerError,
    InvalidArgument,
    InvalidPartitions,
    InvalidRequest,
    LeaderNotAvailable,
    NoBrokerReachable,
    NotController,
    OutcomeUnknown,
    RegistryUnavailable,
    RequestTimedOut,
)
from ringlog.client.protocol.cluster import (
    ApplyPlanRequest,
    CancelPlanRequest,
    ListPlansResponse,
    MakePlanRequest,
    PlanDescription,
    PlanMove,
)
from ringlog.client.protocol.framing import RequestHeader
from ringlog.client.protocol.messages import (
    ApiKey,
    BrokerEndpoint,
    MetadataResponse,
    PartitionMetadata,
    TopicMetadata,
)
from tests.unit.client.scripted_cluster import UUID, ScriptedCluster
from tests.unit.client.test_cluster_info import STATUS


@pytest.fixture
def cluster() -> Iterator[ScriptedCluster]:
    running = ScriptedCluster()
    yield running
    running.close()


@pytest.fixture
def admin(cluster: ScriptedCluster) -> Iterator[Admin]:
    with Admin(cluster.brokers[1].address, request_timeout_ms=3_000) as running:
        yield running


def not_controller(cluster: ScriptedCluster) -> NotController:
    return NotController("ask 3", broker_id=3, endpoint=cluster.brokers[3].address)


def test_changes_go_to_the_controller(cluster: ScriptedCluster, admin: Admin) -> None:
    times = 6
    for _ in range(times):
        admin.create_topic("new", partitions=2)
        admin.alter_topic("t", {"a": 1}, accept_loss=True)
        admin.add_partitions("t", 9)
        admin.delete_topic("t")
    for api in (
        ApiKey.CREATE_TOPIC,
        ApiKey.ALTER_TOPIC,
        ApiKey.ADD_PARTITIONS,
        ApiKey.DELETE_TOPIC,
    ):
        assert cluster.asked(api) == {1: 0, 2: times, 3: 0}, api


def test_former_controller_redirects_to_the_new_one(cluster: ScriptedCluster, admin: Admin) -> None:
    cluster.answers[2, ApiKey.CREATE_TOPIC] = not_controller(cluster)
    admin.list_topics()  # otherwise a concurrent metadata refresh could name broker 2 again
    admin.create_topic("new")
    assert cluster.asked(ApiKey.CREATE_TOPIC) == {1: 0, 2: 1, 3: 1}


def test_add_partitions_is_confirmed_with_the_controller_after_a_timeout(
    cluster: ScriptedCluster, admin: Admin
) -> None:
    responses: list[object] = [RequestTimedOut("who knows"), InvalidPartitions("4 is not more")]
    script = cluster.brokers[2].script
    assert script is not None

    def once(request: RequestHeader, count: int) -> object:
        if request.api_key == ApiKey.ADD_PARTITIONS:
            return responses[min(count, 1)]
        return script(request, count)

    cluster.brokers[2].script = once
    admin.list_topics()
    # The other brokers lag and do not know the new partitions yet.
    rows = [PartitionMetadata(0, 1, 1, [1])]
    for number in (1, 3):
        endpoints = [BrokerEndpoint(one, b.address) for one, b in cluster.brokers.items()]
        lagging = MetadataResponse("cluster", 2, endpoints, [TopicMetadata("t", UUID, rows)])
        cluster.answers[number, ApiKey.METADATA] = lagging
    admin.add_partitions("t", 4)
    assert cluster.asked(ApiKey.ADD_PARTITIONS) == {1: 0, 2: 2, 3: 0}


def test_registry_errors_are_raised_immediately(cluster: ScriptedCluster, admin: Admin) -> None:
    error: BrokerError = RegistryUnavailable("ZooKeeper at zk:2181 is unreachable", hint="start it")
    cluster.answers[2, ApiKey.CREATE_TOPIC] = error
    with pytest.raises(RegistryUnavailable, match="zk:2181"):
        admin.create_topic("new")
    assert cluster.asked(ApiKey.CREATE_TOPIC) == {1: 0, 2: 1, 3: 0}


def test_cluster_status_contains_the_whole_response(cluster: ScriptedCluster, admin: Admin) -> None:
    cluster.answers[1, ApiKey.DESCRIBE_CLUSTER] = STATUS
    status = admin.cluster_status()
    assert (status.controller, status.controller_epoch, status.registry) == (2, 7, "zk:2181")
    assert (status.brokers[0].leading, status.brokers[0].connected) == (3, True)
    assert status.warnings == ("weak",)
    assert status.is_healthy


PLAN = PlanDescription(
    "ab", "replace", 1, 3, 0, 9, 5, 12, [PlanMove("t", 0, [1, 2], [3, 2], generation=4)]
)


def test_plans_are_made_by_the_controller_and_listed_by_any_broker(
    cluster: ScriptedCluster, admin: Admin
) -> None:
    cluster.answers[2, ApiKey.MAKE_PLAN] = PLAN
    plan = admin.make_plan("replace", 1, by=3)
    body = cluster.brokers[2].bodies[-1]
    assert body == MakePlanRequest("replace", 1, 3, 0, 3_000)
    assert (plan.plan_id, plan.by, plan.weight, plan.replicas) == ("ab", 3, None, 12)
    assert (plan.moves[0].before, plan.moves[0].after) == ((1, 2), (3, 2))
    for number in cluster.brokers:
        cluster.answers[number, ApiKey.LIST_PLANS] = ListPlansResponse([PLAN])
    assert admin.list_plans() == [plan]


def test_plans_are_applied_and_cancelled_by_the_controller(
    cluster: ScriptedCluster, admin: Admin
) -> None:
    running = msgspec.structs.replace(
        PLAN, state="running", moves=[PlanMove("t", 0, [1, 2], [3, 2], 4, "moving", 40)]
    )
    cluster.answers[2, ApiKey.APPLY_PLAN] = running
    cluster.answers[2, ApiKey.CANCEL_PLAN] = msgspec.structs.replace(running, state="cancelled")
    plan = admin.apply_plan("ab")
    assert (plan.is_under_way, plan.percent, plan.moves[0].state) == (True, 40, "moving")
    admin.apply_plan("ab", 70_000)
    assert cluster.brokers[2].bodies[-2:] == [
        ApplyPlanRequest("ab", 0, 3_000),
        ApplyPlanRequest("ab", 70_000, 3_000),
    ]
    assert not admin.cancel_plan("ab").is_under_way
    assert cluster.brokers[2].bodies[-1] == CancelPlanRequest("ab", 3_000)
    with pytest.raises(InvalidArgument, match="max_bytes_per_second"):
        admin.apply_plan("ab", 0)


@pytest.mark.parametrize(
    ("kind", "by", "weight"),
    [
        ("move", None, None),
        ("replace", None, None),
        ("join", 2, None),
        ("weight", None, None),
        ("weight", None, 0),
        ("weight", 3, 2),
        ("decommission", None, 2),
    ],
)
def test_invalid_plan_arguments_are_rejected_by_the_client(
    kind: str, by: int | None, weight: int | None
) -> None:
    with Admin("127.0.0.1:1") as admin, pytest.raises(InvalidArgument):
        admin.make_plan(kind, 1, by=by, weight=weight)


@pytest.mark.parametrize("by_address", [True, False])
def test_republish_goes_only_to_the_given_broker(
    cluster: ScriptedCluster, admin: Admin, by_address: bool
) -> None:
    admin.republish(cluster.brokers[3].address if by_address else 3)
    assert cluster.asked(ApiKey.REPUBLISH) == {1: 0, 2: 0, 3: 1}


def test_unknown_broker_id_is_rejected_with_the_list_of_live_brokers(admin: Admin) -> None:
    refusal = "broker 8 is not live; live brokers: 1, 2, 3"
    with pytest.raises(InvalidRequest, match=refusal):
        admin.republish(8)
    with pytest.raises(InvalidRequest, match=refusal):
        admin.refetch_replica("t", 0, 8)
    with pytest.raises(InvalidRequest, match=refusal):
        admin.describe_broker(8)


def test_refetch_of_a_leaderless_partition_fails_immediately(
    cluster: ScriptedCluster, admin: Admin
) -> None:
    error = LeaderNotAvailable("no leader for t-0").info()
    rows = [PartitionMetadata(0, -1, 1, [1, 2, 3], error)]
    endpoints = [BrokerEndpoint(one, b.address) for one, b in cluster.brokers.items()]
    for number in cluster.brokers:
        reported = MetadataResponse("cluster", 2, endpoints, [TopicMetadata("t", UUID, rows)])
        cluster.answers[number, ApiKey.METADATA] = reported
    with pytest.raises(LeaderNotAvailable, match="no leader for t-0"):
        admin.refetch_replica("t", 0, 1)


def test_republish_without_a_response_has_an_unknown_outcome(
    cluster: ScriptedCluster, admin: Admin
) -> None:
    cluster.answers[3, ApiKey.REPUBLISH] = "disconnect"
    with pytest.raises(OutcomeUnknown):
        admin.republish(cluster.brokers[3].address)
    with pytest.raises(NoBrokerReachable):
        admin.republish("127.0.0.1:1")
