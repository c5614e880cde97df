"""A replica that is being given up or filled, and what else happens to it meanwhile."""

import pytest

from ringlog.client import messages as m
from ringlog.client.replica_messages import RefetchReplicaRequest
from tests.faults.brokers import Brokers
from tests.unit.broker.plans_bench import apply, plan, send_apply, state
from tests.unit.broker.test_handle_recovery import force

SLOWLY = 65_536


def filled(brokers: Brokers) -> Brokers:
    """With so much that a slow copy takes 15 s."""
    for _ in range(40):
        brokers.produce(b"x" * 25_000)
    return brokers


def test_a_broker_starts_with_half_a_log_in_which_it_was_the_only_voter() -> None:
    brokers = filled(Brokers(1, spare=2))
    apply(brokers, plan(brokers, "replace", 1, 2))
    brokers.advance(9_000)
    send_apply(brokers, plan(brokers, "replace", 2, 1), SLOWLY)
    brokers.advance(3_000)
    brokers.kill(1)
    brokers.start(1)
    brokers.advance(3_000)
    group = brokers.part_of(1).group
    assert group.configuration.voters == (group.me,)
    assert brokers.bench(1).core.cluster._hosting._idle is None, "its start still waits"


def test_a_copy_of_what_is_older_than_a_recovery_outlives_leaders_and_starts() -> None:
    brokers = filled(Brokers(spare=1))
    brokers.delete_records(3)
    brokers.advance(1_000)
    for number in (1, 2):
        brokers.kill(number)
    brokers.advance(10_000)
    force(brokers)
    for number in (1, 2):
        brokers.start(number)
    brokers.advance(20_000)
    plan_id = plan(brokers, "replace", 2, 4)
    send_apply(brokers, plan_id, SLOWLY)
    brokers.advance(3_000)
    brokers.kill(4)
    brokers.start(4)
    other = 1 if brokers.leader == 3 else 3
    brokers.until(lambda: bool(brokers.leaders()) and brokers.leads(other))
    brokers.until(lambda: state(brokers, plan_id) == "done", 60_000)
    assert brokers.renewed(4) == 0


@pytest.mark.parametrize("end", ["deleted", "stopped", "moved"])
def test_a_replica_may_end_while_it_waits_to_be_given_up(end: str) -> None:
    brokers = Brokers(spare=1)
    slow = brokers.bench(2)
    slow.hold_flushes = True
    brokers.produce(b"x")
    brokers.bench(1).send(m.ApiKey.REFETCH_REPLICA, RefetchReplicaRequest("t", b"", 0, 2, 10_000))
    brokers.advance(1_500)
    stopped: list[bool] = []
    if end == "deleted":
        brokers.controller.send(m.ApiKey.DELETE_TOPIC, m.DeleteTopicRequest("t", b"", 10_000))
    elif end == "stopped":
        slow.core.stop(lambda: stopped.append(True))
    else:
        apply(brokers, plan(brokers, "replace", 2, 4))
    brokers.advance(5_000)
    slow.hold_flushes = False
    brokers.advance(5_000)
    assert slow.failure is None
    assert brokers.renewed(2) == 0
    assert stopped or not slow.disk.directory().subdirectory("t-0").exists("start-state")
