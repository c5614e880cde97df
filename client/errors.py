"""Every error a user of ringlog can meet, and the one table of wire codes.

    RinglogError                    code, retriable, cause, hint
    ├── BrokerError                 a broker answered with a code: one subclass per table row
    └── ClientError                 found on this side of the wire
        ├── InvalidArgument         also a ValueError
        ├── RecordTooLarge          also a ValueError
        ├── SerializationFailed     a serializer raised; the record was not sent
        ├── DeserializationFailed   a deserializer raised; topic, partition and offset are known
        ├── CorruptRecord           bytes from a broker fail a check; never handed out
        ├── NoBrokerReachable       also a ConnectionError; each address with its reason
        ├── ClientClosed            the object was closed
        ├── ClientForked            the object belongs to the parent process
        ├── UnsupportedRuntime      no GIL, or threads that gevent or eventlet has patched
        └── DeadlineExceeded        also a TimeoutError
            ├── BufferFull          no room came free in time; the record was not taken
            ├── OutcomeUnknown      no answer in time: the change may have been carried out
            ├── DeliveryExpired     the delivery has ended: the record is definitely not stored
            └── DeliveryUnknown     no answer in time: the record may be stored

Owns texts and facts (retriable, refresh_metadata). Must not know sockets or storage.

Invariants:
    E1  Each `ErrorCode` but OK has exactly one `BrokerError` subclass, and the reverse.
    E2  A deadline that passes after a record left this process is `DeliveryUnknown`, never a
        failure.
"""

import copy
import enum
import functools
from collections.abc import Sequence
from typing import ClassVar, TypeVar

import msgspec

from ringlog.client.record import Record


class ErrorCode(enum.IntEnum):
    """Codes on the wire. Numbers are never reused."""

    OK = 0
    INTERNAL = 1
    UNSUPPORTED_VERSION = 2
    INVALID_REQUEST = 3
    UNKNOWN_TOPIC = 4
    UNKNOWN_PARTITION = 5
    TOPIC_EXISTS = 6
    INVALID_TOPIC_NAME = 7
    INVALID_CONFIG = 8
    INVALID_PARTITIONS = 9
    INVALID_REPLICATION_FACTOR = 10
    NOT_LEADER = 11
    CORRUPT_BATCH = 12
    BATCH_TOO_LARGE = 13
    INVALID_TIMESTAMP = 14
    OFFSET_OUT_OF_RANGE = 15
    OUT_OF_ORDER_SEQUENCE = 16
    PRODUCER_FENCED = 17
    DISK_FULL = 18
    BUSY = 19
    PARTITION_DAMAGED = 20
    BROKER_STOPPING = 21
    REQUEST_TIMED_OUT = 22
    STALE_TOPIC = 23
    OFFSET_NOT_AVAILABLE = 24
    STORAGE_FAILED = 25
    LIMIT_EXCEEDED = 26
    NOT_CONTROLLER = 27
    LEADER_NOT_AVAILABLE = 28
    REGISTRY_UNAVAILABLE = 29
    REGISTRY_LOST = 30
    NEEDS_CLUSTER = 31
    LOG_DIVERGED = 32
    UNKNOWN_GROUP = 33
    UNKNOWN_MEMBER = 34
    FENCED_MEMBER = 35
    GROUP_TAKEN = 36
    GROUP_SETTINGS_DIFFER = 37
    GROUP_NOT_EMPTY = 38
    INVALID_GROUP = 39
    COORDINATOR_NOT_READY = 40
    DEAD_LETTER_TOPIC_TAKEN = 41


class ErrorInfo(msgspec.Struct, array_like=True, frozen=True):
    """An error as it travels: code, cause (a sentence), hint (the next step), and a redirect."""

    code: int
    cause: str
    hint: str = ""
    broker_id: int = -1
    """NOT_LEADER, NOT_CONTROLLER: the broker to ask; -1: not known."""
    endpoint: str = ""
    """Its `host:port`."""
    leader_epoch: int = -1
    """NOT_LEADER: the epoch in which that broker leads."""


