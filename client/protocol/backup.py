"""Wire messages for the backup. The field order is the wire format."""

from ringlog.client.protocol.struct import Int64, Message

OVERDUE_INTERVALS = 3
"""A backup is overdue if no checkpoint was complete for this many intervals."""
MAX_DAMAGED = 1_000
"""The most objects that one request may report."""


class BackupRequest(Message):
    """Get the state of the backup, and perhaps ask for a checkpoint. Sent to the controller."""

    wanted_ms: Int64 = 0
    """If not 0, make a checkpoint that is complete up to this time of the controller's clock."""
    is_full: bool = False
    """Copy everything again, instead of continuing the copies that began before `wanted_ms`."""
    is_reset: bool = False
    """With `is_full`, accept a store that does not continue this cluster's backup."""
    damaged: tuple[tuple[str, str], ...] = ()
    """The key and the fault of each object that the client has found damaged. At most 1,000."""
    turns_off: bool = False
    """On a controller without a store, record that the backup has stopped on purpose."""


class BackupStatus(Message):
    """The newest checkpoint that the controller knows. Times are in Unix milliseconds, or 0."""

    object_store: str = ""
    """Empty if the controller has none."""
    cluster_id: str = ""
    now_ms: Int64 = 0
    interval_ms: Int64 = 0
    checkpoint: Int64 = 0
    time_ms: Int64 = 0
    complete_ms: Int64 = 0
    """It has everything that was acknowledged before this time."""
    topics: Int64 = 0
    size_bytes: Int64 = 0
    problems: tuple[str, ...] = ()
    """What failed in the last attempt."""
    stopped_ms: Int64 = 0
    """If the store does not continue this cluster's backup, when that was last checked."""
    notes: tuple[str, ...] = ()
    """Other clusters' backups, versioning, and damage that only older checkpoints have."""
    damaged: tuple[str, ...] = ()
    """Those of `problems` that are about damaged objects of the checkpoint."""
    checked_ms: Int64 | None = None
    """When the controller last finished reading the backup back. None from release 0.4.0."""
    is_off: bool = False
    """Whether the controller has no store, and the cluster expects no backup."""
    is_done: bool | None = None
    """Whether a complete checkpoint began after `wanted_ms` was first sent. None before 0.6.0."""
