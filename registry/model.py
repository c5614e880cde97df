"""The registry state as an immutable value, and pure functions that return changed copies.

- Topic names are unique after lower-casing and replacing "." with "_", so that two topics never
  share a metric name, or a directory on any file system.
- A topic's UUID never changes, and a change that specifies a different UUID is rejected. As in
  Kafka's KIP-516, this distinguishes a recreated topic from the original.
- Requests with the same non-empty request id create a topic only once.
- A removed topic leaves a tombstone until every broker has deleted its directories. A broker that
  has a directory unknown to the registry can therefore tell that the registry has lost data.
- A topic's `version` is the registry version at which the topic last changed.
- A replica assignment is replaced only by compare-and-set. Its generation never decreases, and
  increases whenever its brokers change.

A topic only moves forwards through its states. The table gives the result of each operation, where
"exists" and "missing" are errors. Partitions added to an online topic have their own `creating`
flag.

    | state    | create (same request) | set_online | alter, add | mark_deleting | remove |
    |----------|-----------------------|------------|------------|---------------|--------|
    | absent   | creating              | missing    | missing    | missing       | absent |
    | creating | creating              | online     | creating   | deleting      | absent |
    | online   | online                | online     | online     | deleting      | absent |
    | deleting | exists                | missing    | missing    | deleting      | absent |
"""

import enum
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Literal

import msgspec

from ringlog.registry.access import MAX_BYTES, UNREADABLE_HINT, AccessState
from ringlog.registry.errors import (
    BadAccessChange,
    BadPartitionCount,
    BadTopicName,
    RegistryRefused,
    TopicBeingDeleted,
    TopicExists,
    TopicMissing,
    TopicReplaced,
)
from ringlog.registry.history import HistoryRecord, after_alteration, check_tiering, is_tiered
from ringlog.storage.shell import shell_command
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH

MAX_WEIGHT = 100

INTERNAL_PREFIX = "__"
"""Name prefix of internal topics."""

_INTERNAL_NAME = re.compile(
    r"__(groups|mirror|ringlog.*|consumer_offsets|transaction_state|cluster_metadata)"
)

_NAME = re.compile(r"[A-Za-z0-9._-]+", re.ASCII)


class TopicState(enum.StrEnum):
    """The lifecycle state of a topic."""

    CREATING = "creating"
    ONLINE = "online"
    DELETING = "deleting"


FIRST_FEATURE_LEVEL = 1
"""The lowest level that stored data can have. See `registry.features`."""


FactorChoice = Literal["", "automatic", "stated"]


class BrokerInfo(msgspec.Struct, frozen=True):
    """A broker's registration. Endpoints are advertised addresses in `host:port` form."""

    broker_id: int
    endpoint: str
    """Address for clients."""
    rack: str = ""
    """Failure domain, or empty if unknown."""
    peer_endpoint: str = ""
    """Address for other brokers, or empty on a standalone broker."""
    boot_id: str = ""
    """UUID of the broker process, which changes on every start."""
    directory_id: str = ""
    """UUID of the broker's data directory."""
    weight: int = 1
    """The broker's relative share of replicas. Can be configured up to `MAX_WEIGHT`."""
    software_version: str = ""
    """Includes the supported feature level. See `registry.features.version_and_level`."""
    kafka_endpoint: str = ""
    """Address for Kafka clients, or empty if the broker has no Kafka listener."""
    external_endpoint: str = ""
    """Address for the clients of the external listener, or empty if there is none."""
    kafka_external_endpoint: str = ""
    """The same for Kafka clients."""

    @property
    def host(self) -> str:
        """The machine, as named in the address for other brokers. All of loopback is `localhost`.

        It is derived and not registered, because a broker ignores a registration with a field that
        it does not know.
        """
        name = (self.peer_endpoint or self.endpoint).rpartition(":")[0].strip("[]").lower()
        return "localhost" if name == "::1" or re.fullmatch(r"127(\.\d+){3}", name) else name