class RinglogError(Exception):
    """Base of every ringlog error.

    Attributes:
        code: name of the wire code, or the class name of a client-side error.
        retriable: whether the same call may succeed later without a change by the user.
        cause: what happened, one sentence.
        hint: what to do next, a sentence or a command; may be empty.
    """

    code: str = "ERROR"
    retriable: bool = False

    def __init__(self, cause: str, *, hint: str = "") -> None:
        super().__init__(f"{cause} ({hint})" if hint else cause)
        self.cause = cause
        self.hint = hint


_E = TypeVar("_E", bound=RinglogError)


def own_copy(error: _E) -> _E:
    """For one of several callers: a traceback holds the variables of whoever it was raised to."""
    own = copy.copy(error)
    own.__cause__ = error.__cause__
    return own


def reworded(error: _E, *, about: str = "", hint: str | None = None) -> _E:
    """A copy from whoever knows more: what it is `about` before its cause, or a hint that fits."""
    own = own_copy(error)
    cause = f"{about}: {error.cause}" if about else error.cause
    RinglogError.__init__(own, cause, hint=error.hint if hint is None else hint)
    return own


class BrokerError(RinglogError):
    """A broker refused or failed a request.

    Attributes:
        refresh_metadata: the client should look up where to go.
        broker_id: the broker to ask instead, where the broker that refused knows it; else -1.
        endpoint: its `host:port`, or empty.
        leader_epoch: the epoch in which that broker leads, or -1.
    """

    error_code: ClassVar[ErrorCode] = ErrorCode.INTERNAL
    refresh_metadata: ClassVar[bool] = False

    def __init__(
        self,
        cause: str,
        *,
        hint: str = "",
        broker_id: int = -1,
        endpoint: str = "",
        leader_epoch: int = -1,
    ) -> None:
        super().__init__(cause, hint=hint)
        self.broker_id = broker_id
        self.endpoint = endpoint
        self.leader_epoch = leader_epoch

    def __init_subclass__(
        cls, *, wire: ErrorCode, retriable: bool = False, refresh_metadata: bool = False
    ) -> None:
        """Register the table row: the class is its row."""
        super().__init_subclass__()
        cls.error_code = wire
        cls.code = wire.name
        cls.retriable = retriable
        cls.refresh_metadata = refresh_metadata

    def info(self) -> ErrorInfo:
        """The error as it travels."""
        return ErrorInfo(
            int(self.error_code),
            self.cause,
            self.hint,
            self.broker_id,
            self.endpoint,
            self.leader_epoch,
        )


class InternalError(BrokerError, wire=ErrorCode.INTERNAL):
    """A bug in the broker; its log has the traceback."""


class UnsupportedVersion(BrokerError, wire=ErrorCode.UNSUPPORTED_VERSION):
    """An api key or version this broker does not speak."""


class InvalidRequest(BrokerError, wire=ErrorCode.INVALID_REQUEST):
    """A request that does not decode or is against a limit."""


class UnknownTopic(BrokerError, wire=ErrorCode.UNKNOWN_TOPIC, refresh_metadata=True):
    """No topic of that name exists."""


class UnknownPartition(BrokerError, wire=ErrorCode.UNKNOWN_PARTITION, refresh_metadata=True):
    """The topic exists, the partition number does not."""


class TopicExists(BrokerError, wire=ErrorCode.TOPIC_EXISTS):
    """A topic of that name (or one that collides with it) exists."""


class InvalidTopicName(BrokerError, wire=ErrorCode.INVALID_TOPIC_NAME):
    """A name outside [A-Za-z0-9._-]{1,249}, or "." or ".."."""


class InvalidConfig(BrokerError, wire=ErrorCode.INVALID_CONFIG):
    """An unknown setting or a value outside its limits."""


class InvalidPartitions(BrokerError, wire=ErrorCode.INVALID_PARTITIONS):
    """A partition count that is not positive, not growing, or over the limit."""


class InvalidReplicationFactor(BrokerError, wire=ErrorCode.INVALID_REPLICATION_FACTOR):
    """More replicas than this cluster can hold."""


class NotLeader(BrokerError, wire=ErrorCode.NOT_LEADER, retriable=True, refresh_metadata=True):
    """Another broker leads the partition; the cause names its endpoint."""


