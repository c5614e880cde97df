"""The exceptions that ringlog raises to applications, and the wire error codes.

Every exception derives from `RinglogError` through one of two classes:

- `BrokerError` is an error that a broker returned. Each `ErrorCode` except OK has exactly one
  subclass.
- `ClientError` is an error that the client detected itself.

A timeout that occurs after a record has been sent is always reported as `DeliveryUnknown`, never as
a definite failure, because the broker may have stored the record.
"""

import copy
import enum
import functools
from collections.abc import Sequence
from typing import Any, ClassVar

import msgspec

from ringlog.client.record import Record


class ErrorCode(enum.IntEnum):
    """Error codes of the wire protocol. Numbers are never reused."""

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
    READ_ONLY = 101
    MIRROR_CONFLICT = 102
    NOT_AUTHORIZED = 121
    UNKNOWN_USER = 122
    USER_EXISTS = 123
    UNKNOWN_ACL = 124
    QUOTA_EXCEEDED = 130
    INVALID_RECORD = 141
    TRANSACTION_ABORTED = 150
    UNKNOWN_TRANSACTION = 151
    TRANSACTION_UNFINISHED = 152


class ErrorInfo(msgspec.Struct, array_like=True, frozen=True):
    """The wire form of an error: its code, cause and hint, and an optional redirect."""

    code: int
    cause: str
    hint: str = ""
    broker_id: int = -1
    """For NOT_LEADER and NOT_CONTROLLER, the broker to retry at, or -1 if unknown."""
    endpoint: str = ""
    """The `host:port` of `broker_id`."""
    leader_epoch: int = -1
    """For NOT_LEADER, the leader epoch of `broker_id`."""


class RinglogError(Exception):
    """The base class of all ringlog errors.

    Attributes:
        code: The name of the wire error code, or the class name of a client-side error.
        retriable: True if the same call may succeed later without action by the user.
        cause: A sentence that says what went wrong.
        hint: The suggested next step, as a sentence or a command. May be empty.
        accepted: From `send_many` and `send_table`, the delivery of the records before the error.
    """

    code: str = "ERROR"
    retriable: bool = False
    accepted: Any = None

    def __init__(self, cause: str, *, hint: str = "") -> None:
        super().__init__(f"{cause} ({hint})" if hint else cause)
        self.cause = cause
        self.hint = hint


def own_copy[E: RinglogError](error: E) -> E:
    """Return a copy of `error` to raise to one of several callers.

    Callers must not share an instance, because its traceback keeps their local variables alive.
    """
    own = copy.copy(error)
    own.__cause__ = error.__cause__
    return own


def reworded[E: RinglogError](error: E, *, about: str = "", hint: str | None = None) -> E:
    """Return a copy of `error` with `about` prefixed to its cause, or with another hint."""
    own = own_copy(error)
    cause = f"{about}: {error.cause}" if about else error.cause
    RinglogError.__init__(own, cause, hint=error.hint if hint is None else hint)
    return own


class BrokerError(RinglogError):
    """A broker rejected a request or failed to execute it.

    Attributes:
        refresh_metadata: True if the client should refresh its metadata after this error.
        broker_id: The broker to retry at, or -1 if the response names none.
        endpoint: The `host:port` of that broker, or an empty string.
        leader_epoch: The leader epoch of that broker, or -1.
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
        """Set the subclass's wire code and retry behaviour from its class keywords."""
        super().__init_subclass__()
        cls.error_code = wire
        cls.code = wire.name
        cls.retriable = retriable
        cls.refresh_metadata = refresh_metadata

    def info(self) -> ErrorInfo:
        """Return the wire form of this error."""
        return ErrorInfo(
            int(self.error_code),
            self.cause,
            self.hint,
            self.broker_id,
            self.endpoint,
            self.leader_epoch,
        )


class InternalError(BrokerError, wire=ErrorCode.INTERNAL):
    """The broker hit a bug. Its log has the traceback."""


class UnsupportedVersion(BrokerError, wire=ErrorCode.UNSUPPORTED_VERSION):
    """The broker does not support this API key or version."""


class InvalidRequest(BrokerError, wire=ErrorCode.INVALID_REQUEST):
    """The request is malformed or violates a limit."""


class UnknownTopic(BrokerError, wire=ErrorCode.UNKNOWN_TOPIC, refresh_metadata=True):
    """The topic does not exist."""