class Moving(msgspec.Struct, frozen=True):
    """A partition reassignment in progress.

    `Assignment.replicas` keeps its old value until all the membership changes have committed.
    """

    target: tuple[int, ...]
    """The new replicas' broker ids, with the preferred leader first."""
    max_bytes_per_second: int
    """Maximum rate at which each broker sends data to new replicas."""
    is_cancelled: bool = False
    """Whether the move was cancelled. It is rolled back unless a replica was already removed."""


class Assignment(msgspec.Struct, frozen=True):
    """The replica assignment of one partition.

    `replicas` holds broker ids, with the preferred leader first.
    """

    replicas: tuple[int, ...]
    generation: int = 0
    creating: bool = False
    """Whether the partition was added to an online topic and is not yet on every replica's disk."""
    directories: tuple[str, ...] = ()
    """The data directory UUID of each broker in `replicas`, in the same order.

    These are the partition's initial Raft voters, or the committed voters after a reassignment. The
    tuple is empty for older assignments that did not record them. Such a partition has a single
    replica, whose directory is the only voter. A broker that was down when the partition was
    created has a placeholder here until it has joined.
    """
    moving: Moving | None = None

    @property
    def holders(self) -> tuple[int, ...]:
        """The current replicas' broker ids, followed by any that a reassignment is adding."""
        if self.moving is None:
            return self.replicas
        new = (broker for broker in self.moving.target if broker not in self.replicas)
        return (*self.replicas, *new)


class TopicInfo(msgspec.Struct, frozen=True):
    """A topic's metadata.

    `config` holds only the settings that were set explicitly. `partitions` is indexed by partition
    number.
    """

    name: str
    topic_uuid: bytes
    state: TopicState
    config: dict[str, str]
    partitions: tuple[Assignment, ...]
    created_ms: int
    request_id: bytes = b""
    version: int = 0
    """Registry version at which the topic last changed."""
    history: HistoryRecord | None = None
    """Set while the topic is tiered, and until the object store has a note that it no longer is."""
    factor_choice: FactorChoice = ""
    """Whether a user has named a replication factor below three, or left it to the cluster.

    Empty if that is unknown, or if the topic has never had so few replicas.
    """

    @property
    def live_history(self) -> HistoryRecord | None:
        """`history`, unless tiering has been turned off."""
        return None if self.history is None or self.history.stage == "retired" else self.history

    @property
    def is_internal(self) -> bool:
        """Whether this is an internal topic, such as `__groups`."""
        return is_internal_name(self.name)


class DeletedTopic(msgspec.Struct, frozen=True):
    """The tombstone of a removed topic that still has directories on some brokers, or a history."""

    topic: TopicInfo
    pending: tuple[int, ...]
    """Brokers that have not yet removed the topic's directories. Empty only with a history."""


class RegistryState(msgspec.Struct, frozen=True):
    """A snapshot of the topics, users and ACLs. `version` increases by one with each change."""

    version: int = 0
    topics: dict[str, TopicInfo] = {}
    deleted: dict[str, DeletedTopic] = {}
    """Tombstones, keyed by topic UUID in hexadecimal."""
    access: AccessState = AccessState()

    def holders(self) -> set[int]:
        """Return the ids of the brokers that belong to the cluster even while they are down.

        A broker that has only a deleted topic's directories may be gone for good. It counts only
        if no topic is left, because having no replica then shows nothing.
        """
        return self.replica_holders() if self.topics else self.awaited_for_deletions()

    def replica_holders(self) -> set[int]:
        """Return the ids of the brokers that hold a replica, or are receiving one."""
        rows = (row for topic in self.topics.values() for row in topic.partitions)
        return {broker for row in rows for broker in row.holders}

    def awaited_for_deletions(self) -> set[int]:
        """Return the ids of the brokers that have yet to remove a deleted topic's directories."""
        return {broker for row in self.deleted.values() for broker in row.pending}


