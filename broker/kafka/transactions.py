"""InitProducerId, and the requests that add to, end, list and describe transactions.

As in Kafka without KIP-890, a client keeps its epoch from one transaction to the next, and must add
each partition and group before it writes there.
"""

from ringlog.broker.kafka.admin.replicas import by_topic
from ringlog.broker.kafka.calls import Call, Handlers
from ringlog.broker.kafka.errors import Code, Codes, Refused, attempt, code_of
from ringlog.broker.kafka.groups.coordinators import GROUP_CODES, partition_of
from ringlog.broker.kafka.messages import core
from ringlog.broker.kafka.messages import transactions as kafka
from ringlog.broker.transactions.calls import spawn
from ringlog.client.errors import BrokerError, CoordinatorNotReady, ErrorCode, TransactionAborted
from ringlog.client.protocol import messages as native
from ringlog.client.protocol import transactions as wire
from ringlog.client.protocol.groups import GROUP_PARTITIONS, coordinator_partition
from ringlog.registry.access import Operation, Resource

_CODES: Codes = {
    **GROUP_CODES,
    ErrorCode.BUSY: Code.CONCURRENT_TRANSACTIONS,
    ErrorCode.OFFSET_NOT_AVAILABLE: Code.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.NOT_AUTHORIZED: Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    ErrorCode.LIMIT_EXCEEDED: Code.POLICY_VIOLATION,
    ErrorCode.PRODUCER_FENCED: Code.PRODUCER_FENCED,
    ErrorCode.TRANSACTION_ABORTED: Code.INVALID_TXN_STATE,
    ErrorCode.UNKNOWN_TRANSACTION: Code.INVALID_PRODUCER_ID_MAPPING,
}

_OLD_CODES: Codes = {**_CODES, ErrorCode.PRODUCER_FENCED: Code.INVALID_PRODUCER_EPOCH}
"""The codes for versions from before KIP-588."""

_STATES = {
    wire.EMPTY: "Empty",
    wire.OPEN: "Ongoing",
    wire.COMMITTING: "PrepareCommit",
    wire.ABORTING: "PrepareAbort",
    wire.COMMITTED: "CompleteCommit",
    wire.ABORTED: "CompleteAbort",
}
_KNOWN_STATES = {*_STATES.values(), "Dead", "PrepareEpochFence"}

_REFUSED_ID = "refused transactional id"
"""In a connection's state: the id whose last addition was refused, until a commit is requested."""


def _codes(call: Call, first_new_version: int = 2) -> Codes:
    return _CODES if call.header.version >= first_new_version else _OLD_CODES


async def init_producer_id(
    request: core.InitProducerIdRequest, call: Call
) -> core.InitProducerIdResponse:
    """Take over a transactional id. Without one, return a new producer id in any case."""
    name, timeout_ms = request.transactional_id, request.transaction_timeout_ms
    made: native.InitProducerIdResponse | wire.InitTransactionsResponse
    if name is not None and not 0 < timeout_ms <= wire.MAX_TIMEOUT_MS:
        return core.InitProducerIdResponse(0, Code.INVALID_TRANSACTION_TIMEOUT, -1, -1)
    try:
        if name is None:
            made = await call.native(native.InitProducerIdRequest(), native.InitProducerIdResponse)
        else:
            known = request.producer_id, request.producer_epoch
            init = wire.InitTransactionsRequest(
                name, timeout_ms, b"", known if known[0] >= 0 else None
            )
            made = await call.native(init, wire.InitTransactionsResponse)
    except BrokerError as error:
        code = (
            Code.COORDINATOR_LOAD_IN_PROGRESS if name is None else code_of(error, _codes(call, 4))
        )
        return core.InitProducerIdResponse(0, code, -1, -1)
    return core.InitProducerIdResponse(0, Code.NONE, made.producer_id, made.producer_epoch)


async def _add(
    call: Call, name: str, producer: tuple[int, int], participants: list[wire.Participant]
) -> None:
    coordinator = call.gateway.core.transactions.coordinator(name)
    request = wire.JoinTransactionRequest(*producer, call.user, participants)
    await spawn(coordinator.add(name, request, serial=call.client.serial))


async def add_partitions(
    request: kafka.AddPartitionsToTxnRequest, call: Call
) -> kafka.AddPartitionsToTxnResponse:
    """Add all of the partitions, or none."""
    name, topics = request.v3_and_below_transactional_id, request.v3_and_below_topics
    refused: dict[tuple[str, int], int] = {}
    with attempt(_codes(call)) as outcome:
        call.require(Operation.WRITE, Resource.TRANSACTIONAL_ID, name)
        known, participants = call.gateway.context.registry.view().topics, []
        unwritable = call.refused_topics(Operation.WRITE, (topic.name for topic in topics))
        for key in ((topic.name, number) for topic in topics for number in topic.partitions):
            topic = known.get(key[0])
            if key[0] in unwritable:
                refused[key] = Code.TOPIC_AUTHORIZATION_FAILED
            elif topic is None or not 0 <= key[1] < len(topic.partitions):
                refused[key] = Code.UNKNOWN_TOPIC_OR_PARTITION
            else:
                participants.append(wire.Participant(key[0], topic.topic_uuid, key[1]))
        if refused:
            raise Refused(Code.OPERATION_NOT_ATTEMPTED)
        producer = request.v3_and_below_producer_id, request.v3_and_below_producer_epoch
        await _add(call, name, producer, participants)
    call.client.state[_REFUSED_ID] = name if outcome.code else None
    results = [
        kafka.AddPartitionsToTxnTopicResult(
            one.name,
            [
                kafka.AddPartitionsToTxnPartitionResult(n, refused.get((one.name, n), outcome.code))
                for n in one.partitions
            ],
        )
        for one in topics
    ]
    return kafka.AddPartitionsToTxnResponse(0, results)


