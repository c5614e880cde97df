"""Test helpers that create, apply and cancel reassignment plans and inspect the results."""

from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import messages as m
from ringlog.registry.model import Assignment
from tests.unit.broker.core_bench import FakeReply
from tests.unit.broker.replicated import Replicated

BALANCE_MS = 2_000


def four_brokers() -> Replicated:
    """Return four brokers: 1 to 3 replicate a partition with two records, and 4 is empty."""
    cluster = Replicated(spare=1, leader_balance_interval_ms=BALANCE_MS)
    cluster.produce(b"a", b"b")
    return cluster


def plan(cluster: Replicated, kind: str, broker: int, by: int = -1) -> str:
    """Create a reassignment plan and return its id."""
    body = c.MakePlanRequest(kind, broker, by, 0, 10_000)
    return cluster.controller.request(m.ApiKey.MAKE_PLAN, body, c.PlanDescription).plan_id


def send_apply(cluster: Replicated, plan_id: str, speed: int = 0) -> FakeReply:
    """Send an apply request to the controller without running the work that it queues."""
    return cluster.controller.send(m.ApiKey.APPLY_PLAN, c.ApplyPlanRequest(plan_id, speed, 10_000))


def apply(cluster: Replicated, plan_id: str) -> None:
    """Apply a plan and assert that it is running."""
    reply = send_apply(cluster, plan_id)
    cluster.settle()
    assert reply.result(c.PlanDescription).state == "running"


def cancel(cluster: Replicated, plan_id: str) -> str:
    """Cancel a plan and return its resulting state."""
    reply = cluster.controller.send(m.ApiKey.CANCEL_PLAN, c.CancelPlanRequest(plan_id, 10_000))
    cluster.settle()
    return reply.result(c.PlanDescription).state


def state(cluster: Replicated, plan_id: str) -> str:
    """Return a plan's state as stored in the registry."""
    (found,) = (one for one in cluster.shared.plans if one.plan_id == plan_id)
    return str(found.state)


def current_assignment(cluster: Replicated) -> Assignment:
    """Return the partition's replica assignment from the registry."""
    return cluster.topic().partitions[0]


def voters(cluster: Replicated) -> tuple[str, ...]:
    """Return the voters in the leader's Raft configuration."""
    return cluster.partition_on(cluster.leader).group.configuration.voters


def held_by(cluster: Replicated) -> list[int]:
    """Return the ids of the running brokers that have a directory for the partition."""
    return [n for n, b in cluster.brokers.items() if b.disk.directory().exists("t-0")]


def directories(cluster: Replicated, *brokers: int) -> tuple[str, ...]:
    """Return the data directory ids of the given brokers."""
    return tuple(map(cluster.directory_id, brokers))


def is_done(cluster: Replicated, plan_id: str) -> bool:
    """Return True if the plan has completed."""
    return state(cluster, plan_id) == "done"
