"""A broker runs a limited number of elections at a time, and still finishes them all."""

from ringlog.broker.replicas import elections, leadership
from ringlog.registry.model import Assignment, TopicInfo, TopicState
from ringlog.replication.candidate import Candidate
from ringlog.replication.state import RoleName
from tests.unit.broker.replicated import Replicated

PARTITIONS = 20
LIMIT = 3


def test_failover_and_return_of_many_partitions_run_few_elections_at_once(monkeypatch):
    monkeypatch.setattr(elections, "MAX_ELECTIONS", LIMIT)
    monkeypatch.setattr(leadership, "MAX_RETURNS_AT_ONCE", LIMIT)
    cluster = Replicated(leader_balance_interval_ms=1_000)
    row = Assignment((1, 2, 3), directories=tuple(map(cluster.directory_id, (1, 2, 3))))
    topic = TopicInfo("wide", b"w" * 16, TopicState.CREATING, {}, (row,) * PARTITIONS, 1)
    cluster.registries[cluster.shared.controller_id].create_topic(topic)
    cluster.advance(3_000)

    def roles(*brokers):
        topics = [cluster.bench(number).core.partitions.topics.get("wide") for number in brokers]
        slots = [slot for one in topics if one for slot in one.slots.values()]
        return [slot.partition.group.role for slot in slots if slot.partition]

    def begin(candidate):
        for number in cluster.brokers:
            found = roles(number)
            running.append(sum(one in {RoleName.CANDIDATE, RoleName.SUCCESSOR} for one in found))
        real(candidate)

    running, real = [], Candidate.begin
    monkeypatch.setattr(Candidate, "begin", begin)
    cluster.kill(1)
    cluster.until(lambda: roles(2, 3).count(RoleName.LEADER) == PARTITIONS, 3_000)
    assert max(running) <= LIMIT
    cluster.start(1)
    cluster.advance(1_000)
    cluster.until(lambda: roles(1).count(RoleName.LEADER) == PARTITIONS)
    assert max(running) <= 2 * LIMIT