async def add_offsets(
    request: kafka.AddOffsetsToTxnRequest, call: Call
) -> kafka.AddOffsetsToTxnResponse:
    """Add a group, so that TxnOffsetCommit can follow."""
    with attempt(GROUP_CODES) as outcome:
        call.require(Operation.READ, Resource.GROUP, request.group_id)
        partition_of(request.group_id)
        with attempt(_codes(call), outcome):
            call.require(Operation.WRITE, Resource.TRANSACTIONAL_ID, request.transactional_id)
            producer = request.producer_id, request.producer_epoch
            group = wire.Participant(request.group_id)
            await _add(call, request.transactional_id, producer, [group])
    call.client.state[_REFUSED_ID] = request.transactional_id if outcome.code else None
    return kafka.AddOffsetsToTxnResponse(0, outcome.code)


async def end_transaction(request: kafka.EndTxnRequest, call: Call) -> kafka.EndTxnResponse:
    """Commit or abort, and wait briefly for the markers."""
    end = wire.EndTransactionRequest(
        request.transactional_id, request.producer_id, request.producer_epoch, request.committed
    )
    if request.committed:
        call.client.state[_REFUSED_ID] = None
    with attempt(_codes(call)) as outcome:
        call.require(Operation.WRITE, Resource.TRANSACTIONAL_ID, request.transactional_id)
        coordinator = call.gateway.core.transactions.coordinator(request.transactional_id)
        if coordinator.may_be_delayed(end, call.client.serial):
            # A client that does wait for this response repeats the request on a new connection.
            call.client.is_ending = True
            raise Refused(Code.NOT_COORDINATOR)
        # Nothing may be awaited between that check and the decision, which `native` makes at once.
        # If a backup delays it, the coordinator checks that the transaction is still the same.
        try:
            if (await call.native(end, wire.EndTransactionResponse)).committed != request.committed:
                raise Refused(Code.INVALID_TXN_STATE)
        except TransactionAborted:
            # An abort after a commit is an error, which ends the client. But after a refused
            # addition, it is meant for the next transaction, which never opened. librdkafka sends
            # one if the application aborts before the refusal has arrived.
            if call.client.state.get(_REFUSED_ID) != request.transactional_id:
                raise
    return kafka.EndTxnResponse(0, outcome.code)


async def list_transactions(
    request: kafka.ListTransactionsRequest, call: Call
) -> kafka.ListTransactionsResponse:
    """List the ids that this broker coordinates."""
    states, producer_ids, rows = set(request.state_filters), set(request.producer_id_filters), []
    for number in range(GROUP_PARTITIONS):
        listing = wire.ListTransactionsRequest(number)
        try:
            response = await call.native(listing, wire.ListTransactionsResponse)
        except CoordinatorNotReady:
            return kafka.ListTransactionsResponse(0, Code.COORDINATOR_LOAD_IN_PROGRESS)
        except BrokerError:
            continue  # another broker lists them
        rows += [
            kafka.ListTransactionsResponseTransactionState(
                one.transactional_id, one.producer_id, _STATES[one.state]
            )
            for one in response.transactions
            if (not states or _STATES[one.state] in states)
            and (not producer_ids or one.producer_id in producer_ids)
            and (request.duration_filter < 0 or one.age_ms > request.duration_filter)
        ]
    return kafka.ListTransactionsResponse(0, Code.NONE, sorted(states - _KNOWN_STATES), rows)


async def describe_transactions(
    request: kafka.DescribeTransactionsRequest, call: Call
) -> kafka.DescribeTransactionsResponse:
    """Describe ids that this broker coordinates."""
    rows = []
    for name in dict.fromkeys(request.transactional_ids):
        with attempt(_CODES) as outcome:
            call.require(Operation.DESCRIBE, Resource.TRANSACTIONAL_ID, name)
            listing = wire.ListTransactionsRequest(
                coordinator_partition(name), transactional_id=name
            )
            found = (await call.native(listing, wire.ListTransactionsResponse)).transactions
            if not found:
                raise Refused(Code.TRANSACTIONAL_ID_NOT_FOUND)
            (one,) = found
            rows.append(
                kafka.DescribeTransactionsResponseTransactionState(
                    *(Code.NONE, name, _STATES[one.state], one.timeout_ms, one.began_ms),
                    *(one.producer_id, one.producer_epoch),
                    [kafka.TopicData(*row) for row in by_topic(one.partitions)],
                )
            )
        if outcome.code:
            rows.append(kafka.DescribeTransactionsResponseTransactionState(outcome.code, name))
    return kafka.DescribeTransactionsResponse(0, rows)


HANDLERS: Handlers = {
    core.InitProducerIdRequest: init_producer_id,
    kafka.AddPartitionsToTxnRequest: add_partitions,
    kafka.AddOffsetsToTxnRequest: add_offsets,
    kafka.EndTxnRequest: end_transaction,
    kafka.ListTransactionsRequest: list_transactions,
    kafka.DescribeTransactionsRequest: describe_transactions,
}
