"""DescribeLogDirs, AlterReplicaLogDirs, DescribeProducers and ElectLeaders.

A broker has one log directory. An unclean election is never held, because it could lose records.
"""

from collections.abc import Iterable

from ringlog.broker.kafka.calls import Call, Handlers, timeout_of
from ringlog.broker.kafka.controller import CLUSTER_CODES
from ringlog.broker.kafka.errors import PARTITION_CODES, Code, Codes, Outcome, Refused, attempt
from ringlog.broker.kafka.messages import replicas as kafka
from ringlog.broker.replicas.leadership import MAX_TRANSFERS_AT_ONCE
from ringlog.broker.runtime.coroutines import Pending
from ringlog.client.errors import ErrorCode
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol.messages import Done, TransferLeaderRequest
from ringlog.registry.access import Operation, Resource
from ringlog.registry.model import TopicState

PREFERRED = 0

_ELECTION_CODES: Codes = {
    **dict.fromkeys(ErrorCode, Code.PREFERRED_LEADER_NOT_AVAILABLE),
    ErrorCode.NOT_AUTHORIZED: Code.CLUSTER_AUTHORIZATION_FAILED,
    ErrorCode.REQUEST_TIMED_OUT: Code.REQUEST_TIMED_OUT,
}


def by_topic[T](rows: Iterable[tuple[str, T]]) -> list[tuple[str, list[T]]]:
    """Group (topic, row) pairs by topic."""
    found: dict[str, list[T]] = {}
    for name, row in rows:
        found.setdefault(name, []).append(row)
    return list(found.items())


async def describe_log_dirs(
    request: kafka.DescribeLogDirsRequest, call: Call
) -> kafka.DescribeLogDirsResponse:
    """Report the size of this broker's replicas of the topics that the user may see."""
    results, partitions = [], call.gateway.core.partitions
    asked = {(row.topic, number) for row in request.topics or () for number in row.partitions}
    with attempt(CLUSTER_CODES) as outcome:
        call.require(Operation.DESCRIBE, Resource.CLUSTER)
        sizes = (
            (name, kafka.DescribeLogDirsPartition(number, slot.partition.log.size_bytes))
            for name, topic in partitions.topics.items()
            if call.allows(Operation.DESCRIBE, Resource.TOPIC, name)
            for number, slot in topic.slots.items()
            if slot.partition is not None and (request.topics is None or (name, number) in asked)
        )
        topics = [kafka.DescribeLogDirsTopic(*row) for row in by_topic(sizes)]
        free_bytes = max(0, partitions.space.available_bytes)
        results.append(
            kafka.DescribeLogDirsResult(
                0, call.gateway.context.directory.path, topics, -1, free_bytes
            )
        )
    return kafka.DescribeLogDirsResponse(0, outcome.code, results)


async def alter_replica_log_dirs(
    request: kafka.AlterReplicaLogDirsRequest, call: Call
) -> kafka.AlterReplicaLogDirsResponse:
    """Accept only the directory that the replicas are in."""
    with attempt(CLUSTER_CODES) as outcome:
        call.require(Operation.ALTER, Resource.CLUSTER)
    hosted, own = call.gateway.core.partitions.topics, call.gateway.context.directory.path

    def code(path: str, name: str, number: int) -> int:
        if outcome.code or path != own:
            return outcome.code or Code.LOG_DIR_NOT_FOUND
        is_here = name in hosted and number in hosted[name].slots
        return Code.NONE if is_here else Code.REPLICA_NOT_AVAILABLE

    rows = by_topic(
        (topic.name, kafka.AlterReplicaLogDirPartitionResult(n, code(row.path, topic.name, n)))
        for row in request.dirs
        for topic in row.topics
        for n in topic.partitions
    )
    results = [kafka.AlterReplicaLogDirTopicResult(*row) for row in rows]
    return kafka.AlterReplicaLogDirsResponse(results=results)


