"""The layout of the znodes under `/ringlog`, and the JSON encoding of their data.

    /ringlog
      cluster_id          {format, cluster_id}
      feature_level       {format, level}
      controller_epoch    {format, epoch, broker_id}; its znode version fences controllers
      controller          ephemeral: {format, broker_id, epoch, boot_id}
      brokers/ids/<id>    ephemeral: {format, endpoint, ...}
      topics              the journal: {format, version, stamp, recent}
      topics/<name>       {format, topic_uuid, state, partitions, ...}
      deleted/<uuid>      a tombstone: {format, topic, pending}
      access              {format, version, users, rules}; created with the first user
      backup              {format, checkpoint, writers, ...}; created with the first backup
      plans/<plan id>     {format, kind, moves, ...}
      objections/<name>   ephemeral: {format, broker_id, version, ...}; only after a loss of data
      second_cluster      {format, broker_id, cluster_id, ...}; left by a broker of another cluster

- Znode data is untrusted. Decoders raise only BadZnode, for data that is too large, is not JSON,
  has the wrong structure, contradicts the znode's name or has a newer format version.
- Encoders reject data that the decoder would not accept, or that exceeds MAX_NODE_BYTES.
  ZooKeeper's own limit is 1 MiB.
- Journal entries have consecutive versions, and the last one has the journal's version.
- A partition lists the data directories of all its replicas or of none. Each directory is stored
  once per topic and referred to by index, so 10,000 partitions with three replicas fit.

Format 2 added the optional `directories` of topics and partitions. Format 3 added the optional
`moving` for partitions, and `state` and `max_bytes_per_second` for plans.
"""

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from ringlog.registry.access import AccessState, Rule, User
from ringlog.registry.errors import BadTopicName, RegistryRefused
from ringlog.registry.history import HistoryRecord
from ringlog.registry.model import (
    Assignment,
    BrokerInfo,
    DeletedTopic,
    FactorChoice,
    Moving,
    RegistryState,
    TopicInfo,
    TopicState,
    check_topic_name,
)

FORMAT: Final = 3
MAX_NODE_BYTES: Final = 900 * 1024
MAX_RECENT: Final = 64
"""Number of journal entries kept. A broker that misses more changes rereads all topics."""

ROOT: Final = "/ringlog"
CLUSTER_ID: Final = f"{ROOT}/cluster_id"
FEATURE_LEVEL: Final = f"{ROOT}/feature_level"
CONTROLLER_EPOCH: Final = f"{ROOT}/controller_epoch"
CONTROLLER: Final = f"{ROOT}/controller"
BROKERS: Final = f"{ROOT}/brokers"
BROKER_IDS: Final = f"{BROKERS}/ids"
TOPICS: Final = f"{ROOT}/topics"
DELETED: Final = f"{ROOT}/deleted"
PLANS: Final = f"{ROOT}/plans"
BACKUP: Final = f"{ROOT}/backup"
BALANCE: Final = f"{ROOT}/balance"
OBJECTIONS: Final = f"{ROOT}/objections"
SECOND_CLUSTER: Final = f"{ROOT}/second_cluster"
ACCESS_ITEM: Final = "access"
ACCESS: Final = f"{ROOT}/{ACCESS_ITEM}"

FIXED_NODES: Final = (
    *(ROOT, CLUSTER_ID, FEATURE_LEVEL, CONTROLLER_EPOCH),
    *(BROKERS, BROKER_IDS, TOPICS, DELETED, PLANS),
)
"""The znodes that every registry has, with parents before their children."""


Item = TopicInfo | DeletedTopic | AccessState
"""A part of the registry state that has a znode of its own."""

BrokerId = Annotated[int, Meta(ge=0, le=2**31 - 1)]
Count = Annotated[int, Meta(ge=0, le=2**62)]
ShortText = Annotated[str, Meta(max_length=1024)]
UuidHex = Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]
Stamp = Annotated[str, Meta(pattern="^([0-9a-f]{16})?$")]
Replicas = Annotated[tuple[BrokerId, ...], Meta(max_length=1024)]
DirectoryId = Annotated[str, Meta(min_length=1, max_length=64)]