class UnknownPartition(BrokerError, wire=ErrorCode.UNKNOWN_PARTITION, refresh_metadata=True):
    """The topic has no partition with this number."""


class TopicExists(BrokerError, wire=ErrorCode.TOPIC_EXISTS):
    """A topic with the same name or a colliding name already exists."""


class InvalidTopicName(BrokerError, wire=ErrorCode.INVALID_TOPIC_NAME):
    """The topic name does not match `[A-Za-z0-9._-]{1,249}`, or is `.` or `..`."""


class InvalidConfig(BrokerError, wire=ErrorCode.INVALID_CONFIG):
    """A setting is unknown or has an invalid value."""


class InvalidPartitions(BrokerError, wire=ErrorCode.INVALID_PARTITIONS):
    """The partition count is not positive, not an increase, or above the limit."""


class InvalidReplicationFactor(BrokerError, wire=ErrorCode.INVALID_REPLICATION_FACTOR):
    """The cluster cannot provide this number of replicas."""


class NotLeader(BrokerError, wire=ErrorCode.NOT_LEADER, retriable=True, refresh_metadata=True):
    """Another broker leads the partition. The cause gives its address."""


class CorruptBatch(BrokerError, wire=ErrorCode.CORRUPT_BATCH):
    """A record batch failed the broker's validation and was not stored."""


class BatchTooLarge(BrokerError, wire=ErrorCode.BATCH_TOO_LARGE):
    """A record batch is larger than `max.message.bytes`."""


class InvalidTimestamp(BrokerError, wire=ErrorCode.INVALID_TIMESTAMP):
    """A timestamp is negative, or outside the topic's `message.timestamp.*.max.ms` limits."""


class InvalidRecord(BrokerError, wire=ErrorCode.INVALID_RECORD):
    """A record for a compacted topic has no key. It was not stored."""


class OffsetOutOfRange(BrokerError, wire=ErrorCode.OFFSET_OUT_OF_RANGE):
    """The offset is below the log start offset or above the high watermark."""


class OutOfOrderSequence(BrokerError, wire=ErrorCode.OUT_OF_ORDER_SEQUENCE):
    """An idempotent producer's sequence has a gap: an earlier batch is missing."""


class ProducerFenced(BrokerError, wire=ErrorCode.PRODUCER_FENCED):
    """A newer producer has the same transactional id, or a newer epoch of the same producer id."""


class TransactionAborted(BrokerError, wire=ErrorCode.TRANSACTION_ABORTED):
    """None of the transaction's sends and acks took effect. The producer can begin another."""


class TransactionUnfinished(BrokerError, wire=ErrorCode.TRANSACTION_UNFINISHED):
    """A transaction in the requested range did not end in time. Nothing was changed."""


class UnknownTransaction(BrokerError, wire=ErrorCode.UNKNOWN_TRANSACTION):
    """The transactional id has never been used on this cluster, or has been deleted."""


class DiskFull(BrokerError, wire=ErrorCode.DISK_FULL, retriable=True):
    """The broker's free disk space is below its reserve. Nothing was stored."""


class Busy(BrokerError, wire=ErrorCode.BUSY, retriable=True):
    """Too many requests or bytes are in flight. Nothing was stored."""


class QuotaExceeded(BrokerError, wire=ErrorCode.QUOTA_EXCEEDED, retriable=True):
    """The request would have to wait too long for the user's quota. Nothing was stored."""


class PartitionDamaged(BrokerError, wire=ErrorCode.PARTITION_DAMAGED):
    """The partition has corrupt data on disk that no other replica can repair."""


class BrokerStopping(
    BrokerError, wire=ErrorCode.BROKER_STOPPING, retriable=True, refresh_metadata=True
):
    """The broker is shutting down. Nothing was stored."""


class RequestTimedOut(
    BrokerError, wire=ErrorCode.REQUEST_TIMED_OUT, retriable=True, refresh_metadata=True
):
    """The broker timed out or lost leadership. The outcome is unknown."""


class StaleTopic(BrokerError, wire=ErrorCode.STALE_TOPIC, retriable=True, refresh_metadata=True):
    """The topic was deleted and recreated after the client fetched its metadata."""


