"""The subscriptions and assignments that classic consumers exchange as opaque bytes.

Clients get each other's bytes unchanged, except for `without_topics`. Otherwise they are decoded
only to describe the group, so bytes that cannot be decoded count as empty.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from ringlog.broker.groups.state.assignors import PartitionKey, Topics
from ringlog.broker.kafka import codec
from ringlog.broker.kafka.messages import groups as kafka

PROTOCOL_TYPE = "consumer"

PLAIN_ASSIGNORS = frozenset({"range", "roundrobin", "sticky", "cooperative-sticky"})
"""The assignors whose members accept an assignment from which partitions were removed.

Others, such as that of Kafka Streams, may describe the partitions again in their user data.
"""

_VERSION_0 = bytes(2)
"""The version prefix. Later versions only add fields, so all can be read as version 0."""


def subscribed_topics(protocol_type: str, data: bytes) -> Sequence[str]:
    """Return the topic names in a member's metadata."""
    if protocol_type == PROTOCOL_TYPE:
        with suppress(codec.Malformed):
            return codec.decode(kafka.ConsumerProtocolSubscription, 0, data[2:]).topics
    return ()


def assigned_topics(protocol_type: str, data: bytes) -> dict[str, list[int]]:
    """Return the partition numbers in a member's assignment, by topic name."""
    found: dict[str, list[int]] = {}
    if protocol_type == PROTOCOL_TYPE:
        with suppress(codec.Malformed):
            rows = codec.decode(kafka.ConsumerProtocolAssignment, 0, data[2:]).assigned_partitions
            for row in rows:
                found.setdefault(row.topic, []).extend(row.partitions)
    return found


def assigned_partitions(protocol_type: str, data: bytes, topics: Topics) -> set[PartitionKey]:
    """Return the existing partitions in a member's assignment."""
    return {
        (shape.topic_uuid, number)
        for name, numbers in assigned_topics(protocol_type, data).items()
        if (shape := topics.get(name)) is not None
        for number in numbers
        if 0 <= number < shape.partitions
    }


def without_topics(assignment: bytes, names: Collection[str]) -> bytes:
    """Return a consumer's assignment without these topics, with its version and user data."""
    if not any(name in names for name in assigned_topics(PROTOCOL_TYPE, assignment)):
        return assignment
    found = codec.decode(kafka.ConsumerProtocolAssignment, 0, assignment[2:])
    rows = [row for row in found.assigned_partitions if row.topic not in names]
    return assignment[:2] + codec.encode(replace(found, assigned_partitions=rows), 0)


def encode_subscription(topics: Sequence[str], version: int = 0) -> bytes:
    """Return the metadata that a classic consumer of these topics would send."""
    return version.to_bytes(2) + codec.encode(kafka.ConsumerProtocolSubscription(topics), version)


def encode_assignment(partitions: Mapping[str, Sequence[int]]) -> bytes:
    """Return the assignment that a classic consumer of these partitions would get."""
    rows = [kafka.ConsumerProtocolAssignmentTopicPartition(*row) for row in partitions.items()]
    return _VERSION_0 + codec.encode(kafka.ConsumerProtocolAssignment(rows), 0)
