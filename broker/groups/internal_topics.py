"""Topics that the broker makes for consumer groups: `__groups`, and dead-letter topics.

Owns their names, settings, owners, and what refuses a group. Must not know where partitions are
placed nor how a topic comes about (`broker.handlers.topics`).

A dead-letter topic belongs to one (topic UUID, group) for ever: the setting
`ringlog.dead_letter_of` says to which, and no user can set it.

Invariants:
    IT1 What is refused here has made nothing.
    IT2 A topic that exists is used only if its owner is the one that asks.
    IT3 The same topic and group ask with the same request id: however often and from wherever, the
        topic is made once.
    IT4 There is no dead-letter topic of a dead-letter topic.
"""

import hashlib
from collections.abc import Mapping
from typing import NamedTuple

from ringlog.broker.cluster.topic_lifecycle import replication_factor_of, settings_of
from ringlog.broker.groups.state.settings import OFF, check_letters_name
from ringlog.broker.replicas.manager import unknown_topic
from ringlog.client.admin.dead_letter_topic import DEAD_LETTER_OF, DEAD_LETTER_SUFFIX, box_name
from ringlog.client.errors import DeadLetterTopicTaken, InvalidGroup, InvalidTopicName, StaleTopic
from ringlog.client.protocol.groups import GROUP_PARTITIONS, GROUPS_TOPIC, PrepareGroupRequest
from ringlog.registry.errors import BadTopicName
from ringlog.registry.model import (
    INTERNAL_PREFIX,
    TopicInfo,
    TopicState,
    check_topic_name,
    folded_name,
)
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH

HEADERS_ROOM_BYTES = 64 << 10
"""What a dead letter may be larger than its record: the headers that say where it comes from."""

MAX_TOPICS = 1_000
"""Topics that one member may subscribe to."""

GROUPS_REQUEST_ID = b"ringlog __groups"
GROUPS_CONFIG = {"retention.ms": "-1", "retention.bytes": "-1", "segment.bytes": str(16 << 20)}


class Wanted(NamedTuple):
    """A topic that is to be there."""

    name: str
    partitions: int
    replication_factor: int
    """-1: as many as a topic gets by default."""
    config: dict[str, str]
    request_id: bytes
    """16 bytes, the same whoever asks (IT3)."""

    @property
    def owner(self) -> str:
        """See `DEAD_LETTER_OF`; empty: `__groups`."""
        return self.config.get(DEAD_LETTER_OF, "")


def refuse_internal(name: str) -> None:
    """Refuse what users may not make, change or write. Raises InvalidTopicName."""
    if name.startswith(INTERNAL_PREFIX):
        raise InvalidTopicName(
            f"names that begin with {INTERNAL_PREFIX!r} are the broker's own: {name!r}",
            hint="choose another name",
        )


def is_made_on_demand(name: str) -> bool:
    """Whether a topic that somebody asks for may be made at once, as an ordinary one.

    One that is called like dead letters would be in the way of those.
    """
    return not (name.startswith(INTERNAL_PREFIX) or name.endswith(DEAD_LETTER_SUFFIX))


def check_group_id(group_id: str) -> None:
    """Refuse what no group can be called. Raises InvalidGroup."""
    try:
        check_topic_name(group_id)
    except BadTopicName as error:
        raise InvalidGroup(
            f"{group_id[:MAX_TOPIC_NAME_LENGTH]!r} is no group id",
            hint=f"use 1 to {MAX_TOPIC_NAME_LENGTH} letters, digits, '.', '_' and '-'",
        ) from error


def dead_letter_owner(topic_uuid: bytes, group_id: str) -> str:
    """What `ringlog.dead_letter_of` says of a dead-letter topic."""
    return f"{topic_uuid.hex()}:{group_id}"


def dead_letter_name(setting: str, topic: str, group_id: str) -> str:
    """Name of the dead-letter topic of a topic and a group; empty: none. Raises InvalidGroup."""
    if setting == OFF:
        return ""
    name = box_name(setting, topic, group_id)
    if name == topic:
        raise InvalidGroup(
            f"{name!r} cannot be the dead-letter topic of topic {topic!r}",
            hint="name another topic, or leave dead_letter_topic out",
        )
    if len(name) > MAX_TOPIC_NAME_LENGTH:
        raise InvalidGroup(
            f"the dead-letter topic {name!r} would have {len(name)} characters, a topic has at "
            f"most {MAX_TOPIC_NAME_LENGTH}",
            hint="set dead_letter_topic to a shorter name, or use a shorter group_id",
        )
    check_letters_name(name)
    return name