class OffsetNotAvailable(BrokerError, wire=ErrorCode.OFFSET_NOT_AVAILABLE, retriable=True):
    """A new leader does not know its high watermark yet (KIP-207)."""


class StorageFailed(BrokerError, wire=ErrorCode.STORAGE_FAILED, retriable=True):
    """A write or flush failed, and the broker is stopping. The outcome is unknown."""


class LimitExceeded(BrokerError, wire=ErrorCode.LIMIT_EXCEEDED):
    """A configured limit on topics, partitions, connections or waiting requests was reached."""


class NotController(
    BrokerError, wire=ErrorCode.NOT_CONTROLLER, retriable=True, refresh_metadata=True
):
    """Another broker is the controller. The cause gives its address."""


class LeaderNotAvailable(
    BrokerError, wire=ErrorCode.LEADER_NOT_AVAILABLE, retriable=True, refresh_metadata=True
):
    """The partition has no reachable leader. The cause names its replicas."""


class RegistryUnavailable(BrokerError, wire=ErrorCode.REGISTRY_UNAVAILABLE, retriable=True):
    """The registry (ZooKeeper) is unreachable, so administrative requests fail."""


class RegistryLost(BrokerError, wire=ErrorCode.REGISTRY_LOST):
    """The brokers ignore the registry: it was wiped or restored, or is another cluster's."""


class LogDiverged(BrokerError, wire=ErrorCode.LOG_DIVERGED):
    """Records that the client read have since been replaced in the log (KIP-320)."""


class UnknownGroup(BrokerError, wire=ErrorCode.UNKNOWN_GROUP):
    """The group does not exist."""


class UnknownMember(BrokerError, wire=ErrorCode.UNKNOWN_MEMBER):
    """The member is not in the group because its session ended. It may rejoin."""


class FencedMember(BrokerError, wire=ErrorCode.FENCED_MEMBER):
    """The partition was reassigned to another member, or the lease has ended."""


class GroupTaken(BrokerError, wire=ErrorCode.GROUP_TAKEN, retriable=True):
    """The group is in `exclusive` mode and already has a member."""


class GroupSettingsDiffer(BrokerError, wire=ErrorCode.GROUP_SETTINGS_DIFFER):
    """A member's setting differs from the group's. The cause gives both values."""


class GroupNotEmpty(BrokerError, wire=ErrorCode.GROUP_NOT_EMPTY):
    """The operation requires a group without members."""


class InvalidGroup(BrokerError, wire=ErrorCode.INVALID_GROUP):
    """The group id, a group setting or the dead-letter topic name is invalid."""


class CoordinatorNotReady(BrokerError, wire=ErrorCode.COORDINATOR_NOT_READY, retriable=True):
    """A new coordinator is still loading its groups."""


class DeadLetterTopicTaken(BrokerError, wire=ErrorCode.DEAD_LETTER_TOPIC_TAKEN):
    """The dead-letter topic belongs to another topic or group, or is an ordinary topic."""


class ReadOnly(BrokerError, wire=ErrorCode.READ_ONLY):
    """The topic or group is a mirror on a standby site. Nothing was stored."""


class MirrorConflict(BrokerError, wire=ErrorCode.MIRROR_CONFLICT):
    """A mirror or a following client expected another role, epoch or topic at this site."""


class NeedsCluster(BrokerError, wire=ErrorCode.NEEDS_CLUSTER):
    """A standalone broker does not support this request."""


class NotAuthorized(BrokerError, wire=ErrorCode.NOT_AUTHORIZED):
    """The ACLs do not allow the operation. The hint gives the command that would allow it."""


class UnknownUser(BrokerError, wire=ErrorCode.UNKNOWN_USER):
    """The user does not exist."""


class UserExists(BrokerError, wire=ErrorCode.USER_EXISTS):
    """A different user already has this name."""


class UnknownAcl(BrokerError, wire=ErrorCode.UNKNOWN_ACL):
    """The rule to remove does not exist."""


_BY_CODE: dict[int, type[BrokerError]] = {
    int(subclass.error_code): subclass for subclass in BrokerError.__subclasses__()
}


def error_from(info: ErrorInfo) -> BrokerError:
    """Return the exception for a wire error. An unknown code becomes an `InternalError`."""
    subclass = _BY_CODE.get(info.code)
    if subclass is None:
        return InternalError(
            f"unknown error code {info.code} from a newer broker: {info.cause}", hint=info.hint
        )
    return subclass(
        info.cause,
        hint=info.hint,
        broker_id=info.broker_id,
        endpoint=info.endpoint,
        leader_epoch=info.leader_epoch,
    )


