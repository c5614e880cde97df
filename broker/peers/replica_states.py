"""The replica states that all brokers have announced, with lookups and digests.

A replica state describes one broker's replica of one partition. Each broker has at most one state
per partition, and only its own announcements change it. `broker.peers.gossip` spreads the states.

The digest of a broker's states is the XOR of their 64-bit hashes, so it is independent of order and
can be updated in constant time.
"""

import enum
import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Annotated, NamedTuple

import msgspec

from ringlog.client.errors import ErrorInfo
from ringlog.client.protocol.health import Problem

MAX_TEXT = 300
"""Maximum length of an announced error's cause, and of its hint, in characters."""

WHOLE_TOPIC = -1
"""The partition number of a state that applies to all partitions of a topic."""

MAX_INT = 2**63 - 1

Uuid = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
PartitionNumber = Annotated[int, msgspec.Meta(ge=WHOLE_TOPIC, le=2**31 - 1)]

STEP_BITS = 16
"""Announced sizes are rounded to a multiple of at least 2**16 bytes (64 KiB)."""

Key = tuple[bytes, int]
"""The (topic UUID, partition) that a replica state describes."""


class ReplicaStatus(enum.IntEnum):
    """The status of a broker's replica. The numbers are sent on the wire and never reused."""

    LEADING = 0
    """The replica leads in the state's leader epoch. An error describes what it cannot serve."""
    READY = 1
    """The replica's directory is durable, but the partition is still being created."""
    FAILED = 2
    """The replica could not be created. The state's error gives the reason."""
    DOWN = 3
    """The replica exists but is offline. The state's error gives the reason."""
    GONE = 4
    """The broker has removed all its replicas of the topic. The partition is `WHOLE_TOPIC`."""
    FOLLOWING = 5
    """The replica is open and is not the leader. An error explains why it cannot support one."""


CREATED_STATUSES = frozenset({ReplicaStatus.READY, ReplicaStatus.LEADING, ReplicaStatus.FOLLOWING})
"""The statuses that imply that the replica's directory is durable."""


class ReconfigurationProgress(msgspec.Struct, array_like=True, frozen=True):
    """A leader's progress report while its Raft membership differs from the assigned replicas."""

    generation: Annotated[int, msgspec.Meta(ge=0, le=MAX_INT)]
    """The generation of the assignment that the leader is applying."""
    percent: Annotated[int, msgspec.Meta(ge=0, le=100)]
    """The percentage of the log that the slowest new replica has copied."""
    replicas: tuple[int, ...] = ()
    """The broker IDs of the new membership, in assignment order. Empty until it is committed."""
    directories: tuple[str, ...] = ()
    """The data directory IDs of `replicas`, in the same order."""
    missing: tuple[int, ...] = ()
    """The brokers that the next step needs but that the leader cannot reach."""
    is_still: bool = False
    """True if the new replicas have stopped catching up."""


class ReplicaState(msgspec.Struct, array_like=True, frozen=True):
    """The state of one broker's replica of one partition."""

    topic_uuid: Uuid
    partition: PartitionNumber
    state: ReplicaStatus
    leader_epoch: Annotated[int, msgspec.Meta(ge=-1, le=MAX_INT)] = -1
    """The leader epoch, or -1 if the replica is not the leader."""
    error: ErrorInfo | None = None
    news: ReconfigurationProgress | None = None
    """The progress of a membership change. Only set by leaders."""
    size_bytes: Annotated[int, msgspec.Meta(ge=0, le=MAX_INT)] = 0
    """The log size as returned by `rounded_up`. Only set by leaders."""
    is_being_filled: bool = False
    """True for a follower that lost its log and has not finished re-replicating it."""
    lagging: tuple[int, ...] = ()
    """The brokers whose replicas are behind or unreachable. Only set by leaders."""
    problem: Problem | None = None
    """Only set in the states that carry a broker's report (`broker.health.reports`)."""

    @property
    def key(self) -> Key:
        """The (topic UUID, partition) that this state describes."""
        return self.topic_uuid, self.partition


class Leader(NamedTuple):
    """A broker that claims to lead a partition, and its leader epoch."""

    broker_id: int
    leader_epoch: int


def rounded_down(size_bytes: int) -> int:
    """Round a size down by up to an eighth or 64 KiB, so that small changes are not announced."""
    step_bits = max(STEP_BITS, size_bytes.bit_length() - 4)
    return size_bytes >> step_bits << step_bits


def rounded_up(size_bytes: int) -> int:
    """Round a size up by at most an eighth, or to the next multiple of 64 KiB."""
    down = rounded_down(size_bytes)
    if down == size_bytes:
        return size_bytes
    return down + (1 << max(STEP_BITS, size_bytes.bit_length() - 4))


def announced(state: ReplicaState) -> ReplicaState:
    """Return the state as sent to others, with its error truncated and without a redirect."""
    error = state.error
    if error is None:
        return state
    summary = ErrorInfo(error.code, _encodable_text(error.cause), _encodable_text(error.hint))
    return msgspec.structs.replace(state, error=summary)


def _encodable_text(text: str) -> str:
    # A file name in the text may contain surrogates, which cannot be encoded as UTF-8.
    return text.encode("utf-8", "backslashreplace").decode("utf-8")[:MAX_TEXT]