async def describe_producers(
    request: kafka.DescribeProducersRequest, call: Call
) -> kafka.DescribeProducersResponse:
    """List the idempotent producers that this leader remembers. It does not know their times."""
    rows = []
    keys = dict.fromkeys((row.name, n) for row in request.topics for n in row.partition_indexes)
    for name, number in keys:
        await call.next_turn()
        states = []
        with attempt(PARTITION_CODES) as outcome:
            call.require(Operation.READ, Resource.TOPIC, name)
            log = call.gateway.core.partitions.find(name, b"", number).log
            if not log.knows_producers:
                raise Refused(Code.NOT_LEADER_OR_FOLLOWER, "the producer state is being rebuilt")
            opened = log.transactions.open
            states = [
                kafka.ProducerState(
                    *(one.producer_id, one.producer_epoch, one.batches[-1].last_sequence, -1, -1),
                    opened[one.producer_id][0] if one.producer_id in opened else -1,
                )
                for one in log.producers.snapshot().expanded().producers
            ]
        rows.append((name, kafka.PartitionResponse(number, outcome.code, outcome.message, states)))
    return kafka.DescribeProducersResponse(0, [kafka.TopicResponse(*row) for row in by_topic(rows)])


async def elect_leaders(
    request: kafka.ElectLeadersRequest, call: Call
) -> kafka.ElectLeadersResponse:
    """Transfer leaderships to the preferred leaders."""
    asked = request.topic_partitions
    with attempt(CLUSTER_CODES) as whole:
        call.require(Operation.ALTER, Resource.CLUSTER)
    keys = list(dict.fromkeys((row.topic, n) for row in asked or () for n in row.partitions))
    if asked is None and not whole.code:
        topics = call.gateway.context.registry.view().topics.values()
        online = (topic for topic in topics if topic.state is TopicState.ONLINE)
        keys = [(topic.name, n) for topic in online for n in range(len(topic.partitions))]
    outcomes = {key: whole if whole.code else Outcome() for key in keys}
    for first in range(0, 0 if whole.code else len(keys), MAX_TRANSFERS_AT_ONCE):
        await call.next_turn()
        started = {}
        for key in keys[first : first + MAX_TRANSFERS_AT_ONCE]:
            with attempt(_ELECTION_CODES, outcomes[key]):
                started[key] = _elect(call, request, *key)
        for key, transfer in started.items():
            with attempt(_ELECTION_CODES, outcomes[key]):
                await transfer
    rows = by_topic(
        (name, kafka.PartitionResult(number, outcome.code, outcome.message))
        for (name, number), outcome in outcomes.items()
        if asked is not None or outcome.code != Code.ELECTION_NOT_NEEDED
    )
    results = [kafka.ReplicaElectionResult(*row) for row in rows]
    return kafka.ElectLeadersResponse(0, whole.code, results)


def _elect(call: Call, request: kafka.ElectLeadersRequest, name: str, number: int) -> Pending[Done]:
    topic = call.gateway.context.registry.view().topics.get(name)
    leaders = call.gateway.core.cluster.routing.leaders(topic) if topic else ()
    if topic is None or not 0 <= number < len(leaders):
        raise Refused(Code.UNKNOWN_TOPIC_OR_PARTITION, "the partition does not exist")
    leader, preferred = leaders[number], topic.partitions[number].replicas[0]
    if leader.error is not None and request.election_type != PREFERRED:
        cause = "ringlog holds no unclean elections; to accept a loss, run ringlog cluster recover"
        raise Refused(Code.ELIGIBLE_LEADERS_NOT_AVAILABLE, cause)
    if leader.error is not None:
        raise Refused(Code.PREFERRED_LEADER_NOT_AVAILABLE, leader.error.cause)
    if request.election_type != PREFERRED or leader.broker_id == preferred:
        raise Refused(Code.ELECTION_NOT_NEEDED, f"broker {leader.broker_id} leads the partition")
    timeout_ms = timeout_of(request.timeout_ms)
    transfer = TransferLeaderRequest(name, topic.topic_uuid, number, preferred, timeout_ms)
    return call.forward(AtLeader(name, number), transfer, Done, timeout_ms)


HANDLERS: Handlers = {
    kafka.DescribeLogDirsRequest: describe_log_dirs,
    kafka.AlterReplicaLogDirsRequest: alter_replica_log_dirs,
    kafka.DescribeProducersRequest: describe_producers,
    kafka.ElectLeadersRequest: elect_leaders,
}
