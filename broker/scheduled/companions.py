"""The settings of companion topics, and the rules for their records."""

import hashlib
from collections.abc import Mapping

from ringlog.broker.cluster.topic_lifecycle import replication_factor_of
from ringlog.broker.config.topic import max_batch_bytes_of
from ringlog.broker.groups.internal_topics import TopicSpec, reject_internal_name
from ringlog.broker.replicas.manager import unknown_topic
from ringlog.client.errors import InvalidRequest, InvalidTopicName, StaleTopic
from ringlog.client.producer.partitioners import NAMED_PARTITIONERS
from ringlog.client.protocol import scheduled as s
from ringlog.client.protocol.owned_topics import owner_of
from ringlog.registry.model import TopicInfo, TopicState
from ringlog.storage.records.batch import HEADER_SIZE
from ringlog.storage.records.codec import Record, record_size
from ringlog.storage.shell import shell_command
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH

OUTBOX_ALLOWANCE_BYTES = 1_024
"""What the outbox adds to a batch with one record: a header, a key and the record's tombstone."""


def companion_of(name: str, topics: Mapping[str, TopicInfo]) -> TopicInfo | None:
    """Return a topic's companion, if it has one."""
    found = topics.get(name + s.SUFFIX)
    return found if found and s.target_of(found.name, found.config) else None


def checked_target(name: str, topics: Mapping[str, TopicInfo]) -> TopicInfo:
    """Return a topic, or raise BrokerError if records cannot be scheduled for it now."""
    reject_internal_name(name)
    topic, other = topics.get(name), topics.get(name + s.SUFFIX)
    if topic is None or topic.state is TopicState.DELETING:
        raise unknown_topic(name)
    if topic.state is not TopicState.ONLINE or (other and other.state is TopicState.DELETING):
        raise StaleTopic(f"topic {name!r} is being changed", hint="try again in a moment")
    if owner_of(topic).kind.is_made_by_broker:
        raise InvalidTopicName(f"topic {name!r} holds dead letters or scheduled records itself")
    if len(name + s.SUFFIX) > MAX_TOPIC_NAME_LENGTH:
        longest = MAX_TOPIC_NAME_LENGTH - len(s.SUFFIX)
        raise InvalidTopicName(f"scheduling needs a topic name of at most {longest} characters")
    if other is not None and companion_of(name, topics) is None:
        raise InvalidTopicName(
            f"scheduling needs the name {other.name!r}, but an ordinary topic has it",
            hint=f"if it is not needed, run {shell_command('ringlog topic delete', other.name)}",
        )
    return topic


def companion_spec(topic: TopicInfo, max_message_bytes: int) -> TopicSpec:
    """Return the companion for a topic. It has one partition, so a cancel finds its record."""
    config = {
        "cleanup.policy": "compact",
        "segment.ms": "3600000",
        "max.message.bytes": str(max_message_bytes),
        s.SCHEDULED_FOR: topic.name,
    }
    request_id = hashlib.blake2b(topic.topic_uuid + b"scheduled", digest_size=16).digest()
    return TopicSpec(topic.name + s.SUFFIX, 1, replication_factor_of(topic), config, request_id)


def limits_of(topic: TopicInfo, max_message_bytes: int) -> s.PrepareScheduleResponse:
    """Return what can be scheduled for a topic."""
    largest = min(max_batch_bytes_of(topic.config), max_message_bytes - OUTBOX_ALLOWANCE_BYTES)
    needs_key = "compact" in topic.config.get("cleanup.policy", "")
    return s.PrepareScheduleResponse(True, largest - HEADER_SIZE, needs_key)  # noqa: FBT003 a field


def check_records(records: list[Record], topic: TopicInfo, max_message_bytes: int) -> None:
    """Raise InvalidRequest unless `topic` would accept each of these records when it is due."""
    limits = limits_of(topic, max_message_bytes)
    partitions = sum(not row.creating for row in topic.partitions)
    try:
        for record in records:
            _check_record(record, limits, partitions)
    except ValueError as error:
        raise InvalidRequest(
            f"a record cannot be scheduled for topic {topic.name!r}: {error}",
            hint=f"use its id as the key, and Unix milliseconds in the header {s.DELIVER_AT}",
        ) from None


def _check_record(record: Record, limits: s.PrepareScheduleResponse, partitions: int) -> None:
    record_id = record.key or b""
    if not 0 < len(record_id) <= s.MAX_ID_BYTES or record_id.startswith(s.RESERVED_PREFIX):
        raise ValueError(f"its key must have 1 to {s.MAX_ID_BYTES} bytes, the first not zero")
    if record.value is None:
        return
    _, number, key, headers = s.pending_of(record_id, record.headers)
    partitioner = s.partitioner_name(record.headers)
    if partitioner and partitioner not in NAMED_PARTITIONERS:
        raise ValueError(f"its partitioner must be one of {', '.join(NAMED_PARTITIONERS)}")
    if not partitioner and number is not None and number >= partitions:
        raise ValueError(f"the topic has no partition {number}")
    if key is None and limits.needs_key:
        raise ValueError("it has no key, but the topic is compacted")
    if record_size(record.value, key, headers) > limits.max_record_bytes:
        raise ValueError(f"it is larger than {limits.max_record_bytes} bytes")
