"""Result types of the `Admin` calls for topics and partitions.

Values that a broker does not report are -1, 0 or empty.

Brokers send the three replica conditions below over the wire, and the CLI compares them as strings.
They must not be reworded.
"""

from collections.abc import Mapping
from typing import Self

import msgspec

from ringlog.client.errors import RinglogError, error_from
from ringlog.client.protocol.ancestors import ancestors_of
from ringlog.client.protocol.messages import DescribeTopicResponse
from ringlog.client.protocol.mirror import Lineage
from ringlog.client.protocol.offset_gaps import Gaps, count_records, find_gaps

NO_SPACE = "its disk is below the reserve: it may fall behind"
"""The condition of a replica whose broker is low on disk space."""

FETCHED_ANEW = "being fetched anew"
"""The condition of a replica that lost its log and is still re-replicating it."""

NOT_THERE = "not there"
"""The condition of a replica whose broker is down."""


class CreatedTopic(msgspec.Struct, frozen=True):
    """A topic that was created and is online."""

    name: str
    """The topic's name."""
    topic_uuid: bytes
    """The topic's unique id. A topic that is deleted and created again gets a new one."""
    partitions: int
    """The number of partitions."""
    replication_factor: int = 0
    """The number of replicas per partition."""
    warnings: tuple[str, ...] = ()
    """Risks of the chosen configuration, such as two replicas or a weak flush policy."""


class PartitionInfo(msgspec.Struct, frozen=True):
    """The state of a partition. `log_end` and `high_watermark` are exclusive.

    The offsets and the size are -1 if the partition has no leader or its leader does not respond.
    """

    partition: int
    """The partition number."""
    leader: int
    """The leader's broker id, or -1 if there is no leader. In that case `error` gives the reason.
    """
    leader_epoch: int
    """The leader's epoch, which grows with each election."""
    replicas: tuple[int, ...]
    """The ids of the brokers that hold the partition."""
    log_start: int
    """The offset at which the log starts. Earlier records have been deleted."""
    high_watermark: int
    """The end of the committed records, which is as far as consumers can read.

    While a transaction is unfinished, this is the offset of its first record.
    """
    log_end: int
    """The end of the leader's log, including records that are not committed yet."""
    size_bytes: int
    """The size of the leader's log."""
    error: RinglogError | None = None
    """Why the partition is unavailable, or None."""
    conditions: tuple[str, ...] = ()
    """The condition of each of `replicas` as seen by the leader's broker: `leading`, `following`,
    or a short description of a problem, such as `not there` (broker down).
    """
    adding_replicas: tuple[int, ...] = ()
    """The brokers that a reassignment is adding, which are not yet in `replicas` (KIP-455)."""
    held_back: int = 0
    """The number of offsets from `high_watermark` on that wait for an unfinished transaction."""
    local_start: int | None = None
    """If the topic is tiered, the first offset on disk. `size_bytes` counts from there."""
    remote_bytes: int = 0
    """The size of its history in the object store, which includes uploaded local records."""
    gaps: Gaps = ()
    """The ranges of offsets that restores and forced promotions have left unused."""
    records: int = -1
    """At most how many records it has, without markers and aborted records. -1 if unknown."""

    def records_before(self, offset: int) -> int:
        """Return an upper bound for the records from `log_start` up to `offset`."""
        offsets = count_records(self.gaps, self.log_start, offset)
        return min(offsets, self.records) if self.records >= 0 else offsets


class TopicInfo(msgspec.Struct, frozen=True):
    """The full description of a topic."""

    name: str
    """The topic's name."""
    topic_uuid: bytes
    """The topic's unique id. A topic that is deleted and created again gets a new one."""
    state: str
    """`creating`, `online` or `deleting`."""
    replication_factor: int
    """The number of replicas per partition, or the lowest number if the partitions differ."""
    config: Mapping[str, str]
    """The effective value of every setting."""
    overrides: tuple[str, ...]
    """The names of the settings that are set on this topic. The others have their defaults."""
    partitions: tuple[PartitionInfo, ...]
    """The state of each partition, in order."""
    warnings: tuple[str, ...] = ()
    """Risks of the topic's configuration, such as two replicas or a weak flush policy."""
    lineage: Lineage | None = None
    """For a mirrored topic, the UUID of the original and where the log ended at each promotion."""

    @classmethod
    def of(cls, found: DescribeTopicResponse) -> Self:
        """Convert from the wire message."""
        promotions = found.lineage.promotions if found.lineage else ()
        gaps = find_gaps(ancestors_of(found.config), promotions)
        return cls(
            found.name,
            found.topic_uuid,
            found.state,
            found.replication_factor,
            dict(found.config),
            tuple(found.overrides),
            tuple(
                PartitionInfo(
                    row.partition,
                    row.leader,
                    row.leader_epoch,
                    tuple(row.replicas),
                    row.log_start,
                    row.high_watermark,
                    row.log_end,
                    row.size_bytes,
                    None if row.error is None else error_from(row.error),
                    row.conditions,
                    row.adding_replicas,
                    row.held_back,
                    row.local_start,
                    row.remote_bytes,
                    gaps.get(row.partition, ()),
                )
                for row in found.partitions
            ),
            found.warnings,
            found.lineage,
        )


class AlterPreview(msgspec.Struct, frozen=True):
    """What new settings would delete of a topic's present records. The counts are upper bounds."""

    config: Mapping[str, str]
    """The effective value of every setting after the change."""
    rules: tuple[str, ...]
    """A sentence for each kind of deletion that would begin or come sooner. Empty if none would."""
    cuts: Mapping[int, int]
    """For each partition that can lose records, the offset from which all records would stay."""
    records: int
    """The number of records before those offsets."""
    size_bytes: int
    """About how many bytes retention would free."""
    losses: Mapping[str, int]
    """The unfinished records that each group of the topic would lose, as in `count_losses`."""
    later_losses: Mapping[str, int] = {}
    """Each group's other unfinished records, if a limit will delete them without waiting for it."""
