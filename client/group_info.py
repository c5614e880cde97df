"""What the administration calls tell about consumer groups and dead letters.

Owns those shapes, and the words for an offset behind the end or at lost records. Must not know how
they are asked for.

Invariants:
    GI1 What is not known has a value that says so: -1, None or empty.
"""

from typing import Self

import msgspec

from ringlog.client.protocol.group_admin import DescribeGroupResponse, GroupPartition, GroupRow
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

DEAD_LETTER_PREFIX = "ringlog.dlq."
"""Of the headers that a dead letter has behind its own."""

NO_END_HINT = "it goes on once a leader answers; ringlog cluster status shows what is missing"


class GroupListing(msgspec.Struct, frozen=True):
    """One group in a list."""

    group_id: str
    state: str
    """`empty`, `stable` or `reconciling`."""
    group_mode: str
    members: int
    topics: tuple[str, ...]

    @classmethod
    def of(cls, row: GroupRow) -> Self:
        """From the wire."""
        return cls(row.group_id, row.state, row.group_mode, row.members, tuple(row.topics))


class GroupMember(msgspec.Struct, frozen=True):
    """One member of a group."""

    member_id: str
    client_id: str
    topics: tuple[str, ...]
    partitions: tuple[TopicPartition, ...]
    """What it owns; none in mode `shared`."""
    idle_ms: int
    """Time since its last heartbeat."""


class GroupProgress(msgspec.Struct, frozen=True):
    """How far a group is with one partition. Offsets are exclusive ends; -1: not known."""

    topic: str
    partition: int
    owner: str
    """Member id, or empty."""
    committed: int
    """Everything below is settled; -1: where the group begins is not decided yet."""
    log_start: int
    high_watermark: int
    unsettled: int
    """Settled ranges and retries that wait behind the committed offset."""
    retrying: int
    """Records that have failed, and wait for another attempt."""
    parking: int
    """Records on their way to the dead-letter topic."""
    parked: int
    """Records that went there, ever."""
    lost: int
    """Records that retention took before they were settled, ever. While no member has the topic,
    all from `committed` to `log_start` are taken for such."""
    metadata: str
    trouble: str
    """Why it does not get on; empty: it does."""
    hint: str
    rejected: int = 0
    """Records that were rejected without dead letters, ever: they were dropped."""
    rewound: int = 0
    """Settled records that their log has lost, ever: the group went back for their offsets."""

    @property
    def lag(self) -> int:
        """Records that are left between the committed offset and the end; -1: not known."""
        if self.high_watermark < 0:
            return -1
        return self.high_watermark - max(self.committed, self.log_start)

    @classmethod
    def of(cls, row: GroupPartition) -> Self:
        """From the wire."""
        return cls(
            row.topic,
            row.partition,
            row.owner,
            row.committed,
            row.log_start,
            row.high_watermark,
            row.unsettled,
            row.retrying,
            row.parking,
            row.parked,
            row.lost,
            row.metadata,
            row.trouble,
            row.hint,
            row.rejected,
            row.rewound,
        )


class GroupInfo(msgspec.Struct, frozen=True):
    """One group in full."""

    group_id: str
    state: str
    settings: dict[str, str | int]
    """Every setting with the value in force; `dead_letter_topic` empty: off."""
    members: tuple[GroupMember, ...]
    partitions: tuple[GroupProgress, ...]
    coordinator: int
    """Broker id."""
    health: str
    """`ok`, `waiting` or `stuck`."""
    why: str
    hint: str

    @property
    def lag(self) -> int:
        """Records from the committed offset to the end, in all partitions where that is known.

        While it is not known of one, `health` is not `ok`.
        """
        return sum(max(0, row.lag) for row in self.partitions)

    @classmethod
    def of(cls, found: DescribeGroupResponse) -> Self:
        """From the wire."""
        settings = found.settings
        return cls(
            found.group_id,
            found.state,
            {name: getattr(settings, name) for name in settings.__struct_fields__},
            tuple(
                GroupMember(
                    row.member_id,
                    row.client_id,
                    tuple(row.topics),
                    tuple(
                        TopicPartition(owned.topic, number)
                        for owned in row.owned
                        for number in owned.partitions
                    ),
                    row.idle_ms,
                )
                for row in found.members
            ),
            tuple(GroupProgress.of(row) for row in found.partitions),
            found.coordinator,
            found.health,
            found.why,
            found.hint,
        )


class DeadLetter(msgspec.Struct, frozen=True):
    """A record in a dead-letter topic, with what the broker wrote of it."""

    record: Record
    """As it stands there; its headers begin with those of the original."""
    topic: str
    """Where it was read, and failed."""
    partition: int
    offset: int
    timestamp_ms: int
    group_id: str
    member_id: str
    """Who had it last."""
    attempts: int
    reason: str
    parked_ms: int
    redriven: bool = False
    """Whether a redrive has brought it back; it stays until it is purged."""

    @property
    def headers(self) -> tuple[tuple[str, bytes | None], ...]:
        """Headers of the original."""
        own = self.record.headers
        return own[: len(own) - len(_NAMES)]

    @classmethod
    def of(cls, record: Record) -> Self | None:
        """Read a record of a dead-letter topic; None: the broker did not write it."""
        added = record.headers[-len(_NAMES) :]
        if tuple(name for name, _ in added) != _NAMES:
            return None
        texts = [(value or b"").decode(errors="replace") for _, value in added]
        try:
            return cls(
                record,
                texts[0],
                int(texts[1]),
                int(texts[2]),
                int(texts[3]),
                texts[4],
                texts[5],
                int(texts[6]),
                texts[7],
                int(texts[8]),
            )
        except ValueError:
            return None


class RedriveResult(msgspec.Struct, frozen=True):
    """What a redrive did with the letters that were there when it began."""

    redriven: int
    """Sent back (with `dry_run`: would be)."""
    unmatched: int
    """Left for later, as `match` said."""
    already: int
    """Brought back by an earlier redrive."""
    strange: int
    """Records that no broker wrote there for this topic and group: left alone."""
    stopped: str = ""
    """Why it ended before the last letter; empty: it did not."""
    refused: int = 0
    """Left where they are: the topic cannot take them."""
    why: str = ""
    """Why not, of the first of them, and what to do."""


_NAMES = tuple(
    DEAD_LETTER_PREFIX + name
    for name in (
        *("topic", "partition", "offset", "timestamp_ms", "group"),
        *("member", "attempts", "reason", "parked_ms"),
    )
)
"""Headers of a dead letter, in their order."""


def for_group(hint: str, group_id: str) -> str:
    """The hint of a leader, which does not know who reads, as that group can paste it."""
    return hint.replace("ringlog group reset GROUP ", f"ringlog group reset {group_id} ")


def behind_end(
    group_id: str, topic: str, partition: int, committed: int, end: int
) -> tuple[str, str]:
    """(why, what to do) of a group whose partition has come back shorter than it had read."""
    why = (
        f"{topic}-{partition} ends at offset {end}, below the committed offset {committed}: its "
        f"log has lost records"
    )
    hint = (
        f"with a member the group goes back by itself; if this is still said then, new records are "
        f"passed over: ringlog group reset {group_id} {topic} --offset {partition}={end} --force, "
        f"or with the offset of the first record that was produced since the loss"
    )
    return why, hint
