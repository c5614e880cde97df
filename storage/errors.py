"""Exceptions raised by the storage layer.

    StorageError
    ├── CorruptBatch          a batch is invalid and must not be appended or served
    │   ├── TooLarge          a size or count exceeds its limit
    │   └── BadTimestamp      a produced batch has an invalid timestamp
    ├── OffsetOutOfRange      a read is outside [log start, log end]
    ├── DamagedLog            flushed log data is corrupt or missing on this replica
    │   ├── RemovedFile       an open segment file was deleted or replaced externally
    │   ├── UnprovenLog       a segment has no checksum left to verify it against
    │   └── UntruncatableLog  a truncation point lies in a damaged segment
    ├── DamagedState          a state file has no usable copy
    │   └── LogDiscarded      the log must be re-replicated, although the disk is healthy
    ├── ReadFailed            a disk read failed; only this replica is affected
    ├── LogDirFailed          a write or flush failed; the broker must stop
    │   └── AccessRefused     a file cannot be opened; nothing was written to it
    ├── MissingKey            a record for a compacted log has no key
    ├── MissingCodec          the package of a compression codec is not installed
    ├── DiskFull              there is not enough free disk space
    ├── DirectoryInUse        another process has locked the data directory
    ├── WrongDirectory        the directory belongs to another broker, cluster or format
    ├── SequenceError         an idempotent producer's batch is out of sequence
    │   └── ProducerFenced    the batch has an outdated producer epoch
    └── FileMissing           a required file does not exist

The message states the cause and `hint` suggests the next step. `broker.runtime.error_codes` maps
these exceptions to wire error codes.
"""

from ringlog.storage.types import Offset


class StorageError(Exception):
    """Base class of all storage errors. `hint` suggests the next step and may be a command."""

    def __init__(self, text: str, *, hint: str = "") -> None:
        super().__init__(text)
        self.hint = hint


class CorruptBatch(StorageError):
    """A record batch is invalid. `position` is its byte position, or -1 if unknown."""

    def __init__(self, text: str, *, position: int = -1, hint: str = "") -> None:
        super().__init__(text, hint=hint)
        self.position = position


class TooLarge(CorruptBatch):
    """A batch, a record or a batch's decompressed data exceeds its size or count limit."""


class BadTimestamp(CorruptBatch):
    """A produced batch has a negative timestamp, or one too far ahead of the broker's clock."""


class MissingKey(StorageError):
    """A batch for a compacted log contains a record without a key."""


class MissingCodec(StorageError):
    """A codec's package is not installed. Unlike CorruptBatch, this says nothing about the data."""


class OffsetOutOfRange(StorageError):
    """An offset is outside [`log_start`, `log_end`].

    `of` names the partition in the message. The default hint is meant for consumers.
    """

    def __init__(
        self, offset: Offset, log_start: Offset, log_end: Offset, *, of: str = "", hint: str = ""
    ) -> None:
        super().__init__(
            f"offset {offset}{of and f' of {of}'} is outside [{log_start}, {log_end}]",
            hint=hint or "seek to an offset in that range, or set auto_offset_reset",
        )
        self.offset = offset
        self.log_start = log_start
        self.log_end = log_end


class DamagedLog(StorageError):
    """Log data that had been flushed is now corrupt or missing.

    Attributes:
        path: The damaged file.
        position: Byte position in the file at which the damage was detected.
        first_offset: First unreadable offset.
        end_offset: Exclusive end of the unreadable range. This is the next offset that may be
            readable, or the log end according to the durable mark.
    """

    def __init__(
        self, text: str, *, path: str, position: int, first_offset: Offset, end_offset: Offset
    ) -> None:
        super().__init__(
            f"{path} at byte {position}: {text}; offsets {first_offset} to {end_offset} "
            f"(exclusive) cannot be read",
            hint="run ringlog log verify --repair --dry-run DATA_DIR to see what a repair "
            "would drop",
        )
        self.path = path
        self.position = position
        self.first_offset = first_offset
        self.end_offset = end_offset


class RemovedFile(DamagedLog):
    """A closed segment's file was deleted or replaced externally while the broker had it open.

    The data is still readable through the open descriptor, but a restart would lose it.
    """


class UnprovenLog(DamagedLog):
    """A segment has lost its seal and index, so it cannot be verified as this partition's."""


class UntruncatableLog(DamagedLog):
    """A truncation point lies in a damaged segment, whose base offset is `first_offset`.

    Other replicas cannot repair the segment, because its batches after the truncation point were
    never committed.
    """


class DamagedState(StorageError):
    """The state file at `path` has no usable copy."""

    def __init__(self, text: str, *, path: str, hint: str = "") -> None:
        super().__init__(f"{path}: {text}", hint=hint)
        self.path = path


class LogDiscarded(DamagedState):
    """The log must be discarded and re-replicated from the leader. This is not a disk error."""


class ReadFailed(StorageError):
    """A disk read failed. Only the affected replica is damaged, and the broker keeps running."""


class LogDirFailed(StorageError):
    """A write or flush failed. The state of unflushed data is unknown, so the broker must stop."""


class AccessRefused(LogDirFailed):
    """A path is not a regular file, or access to it is denied.

    At startup this affects only the partition that the file belongs to.
    """


class DiskFull(StorageError):
    """There is not enough free disk space. The operation may be retried later."""


class DirectoryInUse(StorageError):
    """Another process has locked the data directory."""


class WrongDirectory(StorageError):
    """The directory belongs to another broker, cluster or partition, or has a newer format."""


class SequenceError(StorageError):
    """An idempotent producer's batch is out of sequence. `expected` is the next sequence number."""

    def __init__(self, text: str, *, expected: int, hint: str = "") -> None:
        super().__init__(text, hint=hint)
        self.expected = expected


class ProducerFenced(SequenceError):
    """A batch has an older producer epoch than the newest one seen for its producer id."""


class FileMissing(StorageError):
    """A required file does not exist."""
