"""Wire messages for the backup. The field order is the wire format."""

from ringlog.client.protocol.struct import Int64, Message
from ringlog.storage.shell import shell_command

OVERDUE_INTERVALS = 3
"""A backup is overdue if no checkpoint was complete for this many intervals."""
MAX_DAMAGED = 1_000
"""The most objects that one request may report."""
MAX_CAUSE = 400
"""The most characters of a fault in such a report."""
MAX_FOREIGN = 10
"""The most checkpoints of other writers that a status lists."""
RESTORE_REPORT_MS = 2_000
_SHOWN_RANGES = 3
TIERED_SPACE_HINT = "for a tiered topic, lower only local.retention.* and check the object store"
"""Follows advice to lower the retention, which would delete a history before it frees any disk."""


def accept_hint(topic: str) -> str:
    """Return the last resort for records that a tiered topic has lost."""
    return f"give these records up with {shell_command('ringlog backup accept-loss', topic)}"


class HistoryLoss(Message):
    """Records that a tiered topic cannot keep. They stay in its history until that is accepted."""

    id: str
    topic: str
    ranges: tuple[tuple[Int64, Int64, Int64], ...]
    """Each has a partition, the first offset, and the offset after the last."""
    objects: tuple[str, ...] = ()
    """The damaged objects. Empty if the log has lost these records, and reuses their offsets."""
    is_foreign: bool = False
    """Whether they are in a catalogue that the cluster does not remember writing."""

    def describe(self) -> str:
        """Return what is lost, why, and the next step."""
        shown = self.ranges[:_SHOWN_RANGES]
        where = ", ".join(f"{begin} to {end - 1} of {self.topic}-{n}" for n, begin, end in shown)
        if len(self.ranges) > len(shown):
            where += f", and {len(self.ranges) - len(shown)} more ranges,"
        if self.is_foreign:
            why = (
                "were stored by a copy of this cluster, or before its data was put back, so the "
                "topic is no longer uploaded; its own records are not affected; if you need the "
                "others, save them with ringlog restore --suffix, and then"
            )
        elif self.objects and "/catalogues/" in self.objects[0]:
            why = f"are not in the object store; put back {self.objects[0]} and its packs, or"
        elif self.objects:
            more = f" and {len(self.objects) - 1} more" if len(self.objects) > 1 else ""
            why = f"are damaged in the object store; put back {self.objects[0]}{more}, or"
        else:
            why = (
                "are in the object store, but the log has lost or replaced them, so the topic is "
                "no longer uploaded; save them with ringlog restore --suffix, and then"
            )
        return f"offsets {where} {why} {accept_hint(self.topic)}"


class ChangeHistoryRequest(Message):
    """Sent by a tiered partition's leader to the controller. Only brokers may send it."""

    topic_uuid: bytes
    history: Int64
    partition: Int64
    before_offset: Int64 = 0
    """Delete the history below this offset."""
    differs: bool = False
    """Instead, report that the history has other records than the log."""
    is_pending: bool = False
    """The log has yet to delete the records below `before_offset`."""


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
    accepted: tuple[HistoryLoss, ...] = ()
    """Losses from the status that the next round may make final."""
    is_restoring: bool = False
    """Sent every `RESTORE_REPORT_MS` by a restore onto this cluster, to show that it runs."""
    stops_at_foreign: bool = False
    """With `is_reset`, change nothing if the store ends with checkpoints of another writer."""
    is_claim: bool = False
    """With `wanted_ms`, state that no clone or original of this cluster needs the store."""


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
    """When the controller last finished reading the backup back."""
    is_off: bool = False
    """Whether the controller has no store, and the cluster expects no backup."""
    is_done: bool | None = None
    """Whether a complete checkpoint began after `wanted_ms` was first sent."""
    losses: tuple[HistoryLoss, ...] = ()
    """What tiered topics have lost. Each is also among `damaged`."""
    foreign: tuple[tuple[Int64, Int64], ...] = ()
    """The number and time of the last checkpoints, if this cluster did not write them."""
    is_shared: bool | None = None
    """Whether nothing expires, because another cluster may need the store."""