class CorruptBatch(BrokerError, wire=ErrorCode.CORRUPT_BATCH):
    """The broker found a record batch that fails a check; nothing was stored."""


class BatchTooLarge(BrokerError, wire=ErrorCode.BATCH_TOO_LARGE):
    """A record batch over `max.message.bytes`."""


class InvalidTimestamp(BrokerError, wire=ErrorCode.INVALID_TIMESTAMP):
    """A record timestamp over an hour ahead of the broker's clock, or negative."""


class OffsetOutOfRange(BrokerError, wire=ErrorCode.OFFSET_OUT_OF_RANGE):
    """An offset below the log start or beyond the high watermark."""


class OutOfOrderSequence(BrokerError, wire=ErrorCode.OUT_OF_ORDER_SEQUENCE):
    """A gap in an idempotent producer's sequence: an earlier batch is missing."""


class ProducerFenced(BrokerError, wire=ErrorCode.PRODUCER_FENCED):
    """A newer epoch of the same producer id has written."""


class DiskFull(BrokerError, wire=ErrorCode.DISK_FULL, retriable=True):
    """The broker keeps its last disk space for itself; nothing was stored."""


class Busy(BrokerError, wire=ErrorCode.BUSY, retriable=True):
    """A limit on requests or bytes in flight is reached; nothing was stored."""


class PartitionDamaged(BrokerError, wire=ErrorCode.PARTITION_DAMAGED):
    """Flushed bytes of it fail their check, and no other replica can make them good."""


class BrokerStopping(
    BrokerError, wire=ErrorCode.BROKER_STOPPING, retriable=True, refresh_metadata=True
):
    """The broker is shutting down; nothing was stored."""


class RequestTimedOut(
    BrokerError, wire=ErrorCode.REQUEST_TIMED_OUT, retriable=True, refresh_metadata=True
):
    """The broker did not finish in time, or ceased to lead. The outcome is unknown."""


class StaleTopic(BrokerError, wire=ErrorCode.STALE_TOPIC, retriable=True, refresh_metadata=True):
    """The topic was deleted and made again since the client looked it up."""


class OffsetNotAvailable(BrokerError, wire=ErrorCode.OFFSET_NOT_AVAILABLE, retriable=True):
    """A new leader does not know its high watermark yet (KIP-207)."""


class StorageFailed(BrokerError, wire=ErrorCode.STORAGE_FAILED, retriable=True):
    """A write or flush failed: the broker stops. The outcome is unknown."""


class LimitExceeded(BrokerError, wire=ErrorCode.LIMIT_EXCEEDED):
    """A configured cap on topics, partitions, connections or waits is reached."""


class NotController(
    BrokerError, wire=ErrorCode.NOT_CONTROLLER, retriable=True, refresh_metadata=True
):
    """Another broker administers the cluster; the cause names its endpoint."""


class LeaderNotAvailable(
    BrokerError, wire=ErrorCode.LEADER_NOT_AVAILABLE, retriable=True, refresh_metadata=True
):
    """No broker that can be reached leads the partition; the cause names who holds it."""


class RegistryUnavailable(BrokerError, wire=ErrorCode.REGISTRY_UNAVAILABLE, retriable=True):
    """The cluster's registry (ZooKeeper) cannot be reached: nothing can be administered."""


class RegistryLost(BrokerError, wire=ErrorCode.REGISTRY_LOST):
    """The registry was wiped, put back or is another cluster's: brokers do not follow it."""


class LogDiverged(BrokerError, wire=ErrorCode.LOG_DIVERGED):
    """Records that were read are not in the log any more, others are in their place (KIP-320)."""


class UnknownGroup(BrokerError, wire=ErrorCode.UNKNOWN_GROUP):
    """No group of that id exists."""


class UnknownMember(BrokerError, wire=ErrorCode.UNKNOWN_MEMBER):
    """The member is not in the group (any more): its session ended. It may join anew."""


class FencedMember(BrokerError, wire=ErrorCode.FENCED_MEMBER):
    """The partition was given to somebody else since, or the lease has ended."""


class GroupTaken(BrokerError, wire=ErrorCode.GROUP_TAKEN, retriable=True):
    """The group's mode is `exclusive` and somebody is in it."""


