"""Topics that belong to another topic or to ringlog, and the rules for each kind.

The `Kind` constants are the table of those rules. Code that lists, copies, moves or guards topics
asks for a topic's `Owner` and reads a column, instead of testing names or settings itself.
"""

import enum
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple, Protocol

from ringlog.client.protocol import scheduled

DEAD_LETTER_OF = "ringlog.dead_letter_of"
"""Topic setting that marks a dead-letter topic: `<source topic UUID in hex>:<group id>`."""
DELETED_SOURCE = "ringlog.deleted_source"
"""Setting of a dead-letter topic that holds the name of its source topic once that is deleted."""
DEAD_LETTER_OWNER = "ringlog.dead_letter_owner"
"""`<source topic>:<group id>`, or empty. Kafka's DescribeConfigs returns it only on request."""
COPIED_DEAD_LETTERS = "import.dead_letters"
"""Setting of a renamed copy of dead letters: `<original>:<its source topic>:<its group id>`.

The copy is an ordinary topic, so that no redrive takes it for the group's own dead letters.
"""
COPIED_FROM = "import.original"
"""Setting of any other renamed copy: the names that its records have had, with commas."""
COPY_GUARDS = (COPIED_DEAD_LETTERS, COPIED_FROM)
"""The settings by which a user needs the right to read the original, as well as the copy."""
DEAD_LETTER_SUFFIX = ".dlq"
CHUNKS_SUFFIX = "..chunks"
DEAD_CHUNKS_SUFFIX = "..dead-chunks"
JOBS_SUFFIX = ".ringlog-jobs"
SCHEMAS_TOPIC = "_ringlog_schemas"
"""The schema registry's default topic, and the prefix by which brokers recognise its others."""


class Acls(enum.Enum):
    """Whose rules grant a right on a topic. A rule that denies its own name always applies."""

    OWN = enum.auto()
    OWNER = enum.auto()
    OWNER_AND_GROUP = enum.auto()
    OWN_OR_OWNER = enum.auto()
    OWN_WITH_LIMITED_WILDCARDS = enum.auto()


class Replicas(enum.Enum):
    """What decides how many replicas a topic should have."""

    OWN = enum.auto()
    OWNER = enum.auto()
    CLUSTER = enum.auto()


class Kind(NamedTuple):
    """The rules for one kind of topic. The defaults are those of an ordinary topic."""

    holds: str
    """What its records are, for messages."""
    acls: Acls = Acls.OWN
    is_listed: bool = True
    """Whether a request for all topics returns it. `Admin.list_topics` returns every kind.

    Kafka's clients match their patterns against that response, so
    this is the only way to keep a topic from them.
    """
    matches_patterns: bool = True
    """Whether the pattern subscriptions of ringlog's consumers read it."""
    replicas: Replicas = Replicas.OWN
    is_deleted_with_owner: bool = False
    is_copied_with_owner: bool = False
    """Whether a mirror or a restore that selects its owner selects it. A backup has every kind."""
    is_made_by_broker: bool = False
    """Whether only a broker can create it, because an internal setting marks it."""


ORDINARY = Kind("records")
DEAD_LETTERS = Kind(
    "dead letters",
    acls=Acls.OWNER_AND_GROUP,
    matches_patterns=False,  # a group would consume its own failures
    replicas=Replicas.OWNER,
    is_copied_with_owner=True,
    is_made_by_broker=True,
)
SCHEDULED = Kind(
    "scheduled records",
    acls=Acls.OWNER,
    is_listed=False,
    matches_patterns=False,
    replicas=Replicas.OWNER,
    is_deleted_with_owner=True,
    is_copied_with_owner=True,
    is_made_by_broker=True,
)
SCHEDULED_COPY = Kind("copies of scheduled records", is_listed=False, matches_patterns=False)
"""A companion that was restored under another name. It has no owner, and delivers nothing."""
CHUNKS = Kind(
    "chunks",
    acls=Acls.OWN_OR_OWNER,
    replicas=Replicas.OWNER,
    is_copied_with_owner=True,
)
"""Parts of large pub/sub messages. They outlive their owner, because dead letters refer to them."""
JOBS = Kind(
    "import jobs",
    acls=Acls.OWN_OR_OWNER,  # a job reads its positions without a right to read the records
    is_listed=False,
    matches_patterns=False,
    replicas=Replicas.OWNER,
    is_deleted_with_owner=True,
    is_copied_with_owner=True,
)
SCHEMAS = Kind("schemas", acls=Acls.OWN_WITH_LIMITED_WILDCARDS, replicas=Replicas.CLUSTER)


