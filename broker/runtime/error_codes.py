"""The mapping from storage and registry errors to the errors that clients receive.

Every error class of `storage` and `registry` is in the table, directly or through a base class, and
a test checks this. The mapping preserves an error's cause and hint.
"""

from ringlog.client import errors as wire
from ringlog.client.errors import Busy
from ringlog.registry import errors as registry
from ringlog.storage import errors as storage

TABLE: dict[type[Exception], type[wire.BrokerError]] = {
    storage.TooLarge: wire.BatchTooLarge,
    storage.BadTimestamp: wire.InvalidTimestamp,
    storage.MissingKey: wire.InvalidRecord,
    storage.MissingCodec: wire.InvalidRecord,
    storage.CorruptBatch: wire.CorruptBatch,
    storage.OffsetOutOfRange: wire.OffsetOutOfRange,
    storage.DamagedLog: wire.PartitionDamaged,
    storage.RemovedFile: wire.PartitionDamaged,
    storage.UnprovenLog: wire.PartitionDamaged,
    storage.UntruncatableLog: wire.PartitionDamaged,
    storage.DamagedState: wire.PartitionDamaged,
    storage.LogDiscarded: wire.PartitionDamaged,
    storage.ReadFailed: wire.PartitionDamaged,
    storage.FileMissing: wire.PartitionDamaged,
    storage.WrongDirectory: wire.PartitionDamaged,
    storage.AccessRefused: wire.StorageFailed,
    storage.LogDirFailed: wire.StorageFailed,
    storage.DiskFull: wire.DiskFull,
    storage.ProducerFenced: wire.ProducerFenced,
    storage.SequenceError: wire.OutOfOrderSequence,
    storage.StorageError: wire.InternalError,
    registry.TopicExists: wire.TopicExists,
    registry.TopicBeingDeleted: wire.LeaderNotAvailable,
    registry.TopicMissing: wire.UnknownTopic,
    registry.TopicReplaced: wire.StaleTopic,
    registry.BadTopicName: wire.InvalidTopicName,
    registry.BadPartitionCount: wire.InvalidPartitions,
    registry.TopicTooLarge: wire.LimitExceeded,
    registry.BadReplicationFactor: wire.InvalidReplicationFactor,
    registry.PlanRefused: wire.InvalidRequest,
    registry.PlanStale: wire.InvalidRequest,
    registry.PlanMissing: wire.InvalidRequest,
    registry.UserExists: wire.UserExists,
    registry.UserMissing: wire.UnknownUser,
    registry.RuleMissing: wire.UnknownAcl,
    registry.BadAccessChange: wire.InvalidRequest,
    registry.BadTiering: wire.InvalidConfig,
    registry.NeedsCluster: wire.NeedsCluster,
    registry.NotController: wire.NotController,
    registry.RegistryUnreachable: wire.RegistryUnavailable,
    registry.ChangeUnknown: wire.RequestTimedOut,
    registry.RegistryLost: wire.RegistryLost,
    registry.FeatureRefused: wire.InvalidConfig,
    registry.RegistryRefused: wire.RegistryLost,
    registry.RegistryError: wire.InternalError,
}
"""The wire error for each internal error. The first match in an error's MRO is used."""

DAMAGE = (
    storage.DamagedLog,
    storage.DamagedState,
    storage.FileMissing,
    storage.ReadFailed,
    storage.WrongDirectory,
)
"""Errors that take one replica offline without stopping the broker."""


def broker_error(error: Exception) -> wire.BrokerError:
    """Convert `error` to a wire error. An unexpected exception becomes INTERNAL."""
    if isinstance(error, wire.BrokerError):
        return error
    for kind in type(error).__mro__:
        row = TABLE.get(kind)
        if row is not None:
            return row(str(error) or type(error).__name__, hint=getattr(error, "hint", ""))
    return wire.InternalError(
        f"the broker failed with {type(error).__name__}", hint="the broker's log has the traceback"
    )


def broker_error_after_start(error: Exception) -> wire.BrokerError:
    """Convert an error from a change that has already started and may still complete.

    Like `broker_error`, except that DISK_FULL, which promises that nothing was stored, becomes
    REQUEST_TIMED_OUT.
    """
    converted = broker_error(error)
    if isinstance(converted, wire.DiskFull):
        cause = (
            f"{converted.cause}; the change has started and may finish when disk space is available"
        )
        return wire.RequestTimedOut(cause, hint=converted.hint)
    return converted


def is_known(error: Exception) -> bool:
    """Return True if `error` is an expected operational error, and False if it is a bug."""
    return isinstance(error, (wire.BrokerError, storage.StorageError, registry.RegistryError))


def too_many_waiting_fetches(max_waiting: int) -> Busy:
    """Return the BUSY error for a long poll that would exceed `max_waiting_fetches`."""
    return Busy(
        f"{max_waiting} fetches are already waiting for records; max_waiting_fetches is "
        f"{max_waiting}",
        hint="retry in a moment, with fewer connections or a smaller max_wait_ms",
    )