class BadZnode(Exception):
    """A znode's data is invalid. `path` is the znode's path without the chroot."""

    def __init__(self, path: str, why: str) -> None:
        super().__init__(f"znode {path} is invalid: {why}")
        self.path = path


class ControllerNode(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The data of the `controller` znode, which identifies the current controller."""

    format: int
    broker_id: BrokerId
    epoch: Count
    boot_id: ShortText


class EpochNode(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The data of the `controller_epoch` znode. `broker_id` is -1 until an election."""

    format: int
    epoch: Count
    broker_id: Annotated[int, Meta(ge=-1, le=2**31 - 1)]


class JournalEntry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One change: the resulting version, a random stamp and the znodes affected."""

    version: Count
    stamp: Stamp
    paths: tuple[ShortText, ...]
    """Paths relative to the root: `topics/<name>`, `deleted/<uuid>` or `access`."""


class Journal(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The most recent topic changes, oldest first. Version 0 has no stamp and no entries."""

    version: Count = 0
    stamp: Stamp = ""
    recent: tuple[JournalEntry, ...] = ()
    format: int = FORMAT

    def extended(self, stamp: str, paths: Iterable[str]) -> Journal:
        """Return a copy of the journal with one more change."""
        entry = JournalEntry(self.version + 1, stamp, tuple(paths))
        return Journal(entry.version, stamp, (*self.recent, entry)[-MAX_RECENT:])

    def stamp_of(self, version: int) -> str | None:
        """Return the stamp of a version, or None if that version is not in the journal."""
        if version == self.version:
            return self.stamp
        return next((entry.stamp for entry in self.recent if entry.version == version), None)


class Check(msgspec.Struct, frozen=True):
    """A transaction operation that requires a znode to have the given version."""

    path: str
    version: int


class Create(msgspec.Struct, frozen=True):
    """A transaction operation that creates a znode, which must not exist yet."""

    path: str
    data: bytes
    ephemeral: bool = False


class SetData(msgspec.Struct, frozen=True):
    """A transaction operation that sets a znode's data if its version matches (-1 for any)."""

    path: str
    data: bytes
    version: int = -1


class Delete(msgspec.Struct, frozen=True):
    """A transaction operation that deletes a znode if its version matches (-1 for any)."""

    path: str
    version: int = -1


Op = Check | Create | SetData | Delete


class _Format(msgspec.Struct):
    format: int


class _ClusterId(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    cluster_id: Annotated[str, Meta(min_length=1, max_length=64)]


class _FeatureLevel(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    level: Count


class _Broker(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    format: int
    endpoint: ShortText
    rack: ShortText
    peer_endpoint: ShortText
    boot_id: ShortText
    directory_id: ShortText
    weight: Annotated[int, Meta(ge=1, le=1_000_000)]
    software_version: ShortText
    kafka_endpoint: ShortText = ""
    """Left out when empty."""
    external_endpoint: ShortText = ""
    kafka_external_endpoint: ShortText = ""
    """Both are left out when empty."""


class _Moving(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    target: Replicas
    max_bytes_per_second: Count
    is_cancelled: bool


class _Partition(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    replicas: Replicas
    generation: Count
    creating: bool
    directories: Annotated[tuple[Count, ...], Meta(max_length=1024)] = ()
    """Indexes into the topic's `directories`, one per replica."""


class _Topic(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    topic_uuid: UuidHex
    state: TopicState
    config: Annotated[dict[ShortText, str], Meta(max_length=1024)]
    partitions: Annotated[tuple[_Partition, ...], Meta(min_length=1, max_length=100_000)]
    created_ms: Annotated[int, Meta(ge=-(2**62), le=2**62)]
    request_id: Annotated[str, Meta(pattern="^([0-9a-f]{2}){0,256}$")]
    version: Count
    directories: Annotated[tuple[DirectoryId, ...], Meta(max_length=100_000)] = ()
    moving: Annotated[dict[BrokerId, _Moving], Meta(max_length=100_000)] = {}  # by partition number
    history: HistoryRecord | msgspec.UnsetType = msgspec.UNSET
    """Left out unless the topic is tiered."""
    factor_choice: FactorChoice | msgspec.UnsetType = msgspec.UNSET
    """Left out when empty."""


class _Deleted(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    name: ShortText
    topic: _Topic
    pending: Annotated[tuple[BrokerId, ...], Meta(max_length=10_000)]


class _Access(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    version: Annotated[int, Meta(ge=1, le=2**62)]
    users: tuple[User, ...]
    rules: tuple[Rule, ...]


def topic_path(name: str) -> str:
    """Return the znode path of a topic."""
    return f"{TOPICS}/{name}"


def deleted_path(uuid_hex: str) -> str:
    """Return the znode path of a deleted topic's tombstone."""
    return f"{DELETED}/{uuid_hex}"


def broker_path(broker_id: int) -> str:
    """Return the znode path of a broker's registration."""
    return f"{BROKER_IDS}/{broker_id}"


def encode(path: str, node: msgspec.Struct) -> bytes:
    """Encode znode data. Raise RegistryRefused if it is too large or would not decode."""
    try:
        data = msgspec.json.encode(node)
        if len(data) <= MAX_NODE_BYTES:
            msgspec.json.decode(data, type=type(node))
            return data
    except (msgspec.MsgspecError, UnicodeEncodeError) as error:
        raise RegistryRefused(
            f"cannot write invalid data to znode {path}: {error}",
            hint="use shorter names, addresses and settings",
        ) from error
    raise RegistryRefused(
        f"znode {path} would have {len(data)} bytes; the limit is {MAX_NODE_BYTES}",
        hint="use fewer partitions or replicas per topic, or split the plan into smaller ones",
    )


def decode[T: msgspec.Struct](path: str, data: bytes, node: type[T], newest: int = FORMAT) -> T:
    """Decode znode data into a struct with a `format` field. Raise BadZnode if it is invalid."""
    if len(data) > MAX_NODE_BYTES:
        raise BadZnode(path, f"it has {len(data)} bytes; the limit is {MAX_NODE_BYTES}")
    try:
        written = msgspec.json.decode(data, type=_Format).format
        if written > newest:
            raise BadZnode(
                path,
                f"it was written by a newer ringlog (format {written}; this version "
                f"reads up to {newest})",
            )
        return msgspec.json.decode(data, type=node)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise BadZnode(path, str(error)) from error


def encode_cluster_id(cluster_id: str) -> bytes:
    """Encode the data of the `cluster_id` znode."""
    return encode(CLUSTER_ID, _ClusterId(FORMAT, cluster_id))


def decode_cluster_id(data: bytes) -> str:
    """Decode the `cluster_id` znode. Raise BadZnode if it is invalid."""
    return decode(CLUSTER_ID, data, _ClusterId).cluster_id


def encode_feature_level(level: int) -> bytes:
    """Encode the data of the `feature_level` znode."""
    return encode(FEATURE_LEVEL, _FeatureLevel(FORMAT, level))


def decode_feature_level(data: bytes) -> int:
    """Decode the `feature_level` znode. Raise BadZnode if it is invalid."""
    return decode(FEATURE_LEVEL, data, _FeatureLevel).level


def encode_broker(broker: BrokerInfo) -> bytes:
    """Encode the data of a `brokers/ids/<id>` znode."""
    fields = msgspec.structs.asdict(broker)
    path = broker_path(fields.pop("broker_id"))
    return encode(path, _Broker(FORMAT, **fields))


def decode_broker(broker_id: int, data: bytes) -> BrokerInfo:
    """Decode a `brokers/ids/<id>` znode. Raise BadZnode if it is invalid."""
    fields = msgspec.structs.asdict(decode(broker_path(broker_id), data, _Broker))
    del fields["format"]
    return BrokerInfo(broker_id, **fields)


def encode_topic(topic: TopicInfo) -> bytes:
    """Encode the data of a `topics/<name>` znode."""
    return encode(topic_path(topic.name), _topic_node(topic))


def decode_topic(name: str, data: bytes) -> TopicInfo:
    """Decode a `topics/<name>` znode. Raise BadZnode if it is invalid."""
    path = topic_path(name)
    return _topic_info(path, name, decode(path, data, _Topic))


def encode_deleted(row: DeletedTopic) -> bytes:
    """Encode the data of a `deleted/<uuid>` znode."""
    path = deleted_path(row.topic.topic_uuid.hex())
    return encode(path, _Deleted(FORMAT, row.topic.name, _topic_node(row.topic), row.pending))


def decode_deleted(uuid_hex: str, data: bytes) -> DeletedTopic:
    """Decode a `deleted/<uuid>` znode. Raise BadZnode if it is invalid."""
    path = deleted_path(uuid_hex)
    node = decode(path, data, _Deleted)
    if node.topic.topic_uuid != uuid_hex:
        raise BadZnode(path, f"it describes a different topic UUID, {node.topic.topic_uuid}")
    if not node.pending and node.topic.history is msgspec.UNSET:
        raise BadZnode(path, "it lists no pending broker")
    return DeletedTopic(_topic_info(path, node.name, node.topic), node.pending)


def decode_journal(data: bytes) -> Journal:
    """Decode the journal in the `topics` znode. Raise BadZnode if it is invalid."""
    journal = decode(TOPICS, data, Journal)
    versions = [entry.version for entry in journal.recent]
    if len(versions) > MAX_RECENT:
        raise BadZnode(
            TOPICS, f"its journal has {len(versions)} entries; the limit is {MAX_RECENT}"
        )
    expected = list(range(journal.version - len(versions) + 1, journal.version + 1))
    if versions != expected or (versions and versions[0] < 1):
        raise BadZnode(TOPICS, "its journal has a gap between versions")
    last_stamp = journal.recent[-1].stamp if journal.recent else journal.stamp
    if last_stamp != journal.stamp or (journal.version > 0) != bool(journal.stamp):
        raise BadZnode(TOPICS, "its journal's stamp does not match the last entry")
    for entry in journal.recent:
        for path in entry.paths:
            _check_relative(path)
    return journal


def decode_item(relative: str, data: bytes) -> Item:
    """Decode the item at a relative path. Raise BadZnode if it is invalid."""
    if relative == ACCESS_ITEM:
        node = decode(ACCESS, data, _Access)
        return AccessState({user.name: user for user in node.users}, node.rules, node.version)
    parent_name, _, name = relative.partition("/")
    return decode_topic(name, data) if parent_name == "topics" else decode_deleted(name, data)


def is_item(relative: str) -> bool:
    """Return True if a relative path is valid for an item."""
    try:
        _check_relative(relative)
    except BadZnode:
        return False
    return True


def state_items(state: RegistryState) -> dict[str, Item]:
    """Return a state's items, keyed by path relative to the root."""
    items: dict[str, Item] = {ACCESS_ITEM: state.access} if state.access.version else {}
    items.update((f"topics/{name}", topic) for name, topic in state.topics.items())
    items.update((f"deleted/{key}", row) for key, row in state.deleted.items())
    return items


def encode_item(item: Item) -> bytes:
    """Encode an item as znode data."""
    if isinstance(item, AccessState):
        return encode(ACCESS, _Access(FORMAT, item.version, tuple(item.users.values()), item.rules))
    return encode_topic(item) if isinstance(item, TopicInfo) else encode_deleted(item)


def changes(old: RegistryState, new: RegistryState) -> tuple[list[str], list[Op]]:
    """Return the relative paths that differ, and the operations that turn `old` into `new`."""
    before, after = state_items(old), state_items(new)
    paths: list[str] = []
    operations: list[Op] = []
    for relative in sorted(before.keys() | after.keys()):
        item = after.get(relative)
        if before.get(relative) is item or before.get(relative) == item:
            continue
        paths.append(relative)
        path = f"{ROOT}/{relative}"
        if item is None:
            operations.append(Delete(path))
        elif relative in before:
            operations.append(SetData(path, encode_item(item)))
        else:
            operations.append(Create(path, encode_item(item)))
    return paths, operations


def root_operations(cluster_id: str, feature_level: int, journal: Journal) -> list[Op]:
    """Return the operations that create an empty registry in one transaction."""
    content = {
        CLUSTER_ID: encode_cluster_id(cluster_id),
        FEATURE_LEVEL: encode_feature_level(feature_level),
        CONTROLLER_EPOCH: encode(CONTROLLER_EPOCH, EpochNode(FORMAT, 0, -1)),
        TOPICS: encode(TOPICS, journal),
    }
    return [Create(path, content.get(path, b"")) for path in FIXED_NODES]


def _check_relative(relative: str) -> None:
    if relative == ACCESS_ITEM:
        return
    parent_name, _, name = relative.partition("/")
    if parent_name == "deleted":
        if len(name) == 32 and set(name) <= set("0123456789abcdef"):
            return
    elif parent_name == "topics":
        try:
            check_topic_name(name)
        except BadTopicName as error:
            raise BadZnode(f"{ROOT}/{relative}", str(error)) from error
        return
    raise BadZnode(f"{ROOT}/{relative}", "it is not the path of a topic or a deleted topic")


def _topic_node(topic: TopicInfo) -> _Topic:
    named = dict.fromkeys(name for row in topic.partitions for name in row.directories)
    numbers = {name: number for number, name in enumerate(named)}
    moving = enumerate(row.moving for row in topic.partitions)
    return _Topic(
        FORMAT,
        topic.topic_uuid.hex(),
        topic.state,
        topic.config,
        tuple(
            _Partition(
                row.replicas,
                row.generation,
                row.creating,
                tuple(numbers[name] for name in row.directories),
            )
            for row in topic.partitions
        ),
        topic.created_ms,
        topic.request_id.hex(),
        topic.version,
        tuple(numbers),
        {n: _Moving(*msgspec.structs.astuple(m)) for n, m in moving if m is not None},
        topic.history or msgspec.UNSET,
        topic.factor_choice or msgspec.UNSET,
    )


def _topic_info(path: str, name: str, node: _Topic) -> TopicInfo:
    try:
        check_topic_name(name)
    except BadTopicName as error:
        raise BadZnode(path, str(error)) from error
    if len(set(node.directories)) != len(node.directories):
        raise BadZnode(path, "it lists a data directory twice")
    moving = {n: Moving(*msgspec.structs.astuple(row)) for n, row in node.moving.items()}
    for brokers in [r.replicas for r in node.partitions] + [m.target for m in moving.values()]:
        if not brokers or len(set(brokers)) != len(brokers):
            raise BadZnode(
                path, f"the replica list {list(brokers)} is empty or contains a broker twice"
            )
    for row in node.partitions:
        _check_directories(path, row, len(node.directories))
    return TopicInfo(
        name,
        bytes.fromhex(node.topic_uuid),
        node.state,
        node.config,
        tuple(
            Assignment(
                row.replicas,
                row.generation,
                row.creating,
                tuple(node.directories[number] for number in row.directories),
                moving.get(number),
            )
            for number, row in enumerate(node.partitions)
        ),
        node.created_ms,
        bytes.fromhex(node.request_id),
        node.version,
        None if node.history is msgspec.UNSET else node.history,
        "" if node.factor_choice is msgspec.UNSET else node.factor_choice,
    )


def _check_directories(path: str, row: _Partition, listed: int) -> None:
    """Check that a partition has no directory indexes, or a distinct valid one per replica."""
    numbers = row.directories
    if not numbers:
        return
    if len(numbers) != len(row.replicas) or len(set(numbers)) != len(numbers):
        raise BadZnode(
            path,
            f"the directory indexes {list(numbers)} do not give each replica its own directory",
        )
    if max(numbers) >= listed:
        raise BadZnode(
            path, f"the directory indexes {list(numbers)} are out of range for {listed} directories"
        )
