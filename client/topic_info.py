"""What the administration calls tell about topics and their partitions.

Owns those shapes. Must not know how they are asked for.

Invariants:
    TI1 What a broker does not tell has a value that says so: -1, 0 or empty.
"""

from collections.abc import Mapping
from typing import Self

import msgspec

from ringlog.client.errors import RinglogError, error_from
from ringlog.client.protocol.messages import DescribeTopicResponse

NO_SPACE = "its disk is below the reserve: it may fall behind"
"""Condition of a replica whose broker has announced that."""

FETCHED_ANEW = "being fetched anew"
"""Condition of a replica that lost its log, and does not hold all of it again yet."""

NOT_THERE = "not there"
"""Condition of a replica whose broker is away."""


class CreatedTopic(msgspec.Struct, frozen=True):
    """A topic that is online."""

    name: str
    topic_uuid: bytes
    partitions: int
    replication_factor: int = 0
    """Replicas of each partition; 0: an older broker does not tell."""
    warnings: tuple[str, ...] = ()
    """What works and should be known, such as 2 replicas or a weak flush policy."""


class PartitionInfo(msgspec.Struct, frozen=True):
    """One partition. `log_end` and `high_watermark` are exclusive; sizes in bytes.

    Offsets and size are -1 where no broker leads the partition, or its leader does not answer.
    """

    partition: int
    leader: int
    """Broker id, -1: nobody; then `error` says why."""
    leader_epoch: int
    replicas: tuple[int, ...]
    log_start: int
    high_watermark: int
    log_end: int
    size_bytes: int
    error: RinglogError | None = None
    conditions: tuple[str, ...] = ()
    """Of each of `replicas`, as its leader's broker sees it: `leading`, `following`, or a few
    words on why it does neither (`not there`). Empty: an older broker does not tell."""
    adding_replicas: tuple[int, ...] = ()
    """Brokers that a plan is filling; they are not among `replicas` yet (KIP-455)."""


class TopicInfo(msgspec.Struct, frozen=True):
    """One topic in full."""

    name: str
    topic_uuid: bytes
    state: str
    replication_factor: int
    config: Mapping[str, str]
    """Every setting with the value in force."""
    overrides: tuple[str, ...]
    """Settings that this topic has of its own; the others are defaults."""
    partitions: tuple[PartitionInfo, ...]
    warnings: tuple[str, ...] = ()
    """What works and should be known, such as 2 replicas or a weak flush policy."""

    @classmethod
    def of(cls, found: DescribeTopicResponse) -> Self:
        """What a broker tells, for users."""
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
                )
                for row in found.partitions
            ),
            found.warnings,
        )