class GroupSettingsDiffer(BrokerError, wire=ErrorCode.GROUP_SETTINGS_DIFFER):
    """A member names a setting of the group otherwise than it is; the cause has both values."""


class GroupNotEmpty(BrokerError, wire=ErrorCode.GROUP_NOT_EMPTY):
    """The group has members, and what was asked needs it idle."""


class InvalidGroup(BrokerError, wire=ErrorCode.INVALID_GROUP):
    """A group id, a setting or a dead-letter name that no group can have."""


class CoordinatorNotReady(BrokerError, wire=ErrorCode.COORDINATOR_NOT_READY, retriable=True):
    """A new coordinator still reads the state of its groups."""


class DeadLetterTopicTaken(BrokerError, wire=ErrorCode.DEAD_LETTER_TOPIC_TAKEN):
    """The dead-letter topic belongs to another topic or group, or is an ordinary topic."""


class NeedsCluster(BrokerError, wire=ErrorCode.NEEDS_CLUSTER):
    """Asked of a broker that stands alone."""


_BY_CODE: dict[int, type[BrokerError]] = {
    int(subclass.error_code): subclass for subclass in BrokerError.__subclasses__()
}


def error_from(info: ErrorInfo) -> BrokerError:
    """The exception for an error that came over the wire. Unknown codes keep their number."""
    subclass = _BY_CODE.get(info.code)
    if subclass is None:
        return InternalError(
            f"error code {info.code} of a newer broker: {info.cause}", hint=info.hint
        )
    return subclass(
        info.cause,
        hint=info.hint,
        broker_id=info.broker_id,
        endpoint=info.endpoint,
        leader_epoch=info.leader_epoch,
    )


class ClientError(RinglogError):
    """An error found on this side of the wire."""

    def __init_subclass__(cls, *, retriable: bool = False) -> None:
        """The class name is the code."""
        super().__init_subclass__()
        cls.code = cls.__name__
        cls.retriable = retriable


class InvalidArgument(ClientError, ValueError):
    """An argument that no call can accept."""


class RecordTooLarge(ClientError, ValueError):
    """A record that no batch can hold; the text gives size, limit and the setting."""


class SerializationFailed(ClientError):
    """A serializer raised. The record was not sent."""


class DeserializationFailed(ClientError):
    """A deserializer raised. `record` is the raw record, with topic, partition and offset."""

    def __init__(self, cause: str, *, record: Record, hint: str = "") -> None:
        super().__init__(cause, hint=hint)
        self.record = record

    def __reduce__(self) -> tuple[object, ...]:
        """Python's own knows no keywords: a process pool would die of one that it cannot read."""
        return functools.partial(type(self), record=self.record), self.args, vars(self)


class CorruptRecord(ClientError):
    """Bytes from a broker that fail a check. They are never handed out."""


class NoBrokerReachable(ClientError, ConnectionError, retriable=True):
    """No bootstrap address answered. `reasons` has one (address, reason) pair each."""

    def __init__(
        self, cause: str, *, reasons: tuple[tuple[str, str], ...] = (), hint: str = ""
    ) -> None:
        super().__init__(cause, hint=hint)
        self.reasons = reasons


class ClientClosed(ClientError):
    """The object was closed; make a new one."""


class ClientForked(ClientError):
    """The object was made before a fork; make a new one in this process."""


class UnsupportedRuntime(ClientError):
    """This Python runs without the GIL, is shutting down, or gevent or eventlet has patched it."""


class DeadlineExceeded(ClientError, TimeoutError, retriable=True):
    """A call did not end in time."""


class BufferFull(DeadlineExceeded, retriable=True):
    """No room came free within `max_block_ms`. The record was not taken."""


class OutcomeUnknown(DeadlineExceeded, retriable=False):
    """A change was sent and no answer came in time: it may have been carried out."""


class DeliveryExpired(DeadlineExceeded, retriable=True):
    """The delivery has ended for lack of time. The record is definitely not stored."""


class DeliveryUnknown(DeadlineExceeded, retriable=False):
    """The record was sent and no answer came in time: it may be stored."""


def some_of(names: Sequence[object], most: int = 12) -> str:
    """Names for the text of an error: there may be thousands."""
    rest = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(map(str, names[:most])) + rest
