"""Kafka's ACL operations, and the rights that they stand for."""

import enum

from ringlog.broker.kafka.calls import Call
from ringlog.registry.access import DEAD_LETTER_OPERATIONS, OPERATIONS, Operation, Resource

NOT_REPORTED = -(2**31)


class KafkaOperation(enum.IntEnum):
    """The operations that ringlog has a rule for."""

    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12


def kafka_operations(resource: Resource, operation: Operation) -> tuple[KafkaOperation, ...]:
    """Return the operations whose ACLs together equal one rule."""
    if operation in DEAD_LETTER_OPERATIONS:
        return ()  # Kafka's tools neither see nor delete such a rule
    if operation is Operation.ALTER and resource is Resource.TOPIC:
        return KafkaOperation.ALTER, KafkaOperation.ALTER_CONFIGS
    if operation is Operation.ALTER and resource is Resource.GROUP:
        return (KafkaOperation.ALTER_CONFIGS,)
    return (KafkaOperation[operation.name],)


def authorized_operations(
    call: Call, resource: Resource, name: str = "", *, is_wanted: bool = True
) -> int:
    """Return what the user may do with a resource, as a bit for each operation (KIP-430)."""
    if not is_wanted:
        return NOT_REPORTED
    allowed = {
        code
        for operation in map(Operation, OPERATIONS[resource])
        if operation is not Operation.ALL and call.allows(operation, resource, name)
        for code in kafka_operations(resource, operation)
    }
    if KafkaOperation.DESCRIBE in allowed:
        allowed.add(KafkaOperation.DESCRIBE_CONFIGS)
    return sum(1 << code for code in allowed)
