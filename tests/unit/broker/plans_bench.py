"""Plans carried out by a cluster of cores: asked for, and what is there before and after."""

from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import messages as m
from ringlog.registry.model import Assignment
from tests.unit.broker.core_bench import FakeReply
from tests.unit.broker.replicated import Replicated

BALANCE_MS = 2_000


def four() -> Replicated:
    """The partition is on 1, 2 and 3, with two records; 4 is there for it."""
    cluster = Replicated(spare=1, leader_balance_interval_ms=BALANCE_MS)
    cluster.produce(b"a", b"b")
    return cluster


def plan(cluster: Replicated, kind: str, broker: int, by: int = -1) -> str:
    """Make a plan; its id."""
    body = c.MakePlanRequest(kind, broker, by, 0, 10_000)
    return cluster.controller.ask(m.ApiKey.MAKE_PLAN, body, c.PlanDescription).plan_id


def send_apply(cluster: Replicated, plan_id: str, speed: int = 0) -> FakeReply:
    """Ask the controller to carry a plan out."""
    return cluster.controller.send(m.ApiKey.APPLY_PLAN, c.ApplyPlanRequest(plan_id, speed, 10_000))


def apply(cluster: Replicated, plan_id: str) -> None:
    """Let a plan run."""
    reply = send_apply(cluster, plan_id)
    cluster.settle()
    assert reply.result(c.PlanDescription).state == "running"


def cancel(cluster: Replicated, plan_id: str) -> str:
    """Cancel a plan; its state then."""
    reply = cluster.controller.send(m.ApiKey.CANCEL_PLAN, c.CancelPlanRequest(plan_id, 10_000))
    cluster.settle()
    return reply.result(c.PlanDescription).state


def state(cluster: Replicated, plan_id: str) -> str:
    """Where a plan is in its life, as it is kept."""
    (found,) = (one for one in cluster.shared.plans if one.plan_id == plan_id)
    return str(found.state)


def row(cluster: Replicated) -> Assignment:
    """The assignment of the partition."""
    return cluster.topic().partitions[0]


def voters(cluster: Replicated) -> tuple[str, ...]:
    """Who votes, as the leader knows."""
    return cluster.part_of(cluster.leader).group.configuration.voters


def held_by(cluster: Replicated) -> list[int]:
    """Brokers with a directory of the partition."""
    return [n for n, b in cluster.brokers.items() if b.disk.directory().exists("t-0")]


def directories(cluster: Replicated, *brokers: int) -> tuple[str, ...]:
    """UUIDs of the data directories of brokers."""
    return tuple(map(cluster.directory_id, brokers))


def is_done(cluster: Replicated, plan_id: str) -> bool:
    """Whether a plan is done."""
    return state(cluster, plan_id) == "done"
