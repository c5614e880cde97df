"""The `partition.json` file, which identifies the partition stored in a directory.

The file is written once. The durable mark's key and the checksum seed depend only on the topic UUID
and partition number. They survive a rename of the directory, and differ for a topic that is
recreated under the same name.
"""

from uuid import UUID

import msgspec
from crc32c import crc32c

from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import read_state, write_state
from ringlog.storage.state.durable_marks import MarkKey
from ringlog.storage.types import TopicPartition

PARTITION_IDENTITY_NAME = "partition.json"
PARTITION_IDENTITY_FORMAT = 1
DELETED_SUFFIX = ".deleted"


class PartitionIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `partition.json`."""

    topic: str
    topic_uuid: UUID
    partition: int
    created_ms: int
    """Creation time in milliseconds since the epoch. For information only."""

    @property
    def topic_partition(self) -> TopicPartition:
        """The topic name and partition number."""
        return TopicPartition(self.topic, self.partition)

    @property
    def mark_key(self) -> MarkKey:
        """The partition's key in `durable-marks`."""
        return MarkKey(self.topic_uuid, self.partition)

    @property
    def checksum_seed(self) -> int:
        """The partition seed, an initial CRC value that ties files to this partition."""
        return crc32c(self.topic_uuid.bytes + self.partition.to_bytes(4, "big"))


def name_ending(key: MarkKey, suffix: str) -> str:
    """Return what follows the topic in the name of a directory that has been set aside."""
    return f"-{key.partition}.{key.topic_uuid.hex}{suffix}"


def save_partition_identity(directory: Directory, identity: PartitionIdentity) -> None:
    """Write `partition.json` durably. May raise LogDirFailed or DiskFull."""
    write_state(directory, PARTITION_IDENTITY_NAME, identity, format=PARTITION_IDENTITY_FORMAT)


def load_partition_identity(directory: Directory) -> PartitionIdentity:
    """Read `partition.json`.

    Raises:
        DamagedState: Both copies are corrupt.
        FileMissing: The file does not exist, so the directory does not hold a partition.
    """
    return read_state(
        directory, PARTITION_IDENTITY_NAME, PartitionIdentity, format=PARTITION_IDENTITY_FORMAT
    )