def check_topic_name(name: str) -> None:
    """Raise BadTopicName if `name` is not a valid topic name."""
    if not name or len(name) > MAX_TOPIC_NAME_LENGTH:
        raise BadTopicName(
            f"a topic name must have 1 to {MAX_TOPIC_NAME_LENGTH} characters, not {len(name)}"
        )
    if name in {".", ".."} or _NAME.fullmatch(name) is None:
        raise BadTopicName(
            f"invalid topic name {name!r}",
            hint="use only letters, digits, '.', '_' and '-'; the names '.' and '..' are "
            "not allowed",
        )


def folded_name(name: str) -> str:
    """Return the normalized form of a topic name, which is used to detect collisions."""
    return name.lower().replace(".", "_")


def is_internal_name(name: str) -> bool:
    """Return True if the name is reserved for an internal topic, of ringlog or of Kafka."""
    return name.startswith(INTERNAL_PREFIX) and bool(_INTERNAL_NAME.fullmatch(folded_name(name)))


def create_topic(state: RegistryState, topic: TopicInfo) -> RegistryState:
    """Add a topic in the `creating` state. A repeated request returns `state` unchanged.

    Raises:
        BadTopicName: The name is invalid.
        BadPartitionCount: The topic has no partitions.
        TopicExists: The name is taken or collides with another.
        TopicBeingDeleted: A topic created earlier by the same request is being deleted.
    """
    assert topic.state is TopicState.CREATING, "a new topic must be in the creating state"
    assert len(topic.topic_uuid) == 16, "a topic UUID must have 16 bytes"
    check_topic_name(topic.name)
    if not topic.partitions:
        raise BadPartitionCount("a topic must have at least one partition")
    present = state.topics.get(topic.name)
    if present is not None:
        check_same_request(present, topic.request_id)
        return state
    folded = folded_name(topic.name)
    for other in state.topics:
        if folded_name(other) == folded:
            raise TopicExists(
                f"topic {topic.name!r} collides with {other!r}: names must differ by "
                "more than letter case or '.' versus '_'"
            )
    if is_tiered(topic.config):
        check_tiering(topic.config)
        topic = msgspec.structs.replace(topic, history=HistoryRecord(state.version + 1, "active"))
    return _replaced(state, topic)


def set_online(state: RegistryState, name: str, topic_uuid: bytes) -> RegistryState:
    """Mark a topic and all its partitions as online. May raise TopicMissing or TopicReplaced."""
    topic = _require_live_topic(state, name, topic_uuid)
    partitions = tuple(
        msgspec.structs.replace(assignment, creating=False) for assignment in topic.partitions
    )
    return _replaced(
        state, msgspec.structs.replace(topic, state=TopicState.ONLINE, partitions=partitions)
    )


def alter_topic(
    state: RegistryState,
    name: str,
    topic_uuid: bytes,
    changes: Mapping[str, str | None],
    now_ms: int = 0,
) -> RegistryState:
    """Update topic settings. A None value removes a setting.

    `now_ms` goes into the id of a new history. A copy of the cluster has the same UUIDs and
    versions, so the two would otherwise share a history if each turned tiering on.

    Raises:
        TopicMissing, TopicReplaced: The topic does not exist or has a different UUID.
    """
    topic = _require_live_topic(state, name, topic_uuid)
    config = {key: value for key, value in topic.config.items() if key not in changes}
    config.update((key, value) for key, value in changes.items() if value is not None)
    history = after_alteration(topic.history, config, state.version + 1 + now_ms)
    return _replaced(state, msgspec.structs.replace(topic, config=config, history=history))


def choose_factor(state: RegistryState, name: str, choice: FactorChoice) -> RegistryState:
    """Record who decides a topic's replication factor. May raise TopicMissing."""
    topic = _require_live_topic(state, name, b"")
    if topic.factor_choice == choice:
        return state
    return _replaced(state, msgspec.structs.replace(topic, factor_choice=choice))


