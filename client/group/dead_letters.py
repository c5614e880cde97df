"""What consumers need to know about dead letters: topic names and redrives for one group.

A redrive for one group marks its batches (see `storage.records.one_group`). Other groups ack such a
batch without delivering it, and readers without a group skip it. After a rewind, so does the group.
"""

from ringlog.client.errors import InvalidGroup, NotAuthorized, UnknownGroup, UnknownTopic
from ringlog.client.network.operations import Steps, send_request
from ringlog.client.network.requests import ANY_BROKER, AT_CONTROLLER, AtLeader
from ringlog.client.protocol.group_admin import DescribeGroupRequest, DescribeGroupResponse
from ringlog.client.protocol.groups import (
    GROUPS_TOPIC,
    PrepareGroupRequest,
    PrepareGroupResponse,
    Rewinds,
    coordinator_partition,
)
from ringlog.client.protocol.messages import MetadataRequest, MetadataResponse
from ringlog.client.protocol.owned_topics import DEAD_LETTER_SUFFIX
from ringlog.client.record import Record
from ringlog.storage.records.batch import BatchHeader
from ringlog.storage.records.lazy import LazyRecords
from ringlog.storage.records.one_group import (
    CORRECTS,
    ONE_GROUP_EPOCH,
    failed_at,
    is_rewound,
    only_group,
)

AUTO = "auto"
VISIBILITY_CHECKS = 100
KEPT_CORRECTION = "a rewind has repeated the record that this corrects"
"""A redrive knows such a dead letter by this stored reason, so it must not be reworded."""


def is_for_other_group(
    header: BatchHeader, records: list[Record] | LazyRecords[Record], group_id: str
) -> bool:
    """Return True if a batch was redriven for one group, which is not `group_id`."""
    if header.producer_epoch != ONE_GROUP_EPOCH or not records:
        return False
    return only_group(header, records[0].headers) not in {None, group_id.encode()}


def is_repeat(copy: Record, rewinds: Rewinds) -> bool:
    """Return True if one of a group's rewinds covers both a one-group copy and its original."""
    return bool(rewinds) and is_rewound(copy.offset, failed_at(copy.headers), rewinds)


def repeat_reason(copy: Record) -> str:
    """Return why a copy for which `is_repeat` holds becomes a dead letter, or "" to skip it.

    A correction must outlive a rewind. But if it were delivered, the original's new dead letter
    would invite a second correction. As a dead letter, it is sent in the original's place, once.
    """
    return KEPT_CORRECTION if CORRECTS in dict(copy.headers) else ""


def prepare_dead_letter_topic(
    topic: str, group_id: str, setting: str, timeout_ms: int
) -> Steps[str]:
    """Create a dead-letter topic unless it exists, and return its name."""
    body = PrepareGroupRequest(group_id, [topic], setting, timeout_ms)
    response = yield from send_request(AT_CONTROLLER, body, timeout_ms=timeout_ms)
    return response.expect(PrepareGroupResponse).dead_letter_topics[0]


def create_if_dead_letter_topic(name: str, timeout_ms: int) -> Steps[bool]:
    """Create the missing topic `name` if it is `<topic>.<group>.dlq` of an existing group.

    Returns:
        True if the topic exists now.
    """
    words = name.split(".")[:-1] if name.endswith(DEAD_LETTER_SUFFIX) else []
    for split in range(1, len(words)):  # topic names and group ids may both contain dots
        topic, group_id = ".".join(words[:split]), ".".join(words[split:])
        route = AtLeader(GROUPS_TOPIC, coordinator_partition(group_id))
        body = DescribeGroupRequest(group_id)
        response = yield from send_request(route, body, timeout_ms=timeout_ms)
        if isinstance(response.error, UnknownGroup | UnknownTopic | InvalidGroup | NotAuthorized):
            continue
        group = response.expect(DescribeGroupResponse)
        read = {row.topic for row in group.partitions}.union(*(m.topics for m in group.members))
        setting = group.settings.dead_letter_topic or ""
        if topic in read and setting in {AUTO, name}:
            yield from prepare_dead_letter_topic(topic, group_id, setting, timeout_ms)
            return (yield from becomes_visible(name, timeout_ms))
    return False


def becomes_visible(name: str, timeout_ms: int) -> Steps[bool]:
    """Wait for a new topic's metadata, which reaches other brokers just after the controller."""
    body = MetadataRequest([name], for_use=True)
    for _ in range(VISIBILITY_CHECKS):
        response = yield from send_request(ANY_BROKER, body, timeout_ms=timeout_ms)
        if response.expect(MetadataResponse).topics[0].error is None:
            return True
    return False