def wanted(
    request: PrepareGroupRequest, topics: Mapping[str, TopicInfo], *, max_batch_bytes: int
) -> tuple[list[Wanted], list[str]]:
    """What has to be there for a group, and the dead-letter topic of each topic it names.

    Args:
        request: of a client.
        topics: of the registry, by name.
        max_batch_bytes: largest batch that a frame of this broker holds.

    Raises:
        UnknownTopic, StaleTopic: a topic that is not there, or not yet.
        InvalidGroup: an id, a topic or a dead-letter name that cannot be.
        DeadLetterTopicTaken: a topic of that name has another owner.
    """
    check_group_id(request.group_id)
    if len(request.topics) > MAX_TOPICS:
        raise InvalidGroup(
            f"{len(request.topics)} topics are named, at most {MAX_TOPICS} can be",
            hint="use several groups",
        )
    needs = [Wanted(GROUPS_TOPIC, GROUP_PARTITIONS, -1, GROUPS_CONFIG, GROUPS_REQUEST_ID)]
    names = []
    for name in request.topics:
        topic = _source(name, topics)
        letters = dead_letter_name(request.dead_letter_topic, name, request.group_id)
        names.append(letters)
        if letters:
            needs.append(_dead_letters(letters, topic, request.group_id, max_batch_bytes))
    _check_apart(request, needs)
    there = {folded_name(name): topic for name, topic in topics.items()}
    for need in needs:
        _check_owner(need, there.get(folded_name(need.name)), topics)
    return needs, names


def _source(name: str, topics: Mapping[str, TopicInfo]) -> TopicInfo:
    if name.startswith(INTERNAL_PREFIX):
        raise InvalidGroup(f"{name!r} is the broker's own: no group reads it")
    topic = topics.get(name)
    if topic is None or topic.state is TopicState.DELETING:
        raise unknown_topic(name)
    if topic.state is not TopicState.ONLINE:
        raise StaleTopic(f"topic {name!r} is {topic.state}", hint="try again when it is online")
    return topic


def _dead_letters(name: str, topic: TopicInfo, group_id: str, max_batch_bytes: int) -> Wanted:
    if DEAD_LETTER_OF in topic.config:
        raise InvalidGroup(
            f"topic {topic.name!r} holds dead letters: there are no dead letters of dead letters",
            hint="set dead_letter_topic=None for a group that reads it; its failing records are "
            "then tried again without end",
        )
    owner = dead_letter_owner(topic.topic_uuid, group_id)
    largest = min(settings_of(topic).log.max_batch_bytes + HEADERS_ROOM_BYTES, max_batch_bytes)
    config = {
        "retention.ms": "-1",
        "retention.bytes": "-1",
        "max.message.bytes": str(largest),
        DEAD_LETTER_OF: owner,
    }
    request_id = hashlib.blake2b(owner.encode(), digest_size=16).digest()
    count = sum(not row.creating for row in topic.partitions)
    return Wanted(name, count, replication_factor_of(topic), config, request_id)


def _check_apart(request: PrepareGroupRequest, needs: list[Wanted]) -> None:
    owners: dict[str, str] = {}
    for need in needs:
        if owners.setdefault(folded_name(need.name), need.owner) != need.owner:
            raise InvalidGroup(
                f"group {request.group_id!r} would have one dead-letter topic, {need.name!r}, for "
                f"several topics",
                hint="leave dead_letter_topic out: each topic gets one of its own",
            )


def _check_owner(need: Wanted, topic: TopicInfo | None, topics: Mapping[str, TopicInfo]) -> None:
    """Refuse a name that somebody else has (IT2). Raises DeadLetterTopicTaken, StaleTopic.

    `topic`: the one that has the name by now, or one that collides with it.
    """
    if topic is None:
        return
    if topic.state is TopicState.DELETING:
        raise StaleTopic(f"topic {topic.name!r} is being deleted", hint="try again in a moment")
    owner = owner_of(topic)
    if topic.name != need.name or owner != need.owner:
        whose = f"holds those of {_named(owner, topics)}" if owner else "is ordinary"
        raise DeadLetterTopicTaken(
            f"dead letters of {_named(need.owner, topics)} would go to {need.name!r}, and topic "
            f"{topic.name!r} {whose}",
            hint="set dead_letter_topic to another name; or, if its records are not needed any "
            f"more: ringlog topic delete {topic.name}",
        )


def _named(owner: str, topics: Mapping[str, TopicInfo]) -> str:
    """An owner as people know it."""
    topic_uuid, _, group_id = owner.partition(":")
    names = (name for name, topic in topics.items() if topic.topic_uuid.hex() == topic_uuid)
    name = next(names, None)
    topic = "a topic that was deleted" if name is None else f"topic {name!r}"
    return f"group {group_id!r} and {topic}"


def owner_of(topic: TopicInfo) -> str:
    """Whose dead letters a topic holds (`<topic UUID in hex>:<group>`); empty: nobody's."""
    return topic.config.get(DEAD_LETTER_OF, "")