HistoryChange = Callable[[HistoryRecord], HistoryRecord | None]
"""Returns a history's new record, or None once the object store has its retirement note."""


def change_history(
    state: RegistryState, topic_uuid: bytes, history: int, change: HistoryChange
) -> RegistryState:
    """Change the record of a history, which may be that of a removed topic.

    Raises:
        TopicMissing: The registry no longer has this history.
    """
    tombstone = state.deleted.get(topic_uuid.hex())
    topics = state.topics.values() if tombstone is None else [tombstone.topic]
    topic = next((one for one in topics if one.topic_uuid == topic_uuid), None)
    if topic is None or topic.history is None or topic.history.id != history:
        raise TopicMissing("the topic was deleted, or its tiering was turned off")
    changed = msgspec.structs.replace(topic, history=change(topic.history))
    if changed == topic:
        return state
    if tombstone is None:
        return _replaced(state, changed)
    return _with_tombstone(state, DeletedTopic(changed, tombstone.pending))


def add_partitions(
    state: RegistryState, name: str, topic_uuid: bytes, added: Sequence[Assignment], *, first: int
) -> RegistryState:
    """Add partitions numbered from `first`. They stay `creating` until `set_online`.

    Raises:
        TopicMissing, TopicReplaced: The topic does not exist or has a different UUID.
        BadPartitionCount: `added` is empty, or the topic no longer has exactly `first` partitions
            because a concurrent request extended it.
    """
    topic = _require_live_topic(state, name, topic_uuid)
    count = len(topic.partitions)
    if not added:
        raise BadPartitionCount(
            f"topic {name!r} has {count} partitions; the new total must be larger"
        )
    if count != first:
        raise BadPartitionCount(
            f"topic {name!r} now has {count} partitions, but had {first} when this "
            "request was made",
            hint="check the topic's current partition count, then request the total that you want",
        )
    partitions = topic.partitions + tuple(
        msgspec.structs.replace(assignment, creating=True) for assignment in added
    )
    return _replaced(state, msgspec.structs.replace(topic, partitions=partitions))


def reassign(
    state: RegistryState,
    name: str,
    topic_uuid: bytes,
    rows: Mapping[int, tuple[Assignment, Assignment]],
) -> RegistryState:
    """Compare-and-set replica assignments, given as (expected, new) pairs by partition.

    Partitions whose assignment differs from the expected one are skipped.

    Raises:
        TopicMissing, TopicReplaced: The topic does not exist or has a different UUID.
    """
    topic = _require_live_topic(state, name, topic_uuid)
    partitions = list(topic.partitions)
    for number, (before, after) in rows.items():
        assert after.generation >= before.generation, "the generation must not decrease"
        if number < len(partitions) and partitions[number] == before:
            partitions[number] = after
    if tuple(partitions) == topic.partitions:
        return state
    return _replaced(state, msgspec.structs.replace(topic, partitions=tuple(partitions)))


def mark_deleting(state: RegistryState, name: str, topic_uuid: bytes) -> RegistryState:
    """Put a topic in the `deleting` state, even if it is already in that state.

    The name stays taken until `remove_topic`.

    Raises:
        TopicMissing, TopicReplaced: The topic does not exist or has a different UUID.
    """
    topic = _require_topic(state, name, topic_uuid)
    return _replaced(state, msgspec.structs.replace(topic, state=TopicState.DELETING))


def remove_topic(
    state: RegistryState, name: str, topic_uuid: bytes, pending: Sequence[int] = ()
) -> RegistryState:
    """Remove a topic, or return `state` unchanged if it is already gone.

    If `pending` lists brokers that still have the topic's directories, or the topic has a history,
    leave a tombstone.
    """
    present = state.topics.get(name)
    if present is None or present.topic_uuid != topic_uuid:
        return state
    version = state.version + 1
    topics = {key: value for key, value in state.topics.items() if key != name}
    deleted = state.deleted
    if pending or present.history is not None:
        gone = msgspec.structs.replace(present, state=TopicState.DELETING, version=version)
        deleted = {**deleted, topic_uuid.hex(): DeletedTopic(gone, tuple(sorted(pending)))}
    return msgspec.structs.replace(state, version=version, topics=topics, deleted=deleted)