def state_hash(state: ReplicaState) -> int:
    """Return a 64-bit hash of a replica state that is the same in every process and release.

    To keep releases compatible, a new field must stay out of the hash while it has its default
    value. The size is never hashed, because the next update replaces a lost one. Nor are `lagging`
    and `problem`. A gap in the message numbers reveals their loss.
    """
    error = state.error
    summary = None if error is None else (error.code, error.cause, error.hint)
    fields = [state.topic_uuid, state.partition, int(state.state), state.leader_epoch, summary]
    if state.news is not None:
        fields.append(state.news)
    if state.is_being_filled:
        fields.append(True)
    digest = hashlib.blake2b(msgspec.msgpack.encode(fields), digest_size=8).digest()
    return int.from_bytes(digest, "little")


class ReplicaStateSet:
    """The replica states of one broker, and their digest."""

    __slots__ = ("digest", "states")

    def __init__(self, states: Iterable[ReplicaState] = ()) -> None:
        self.states: dict[Key, ReplicaState] = {}
        self.digest = 0
        for state in states:
            self.put(state)

    def __len__(self) -> int:
        """Return the number of states."""
        return len(self.states)

    def put(self, state: ReplicaState) -> bool:
        """Set a partition's state. Return False if it is unchanged."""
        before = self.states.get(state.key)
        if before == state:
            return False
        if before is not None:
            self.digest ^= state_hash(before)
        self.states[state.key] = state
        self.digest ^= state_hash(state)
        return True

    def drop(self, key: Key) -> bool:
        """Remove a partition's state. Return False if there was none."""
        before = self.states.pop(key, None)
        if before is None:
            return False
        self.digest ^= state_hash(before)
        return True


class ReplicaStateTable:
    """The replica states of all brokers, indexed by broker and by topic."""

    def __init__(self) -> None:
        self._sets: dict[int, ReplicaStateSet] = {}
        self._topics: dict[bytes, dict[int, dict[int, ReplicaState]]] = {}
        self._reconfiguring: dict[Key, set[int]] = {}
        self.on_step_down: Callable[[Key], None] = lambda _key: None
        """Called when a leader becomes a follower."""
        self.version = 0
        """A counter that increases whenever any state changes."""

    def put(self, broker_id: int, state: ReplicaState) -> bool:
        """Set a broker's state for a partition. Return False if it is unchanged."""
        if not self._sets.setdefault(broker_id, ReplicaStateSet()).put(state):
            return False
        self._index(broker_id, state)
        return True

    def drop(self, broker_id: int, key: Key) -> bool:
        """Remove a broker's state for a partition. Return False if there was none."""
        states = self._sets.get(broker_id)
        if states is None or not states.drop(key):
            return False
        self._unindex(broker_id, key)
        return True

    def replace(self, broker_id: int, states: ReplicaStateSet) -> bool:
        """Replace all of a broker's states at once. Return False if they are unchanged.

        The table keeps a reference to the given set instead of copying it.
        """
        before = self.of(broker_id)
        self._sets[broker_id] = states
        changed = False
        for key in before.states.keys() - states.states.keys():
            self._unindex(broker_id, key)
            changed = True
        for key, state in states.states.items():
            if before.states.get(key) != state:
                self._index(broker_id, state)
                changed = True
        return changed

    def forget(self, broker_id: int) -> bool:
        """Remove all of a broker's states. Return False if there were none."""
        changed = self.replace(broker_id, ReplicaStateSet())
        del self._sets[broker_id]
        return changed

    def of(self, broker_id: int) -> ReplicaStateSet:
        """Return all of a broker's states. The caller must not modify them."""
        states = self._sets.get(broker_id)
        return ReplicaStateSet() if states is None else states

    def states_of(self, topic_uuid: bytes) -> Mapping[int, Mapping[int, ReplicaState]]:
        """Return a live view of a topic's replica states, by partition and then by broker ID.

        Do not change any state while iterating over it.
        """
        return self._topics.get(topic_uuid, {})

    def reconfiguring_partitions(self) -> Collection[Key]:
        """Return the partitions for which a leader reports a membership change."""
        return self._reconfiguring.keys()

    def leader_of(self, topic_uuid: bytes, partition: int) -> Leader | None:
        """Return the leader with the highest epoch, or None. The lowest broker ID wins a tie."""
        found: Leader | None = None
        for broker_id, state in self.states_of(topic_uuid).get(partition, {}).items():
            if state.state is not ReplicaStatus.LEADING:
                continue
            if found is None or (state.leader_epoch, -broker_id) > (
                found.leader_epoch,
                -found.broker_id,
            ):
                found = Leader(broker_id, state.leader_epoch)
        return found

    def _index(self, broker_id: int, state: ReplicaState) -> None:
        self.version += 1
        partitions = self._topics.setdefault(state.topic_uuid, {})
        states = partitions.setdefault(state.partition, {})
        has_led = broker_id in states and states[broker_id].state is ReplicaStatus.LEADING
        if has_led and state.state is ReplicaStatus.FOLLOWING:
            self.on_step_down(state.key)
        states[broker_id] = state
        if state.news is not None:
            self._reconfiguring.setdefault(state.key, set()).add(broker_id)
        else:
            self._clear_reconfiguring(broker_id, state.key)

    def _unindex(self, broker_id: int, key: Key) -> None:
        self.version += 1
        self._clear_reconfiguring(broker_id, key)
        topic_uuid, partition = key
        partitions = self._topics[topic_uuid]
        del partitions[partition][broker_id]
        if not partitions[partition]:
            del partitions[partition]
            if not partitions:
                del self._topics[topic_uuid]

    def _clear_reconfiguring(self, broker_id: int, key: Key) -> None:
        brokers = self._reconfiguring.get(key)
        if brokers is not None:
            brokers.discard(broker_id)
            if not brokers:
                del self._reconfiguring[key]