class Owner(NamedTuple):
    """A topic's kind, and what it belongs to. Fields that do not apply are empty."""

    kind: Kind
    topic: str = ""
    """The owning topic's name. Dead letters have it only once that topic has been deleted."""
    uuid_hex: str = ""
    """For dead letters, the owning topic's UUID."""
    group_id: str = ""
    """For dead letters, the group that failed to process them."""


def dead_letter_owner(topic_uuid: bytes, group_id: str) -> str:
    """Return the `DEAD_LETTER_OF` value for a source topic and a group."""
    return f"{topic_uuid.hex()}:{group_id}"


def apparent_owner(name: str, dead_letter_of: str = "", deleted_source: str = "") -> Owner:
    """Return a topic's owner as far as its metadata shows it. The topic need not exist."""
    if dead_letter_of:
        uuid_hex, _, group_id = dead_letter_of.partition(":")
        return Owner(DEAD_LETTERS, deleted_source, uuid_hex, group_id)
    if name.endswith(scheduled.SUFFIX):
        return Owner(SCHEDULED, name.removesuffix(scheduled.SUFFIX))
    if scheduled.SUFFIX in name:
        return Owner(SCHEDULED_COPY)
    if name.startswith(SCHEMAS_TOPIC):
        return Owner(SCHEMAS)
    if name.endswith(JOBS_SUFFIX):
        return Owner(JOBS, name.removesuffix(JOBS_SUFFIX))
    for suffix in (CHUNKS_SUFFIX, DEAD_CHUNKS_SUFFIX):
        if name.endswith(suffix):
            return Owner(CHUNKS, name.removesuffix(suffix))
    return Owner(ORDINARY)


def is_plain_name(name: str) -> bool:
    """Return True only for names that give a topic neither an owner nor rules of its own."""
    return (
        name[:1] != "_"
        and ".." not in name
        and scheduled.SUFFIX not in name
        and JOBS_SUFFIX not in name
    )


class Topic(Protocol):
    """A topic as the registry, a mirror's survey, a backup or `Admin` describes it."""

    @property
    def name(self) -> str:
        """Its name."""

    @property
    def topic_uuid(self) -> bytes:
        """Its UUID."""

    @property
    def config(self) -> Mapping[str, str]:
        """Its settings."""


def owner_of(topic: Topic) -> Owner:
    """Return the kind and the owner of an existing topic."""
    config = topic.config
    return apparent_owner(
        topic.name, config.get(DEAD_LETTER_OF, ""), config.get(DELETED_SOURCE, "")
    )


def progress_of(name: str, config: Mapping[str, str]) -> str:
    """If a topic's records say what has been written to another, return that one's name, else "".

    A copy of such a topic must never be ahead of the other's copy.
    """
    owner = apparent_owner(name)
    return owner.topic if owner.kind is JOBS else scheduled.target_of(name, config)


def is_name_for_broker(name: str) -> bool:
    """Return True if a broker may need this name for a kind of topic that only it creates."""
    return name.endswith((DEAD_LETTER_SUFFIX, scheduled.SUFFIX))


class Ownership[T: Topic]:
    """Which of some topics owns which. It needs their stored settings, with the internal ones."""

    def __init__(self, topics: Iterable[T]) -> None:
        by_name = {topic.name: topic for topic in topics}
        by_uuid = {topic.topic_uuid.hex(): topic for topic in by_name.values()}
        self._owning: dict[str, T] = {}
        self._owned = defaultdict[str, list[T]](list)
        for topic in by_name.values():
            owner = owner_of(topic)
            if owner.kind is SCHEDULED and not scheduled.target_of(topic.name, topic.config):
                continue  # an ordinary topic, from a release that did not reserve the name
            found = by_uuid.get(owner.uuid_hex) if owner.uuid_hex else by_name.get(owner.topic)
            if found is not None:
                self._owning[topic.name] = found
                self._owned[found.name].append(topic)

    def owning(self, name: str) -> T | None:
        """Return the topic that owns the named one, if it exists."""
        return self._owning.get(name)

    def followers(self, names: Iterable[str], follows: Callable[[Kind], bool]) -> list[T]:
        """Return the other topics that these own, also indirectly, whose kind `follows`."""
        found = []
        left = list(names)
        seen = set(left)  # users choose the names of dead-letter topics, so cycles are possible
        while left:
            for topic in self._owned.get(left.pop(), ()):
                if topic.name not in seen and follows(owner_of(topic).kind):
                    seen.add(topic.name)
                    left.append(topic.name)
                    found.append(topic)
        return found