def confirm_deleted(
    state: RegistryState, topic_uuid: bytes, brokers: Sequence[int]
) -> RegistryState:
    """Remove `brokers` from a topic's tombstone, and drop the tombstone if none remain."""
    key = topic_uuid.hex()
    row = state.deleted.get(key)
    if row is None:
        return state
    left = tuple(broker for broker in row.pending if broker not in brokers)
    if left == row.pending:
        return state
    return _with_tombstone(state, msgspec.structs.replace(row, pending=left))


def _with_tombstone(state: RegistryState, row: DeletedTopic) -> RegistryState:
    """Replace a tombstone, or drop it if it waits for nothing."""
    key = row.topic.topic_uuid.hex()
    deleted = {other: value for other, value in state.deleted.items() if other != key}
    if row.pending or row.topic.history is not None:
        deleted[key] = row
    return msgspec.structs.replace(state, version=state.version + 1, deleted=deleted)


def change_access(
    state: RegistryState, change: Callable[[AccessState], AccessState]
) -> RegistryState:
    """Apply a function of `registry.access`. Return `state` if it changes nothing.

    Raises:
        RegistryRefused: The stored users and ACLs cannot be read.
        BadAccessChange: They would become too large.
    """
    if state.access.error:
        raise RegistryRefused(state.access.error, hint=UNREADABLE_HINT)
    access = change(state.access)
    if access == state.access:
        return state
    if len(msgspec.json.encode(access)) > max(MAX_BYTES, len(msgspec.json.encode(state.access))):
        raise BadAccessChange(
            f"the users and ACLs would take more than {MAX_BYTES} bytes",
            hint="remove unused users, or replace rules for single names with one for a prefix",
        )
    version = state.version + 1
    access = msgspec.structs.replace(access, version=version)
    return msgspec.structs.replace(state, version=version, access=access)


def _replaced(state: RegistryState, topic: TopicInfo) -> RegistryState:
    version = state.version + 1
    topics = {**state.topics, topic.name: msgspec.structs.replace(topic, version=version)}
    return msgspec.structs.replace(state, version=version, topics=topics)


def check_same_request(present: TopicInfo, request_id: bytes) -> None:
    """Raise TopicExists or TopicBeingDeleted, unless a creation repeats that of `present`."""
    is_same = bool(request_id) and present.request_id == request_id
    if present.state is TopicState.DELETING:
        refused = TopicBeingDeleted if is_same else TopicExists
        raise refused(
            f"topic {present.name!r} is still being deleted", hint="try again in a moment"
        )
    if not is_same:
        raise TopicExists(
            f"topic {present.name!r} already exists",
            hint=f"inspect it with {shell_command('ringlog topic describe', present.name)}",
        )


def _require_topic(state: RegistryState, name: str, topic_uuid: bytes) -> TopicInfo:
    topic = state.topics.get(name)
    if topic is None:
        raise TopicMissing(
            f"topic {name!r} does not exist", hint="list the topics with ringlog topic list"
        )
    if topic_uuid and topic.topic_uuid != topic_uuid:
        raise TopicReplaced(
            f"topic {name!r} was deleted and recreated",
            hint="refresh the topic's metadata and retry",
        )
    return topic


def _require_live_topic(state: RegistryState, name: str, topic_uuid: bytes) -> TopicInfo:
    topic = _require_topic(state, name, topic_uuid)
    if topic.state is TopicState.DELETING:
        raise TopicMissing(f"topic {name!r} is being deleted")
    return topic