class ClientError(RinglogError):
    """An error that the client detected itself."""

    def __init_subclass__(cls, *, retriable: bool = False) -> None:
        """Use the subclass's name as its error code."""
        super().__init_subclass__()
        cls.code = cls.__name__
        cls.retriable = retriable


class InvalidArgument(ClientError, ValueError):
    """An argument is invalid."""


class UnusableSetUp(InvalidArgument):
    """Every call of a handler would fail, whatever its record. This ends the run.

    It uses none of the record's attempts.
    """


class RepeatedOutputs(InvalidArgument):
    """A reset would make a group read both a rewound stage's old outputs and their repeats."""

    offsets: dict[int, int]
    """The offsets that leave out the old outputs."""


class RecordTooLarge(ClientError, ValueError):
    """A record does not fit in a batch. The message gives its size, the limit and the setting."""


class SerializationFailed(ClientError):
    """A serializer raised an exception. The record was not sent."""


class DeserializationFailed(ClientError):
    """A deserializer raised an exception. The `record` attribute holds the raw record."""

    def __init__(self, cause: str, *, record: Record, hint: str = "") -> None:
        super().__init__(cause, hint=hint)
        self.record = record

    def __reduce__(self) -> tuple[object, ...]:
        """Support pickling despite the required keyword argument `record`.

        The default implementation omits keyword arguments, and an exception that cannot be
        unpickled breaks a process pool.
        """
        return functools.partial(type(self), record=self.record), self.args, vars(self)


class CorruptRecord(ClientError):
    """Fetched data failed validation. It is never returned to the application."""


class NoBrokerReachable(ClientError, ConnectionError, retriable=True):
    """No broker could be reached. `reasons` has an (address, reason) pair for each address."""

    def __init__(
        self, cause: str, *, reasons: tuple[tuple[str, str], ...] = (), hint: str = ""
    ) -> None:
        super().__init__(cause, hint=hint)
        self.reasons = reasons


class AuthenticationFailed(NoBrokerReachable):
    """The brokers need a key or refuse this one, or the key file does not trust the brokers."""


class ClientClosed(ClientError):
    """The client has been closed. Create a new one."""


class EndNotReached(ClientError):
    """A run with `until_end` was stopped, or an outage outlasted `max_pause_ms`. Run it again."""


class TooManyDeadLetters(ClientError):
    """Too many records failed with `until_end`. See `dead_letters`, `acked` and `rejected`."""

    def __init__(
        self,
        cause: str,
        *,
        hint: str = "",
        dead_letters: int = 0,
        acked: int = 0,
        rejected: int = 0,
    ) -> None:
        super().__init__(cause, hint=hint)
        self.dead_letters = dead_letters
        self.acked = acked
        self.rejected = rejected


class ClientForked(ClientError):
    """The client belongs to the parent of this forked process. Create a new one."""


class UnsupportedRuntime(ClientError):
    """Python is running without the GIL, shutting down, or patched in an unsupported way."""


class DeadlineExceeded(ClientError, TimeoutError, retriable=True):
    """A call timed out."""


class BufferFull(DeadlineExceeded, retriable=True):
    """No buffer space became free within `max_block_ms`. The record was not accepted."""


class OutcomeUnknown(DeadlineExceeded, retriable=False):
    """A request timed out after it was sent, so the change may have been applied."""


class DeliveryExpired(DeadlineExceeded, retriable=True):
    """The delivery timed out, and the record was definitely not stored."""


class DeliveryUnknown(DeadlineExceeded, retriable=False):
    """The delivery timed out after the record was sent, so it may have been stored."""


class DeliveryFailed(ClientError):
    """Deliveries failed that the program has not looked at, or some of a `BulkDelivery`.

    `__cause__` is one of their errors. Check each `Delivery`, or `BulkDelivery.failures`, to learn
    which records failed, and whether they may still be stored.
    """

    _is_unattributed = False  # True if the send was outside any call of a handler


def some_of(names: Sequence[object], most: int = 12) -> str:
    """Join the first `most` names for an error message, and count the rest."""
    rest = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(map(str, names[:most])) + rest
